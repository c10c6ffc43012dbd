//! Decides when a service must move for the sake of a companion. `round/companions.rs` starts the companions.
//!
//! Invariant: the service moves only to a machine that suits all its companions and has healthy links, so it comes to
//! rest.

use std::time::Duration;

use leaseward_state::network::Severity;
use leaseward_state::server::held_on;
use leaseward_state::standby::Standby;
use leaseward_state::unit::unit_obstacle;
use leaseward_state::{MachineName, ServerName, ServiceName, State, Term};

use super::service::{HandOver, hand_over_where};
use crate::limits::{IMPAIRED_SETTLE, LINK_SETTLE};
use crate::placement::companions::{CompanionFit, companion_fit};
use crate::placement::{Load, Member, Unfit, able, candidates, check_joining, should_run};

/// If the service's machine does not suit this companion, returns the move and how long it must have been possible.
pub(super) fn needed_move(
    state: &State,
    service: &ServiceName,
    member: Member<'_>,
    term: Term,
) -> Option<(HandOver, Duration)> {
    let (_, server) = member;
    let machine = state.active_machine(service).filter(|_| should_run(server))?;
    let settle = match state.link_fault(machine, &server.spec).map(|link| link.fault.severity()) {
        Some(Severity::Unusable) => LINK_SETTLE,
        Some(Severity::Impaired) => IMPAIRED_SETTLE,
        _ if is_ruled_out(state, member, machine) => IMPAIRED_SETTLE,
        _ => return None,
    };
    let is_healthy = |host: &ServerName| companion_fit(state, service, host) == CompanionFit::Healthy;
    Some((hand_over_where(state, service, term, is_healthy), settle))
}

/// Returns the service's machine, if the service could now leave it for this companion.
pub(super) fn could_leave(state: &State, service: &ServiceName, member: Member<'_>) -> Option<MachineName> {
    let (HandOver::Propose(_), _) = needed_move(state, service, member, Term(0))? else { return None };
    state.active_machine(service).cloned()
}

/// Returns whether the companion's spec, standby check or held mount rules the machine out, or the machine lacks capacity.
fn is_ruled_out(state: &State, (name, server): Member<'_>, machine: &MachineName) -> bool {
    let is_waiting = server.assignment().is_none();
    let unable = state.machine(machine).and_then(|found| able(&server.spec, &found.profile).err());
    let lacks_capacity = || {
        let checked = check_joining(state, &Load::of(state), (name, server), machine);
        checked.is_err_and(|rejection| matches!(rejection.why, Unfit::Full { .. } | Unfit::Apart(_)))
    };
    candidates(state, server).is_some_and(|listed| !listed.contains(machine))
        || unable.is_some_and(|reason| is_waiting || matches!(reason, Unfit::Label { .. }))
        || matches!(state.standby(name, machine), Some(Standby::Failed(..) | Standby::Silent))
        || unit_obstacle(state, name, machine).is_some_and(|reason| !reason.is_pending())
        || held_on(state, name).is_some_and(|holder| holder != machine)
        || is_waiting && lacks_capacity()
}
