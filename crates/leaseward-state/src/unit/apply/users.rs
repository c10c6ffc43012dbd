//! Records which disks each instance may have mounted, and the checks that precede a start.
//!
//! Invariant: a server has a claim exactly while an instance with disks may be alive, and the claim only grows meanwhile.

use std::sync::Arc;

use crate::command::{Outcome, Reply};
use crate::event::Event;
use crate::feature::PROOFS;
use crate::name::{MachineName, ServerName};
use crate::record::stored::DocRow;
use crate::refusal::Refusal;
use crate::server::held_mounts::query::instance_machine;
use crate::server::{ServerSpec, Wanted};
use crate::state::State;
use crate::unit::mounts::{DiskCheck, DiskClaim};
use crate::unit::query::agent_candidates;
use crate::unit::query::checks::{silent_machines, unchecked_device};
use crate::unit::query::status;

impl DocRow for DiskClaim {
    const TABLE: &str = "disk_claims";
    type Key = ServerName;
}

impl DocRow for DiskCheck {
    const TABLE: &str = "disk_checks";
    type Key = ServerName;
}

/// Asks a server's candidates for fresh reports on its disks, because it is to start on `target`.
pub(crate) fn check_disks(state: &mut State, name: &ServerName, target: &MachineName) -> Outcome {
    if state.server(name).is_none_or(|server| server.wanted != Wanted::Running || server.assignment().is_some()) {
        return Err(Refusal::Outdated(format!("server/{name} is no longer waiting for placement")));
    }

    let mut check = state.units.disk_checks.get(name).map(|check| DiskCheck::clone(check)).unwrap_or_default();
    if check.due() <= state.elapsed() {
        check.overdue.extend(silent_machines(state, name).into_iter().cloned());
    }
    (check.revision, check.opened, check.answered) = (state.revision(), state.elapsed(), state.elapsed());
    check.targets.insert(target.clone());
    state.units.disk_checks.set(name, check);
    wake_candidates(state, name);
    Ok(Reply::Done)
}

fn wake_candidates(state: &mut State, name: &ServerName) {
    let candidates = state.server(name).into_iter().flat_map(|server| agent_candidates(state, server));
    for machine in Vec::from_iter(candidates.cloned()) {
        state.machines.orders_changed(&machine, state.revision());
    }
}

/// Returns the servers whose checks a machine has yet to answer.
pub(super) fn open_checks(state: &State, machine: &MachineName) -> Vec<ServerName> {
    let checks = state.units.disk_checks.iter();
    let open = checks.filter(|(name, check)| unchecked_device(state, name, machine, check.revision).is_some());
    open.map(|(name, _)| name.clone()).collect()
}

/// Follows a machine's report, which may answer some of the checks that were `open` before it.
pub(super) fn follow_report(state: &mut State, machine: &MachineName, open: &[ServerName]) {
    let (remaining, now) = (open_checks(state, machine), state.elapsed());
    for name in open.iter().filter(|name| !remaining.contains(name)) {
        // A late answer does not make the others' fresh again.
        if let Some(check) = state.units.disk_checks.get_mut(name).map(Arc::make_mut)
            && !check.overdue.remove(machine)
            && now < check.due()
        {
            check.answered = now;
        }
    }

    let is_unread = |claim: &DiskClaim| claim.disks.values().any(|identity| identity.uuid.is_empty());
    for (name, claim) in state.units.disk_claims.clone().iter().filter(|(_, claim)| is_unread(claim)) {
        if instance_machine(state, name) == Some(machine) {
            store_claim(state, name, machine, DiskClaim::clone(claim));
        }
    }
}

/// Stores a claim, with the identities that it lacked and that its machine has reported.
fn store_claim(state: &mut State, name: &ServerName, machine: &MachineName, mut claim: DiskClaim) {
    for (device, identity) in claim.disks.iter_mut().filter(|(_, identity)| identity.uuid.is_empty()) {
        *identity = status(state, machine, device).and_then(|it| it.identity.clone()).unwrap_or_default();
    }
    state.units.disk_claims.set(name, claim);
}

/// Adds the disks in a server's spec to the claim of its instance, or ends the claim if no instance can be alive.
fn update_claim(state: &mut State, name: &ServerName, may_grow: bool) {
    let Some(machine) = instance_machine(state, name).cloned() else {
        return drop(state.units.disk_claims.remove(name));
    };
    if may_grow {
        let mut claim = state.units.disk_claims.get(name).map(|claim| DiskClaim::clone(claim)).unwrap_or_default();
        for mount in state.server(name).into_iter().flat_map(|server| server.spec.disks()) {
            claim.disks.entry(mount.device).or_default();
        }
        store_claim(state, name, &machine, claim);
    }
}

fn end_check(state: &mut State, name: &ServerName) {
    if state.units.disk_checks.remove(name).is_some() {
        wake_candidates(state, name);
    }
}

fn index(state: &mut State, name: &ServerName) {
    let spec = state.server(name).filter(|_| state.instance(name).is_none()).map(|server| &server.spec);
    let disks = spec.map(ServerSpec::disks).unwrap_or_default();
    state.units.disk_index.set(name, disks);
}

fn all_servers(state: &State) -> Vec<ServerName> {
    state.servers().chain(state.per_machine_servers()).map(|(name, _)| name.clone()).collect()
}

pub(super) fn index_all(state: &mut State) {
    all_servers(state).iter().for_each(|name| index(state, name));
}

pub(super) fn follow(state: &mut State, event: &Event) {
    if let Event::ServerDefined { server, .. } | Event::ServerRemoved { server } = event {
        index(state, server);
    }
    if state.feature_level() < PROOFS {
        return;
    }

    match event {
        Event::FeatureLevelRaised { .. } => all_servers(state).iter().for_each(|name| update_claim(state, name, true)),
        Event::ServerAssigned { server, fence, .. } => {
            // Without a proof, the last instance has either ended its claim, or passes its mounts on.
            if fence.is_some() {
                state.units.disk_claims.remove(server);
            }
            update_claim(state, server, true);
            end_check(state, server);
        }
        Event::ServerStopped { server, .. } | Event::ServerFenced { server, .. } => update_claim(state, server, false),
        Event::ServerRemoved { server } => {
            update_claim(state, server, false);
            end_check(state, server);
        }
        Event::ServerDefined { server, .. }
        | Event::ServerFailed { server, .. }
        | Event::ServerWanted { server, wanted: Wanted::Stopped } => end_check(state, server),
        _ => {}
    }
}
