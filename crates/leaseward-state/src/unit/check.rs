//! Checks the unit of a new spec against the cluster.

use super::query::unit_of;
use super::spec::check_unit;
use crate::name::ServerName;
use crate::refusal::Refusal;
use crate::server::{Placement, ServerSpec};
use crate::state::State;

/// Checks the `unit` of any server's new spec.
pub(crate) fn check_definition(
    state: &State,
    name: &ServerName,
    spec: &ServerSpec,
    unit: Option<&str>,
) -> Result<(), Refusal> {
    unit.map_or(Ok(()), |unit| check_unit(unit, spec)).map_err(Refusal::Invalid)?;

    let may_run = |name| {
        state
            .server(name)
            .is_some_and(|server| matches!(server.placement, Placement::Assigned(_) | Placement::Expired(_)))
    };
    if unit_of(state, name) != unit && state.expand(name).into_iter().any(may_run) {
        let why = format!(
            "`unit` cannot be added, changed or removed while the server may run: run `leaseward server stop {name}`, \
             apply the spec, and start it again"
        );
        return Err(Refusal::InUse { kind: "server".into(), name: name.to_string(), why });
    }

    let Some(unit) = unit else { return Ok(()) };
    let mut others = state.units.servers.iter().filter(|(other, it)| *other != name && it.unit == unit);
    match others
        .find(|(other, _)| state.server(other).is_some_and(|server| may_share_machine(state, spec, &server.spec)))
    {
        Some((other, _)) => Err(Refusal::InUse {
            kind: "unit".into(),
            name: unit.into(),
            why: format!("server/{other} already runs it: give the two servers separate `candidates`, or other units"),
        }),
        None => Ok(()),
    }
}

/// Returns whether one machine could be a candidate of both specs.
fn may_share_machine(state: &State, spec: &ServerSpec, other: &ServerSpec) -> bool {
    let (ours, theirs) = (state.listed_machines(spec), state.listed_machines(other));
    let share_a_name = ours.is_empty() || theirs.is_empty() || ours.iter().any(|machine| theirs.contains(machine));
    share_a_name && spec.labels.iter().all(|(key, value)| other.labels.get(key).is_none_or(|theirs| theirs == value))
}
