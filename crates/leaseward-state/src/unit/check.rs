//! Checks the unit and the disks of a new spec against the cluster.

use super::query::unit_of;
use super::query::users::{forbidden_device, may_share_machine};
use super::spec::check_unit;
use crate::feature::PROOFS;
use crate::name::ServerName;
use crate::refusal::Refusal;
use crate::rules::SafetyRule;
use crate::server::{Placement, ServerSpec};
use crate::state::State;

/// Checks the `unit` and the disks of any server's new spec.
pub(crate) fn check_definition(state: &State, name: &ServerName, spec: &ServerSpec) -> Result<(), Refusal> {
    let unit = spec.unit.as_deref();
    unit.map_or(Ok(()), |unit| check_unit(unit, spec)).map_err(Refusal::Invalid)?;
    check_disks(state, name, spec)?;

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

/// Only a server's lease keeps a disk on one machine, and its stop unmounts the disk. So two servers cannot share one.
fn check_disks(state: &State, name: &ServerName, spec: &ServerSpec) -> Result<(), Refusal> {
    if state.feature_level() < PROOFS || spec.disks().is_empty() || SafetyRule::DiskUsers.is_disabled() {
        return Ok(());
    }

    // The index lacks the servers that this transaction has defined.
    let defined = state.servers().filter(|(other, _)| state.instance(other).is_none());
    for (other, server) in defined.chain(state.per_machine_servers()).filter(|(other, _)| *other != name) {
        if let Some(device) = forbidden_device(state, (name, spec), (other, &server.spec)) {
            let why = format!(
                "server/{other} already mounts this `device`, and two users would corrupt it: keep the mount in one \
                 server, and give the other `with` and `after`; to rename a server, apply with --prune; if each machine \
                 has its own disk, give the servers separate `candidates`"
            );
            return Err(Refusal::InUse { kind: "disk".into(), name: device, why });
        }
    }
    Ok(())
}
