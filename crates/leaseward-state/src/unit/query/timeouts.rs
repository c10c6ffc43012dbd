//! The timeouts of a server that is a unit. Where its spec sets none, systemd enforces those of the unit.

use super::unit_of;
use crate::name::ServerName;
use crate::server::spec::InheritedTimeouts;
use crate::server::{Server, ServerSpec};
use crate::state::State;
use crate::unit::timeouts::UnitTimeouts;

/// The grace period of a stop that is left to systemd. It never ends in practice, and no clock overflows with it.
const UNLIMITED_GRACE_MS: u64 = 30 * 86_400_000;

/// The longest timeout of a unit that counts towards a deadline or a prediction.
const EXPECTED_MS_MAX: u64 = 3_600_000;

/// Returns the timeouts that a server leaves to its unit.
#[must_use]
pub fn inherited_timeouts(state: &State, name: &ServerName) -> InheritedTimeouts {
    state.server(name).map(|server| server.spec.inherited_timeouts).unwrap_or_default()
}

/// Returns the grace period that a server's agent is ordered to allow a stop.
pub(crate) fn ordered_grace_ms(state: &State, name: &ServerName, spec: &ServerSpec) -> u64 {
    if inherited_timeouts(state, name).stop { UNLIMITED_GRACE_MS } else { spec.stop_grace_ms }
}

/// Returns a server's spec with the timeouts that it inherits on its machine, to estimate how long it may take.
#[must_use]
pub fn timed_spec(state: &State, name: &ServerName, server: &Server) -> ServerSpec {
    let (mut spec, inherited) = (server.spec.clone(), inherited_timeouts(state, name));
    let reported = unit_of(state, name)
        .and_then(|unit| state.units.machines.get(server.last_machine.as_ref()?)?.statuses.get(unit)?.timeouts);
    if let Some(UnitTimeouts { start_ms, stop_ms }) = reported {
        if inherited.start {
            spec.start_timeout_ms = start_ms.min(EXPECTED_MS_MAX).max(spec.start_timeout_ms);
        }
        if inherited.stop {
            spec.stop_grace_ms = stop_ms.min(EXPECTED_MS_MAX);
        }
    }
    spec
}
