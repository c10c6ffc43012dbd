//! Tells which machine holds a server's mounts, which volumes they keep there, and whether they have failed a move.

use crate::failure::Failure;
use crate::feature::PROOFS;
use crate::limits::LINK_MOVE_RETRY_MS;
use crate::name::{MachineName, ServerName};
use crate::rules::SafetyRule;
use crate::server::{Placement, Server, ServerStatus};
use crate::state::State;

/// Returns the machine on which an instance of a server, or a mount of it, may exist.
pub(crate) fn instance_machine<'a>(state: &'a State, name: &ServerName) -> Option<&'a MachineName> {
    match &state.server(name)?.placement {
        Placement::Assigned(at) => Some(&at.machine),
        Placement::Expired(lost) if lost.fence.is_none() => Some(&lost.machine),
        _ => None,
    }
}

/// Returns whether mounts keep their prerequisites running.
pub(crate) fn holds_volumes(state: &State) -> bool {
    state.feature_level() >= PROOFS && !SafetyRule::HeldVolume.is_disabled()
}

/// Returns a dependent that may have a mount on the machine of a server whose stop has not begun.
pub(crate) fn mounted_dependent<'a>(state: &'a State, name: &ServerName) -> Option<&'a ServerName> {
    let at = state.server(name).filter(|_| holds_volumes(state))?.assignment()?;
    if matches!(at.status, ServerStatus::Stopping | ServerStatus::Stuck { .. }) {
        return None;
    }
    let is_mounted = |(other, server): &(&ServerName, &Server)| {
        instance_machine(state, other) == Some(&at.machine)
            && (server.spec.has_mounts() || held_on(state, other).is_some())
    };
    state.dependents(name).into_iter().find(is_mounted).map(|(other, _)| other)
}

/// Returns whether a server is stuck on something that no new instance could use, such as a dead file system.
pub(crate) fn awaits_reset(state: &State, server: &Server) -> bool {
    state.feature_level() >= PROOFS && server.assignment().is_some_and(|at| at.status.needs_reset())
}

/// Returns the connected machine on which nothing but the mounts remains of a server's last instance.
pub(crate) fn mount_holder<'a>(state: &'a State, name: &ServerName) -> Option<&'a MachineName> {
    let session = state.servers.mount_holds.get(name)?.session?;
    let machine = state.server(name).filter(|server| !awaits_reset(state, server))?.last_machine.as_ref()?;
    (state.machine(machine)?.session == Some(session)).then_some(machine)
}

/// Returns the machine on which a server must start again, because its mounts keep it from being proven dead.
#[must_use]
pub fn held_on<'a>(state: &'a State, name: &ServerName) -> Option<&'a MachineName> {
    let machine = mount_holder(state, name)?;
    (state.server(name)?.assignment().is_some() || state.unfenced_since(name).is_some()).then_some(machine)
}

/// Returns why a running server's last move failed, while the leader does not try another.
#[must_use]
pub fn failed_move<'a>(state: &'a State, name: &ServerName) -> Option<&'a Failure> {
    let hold = state.servers.mount_holds.get(name).filter(|hold| hold.has_failed_move)?;
    let Server { spec, placement: Placement::Assigned(at), .. } = state.server(name)? else { return None };
    let wait_ms = match state.link_fault(&at.machine, spec) {
        Some(_) => LINK_MOVE_RETRY_MS,
        None => spec.restart.cluster_per_ms,
    };
    (state.elapsed().0 < hold.at.0.saturating_add(wait_ms)).then_some(&hold.why)
}

/// A mount that keeps a server, its group and its prerequisites on a machine.
#[derive(Debug, Clone, Copy)]
pub struct MountPin<'a> {
    /// The server that has the mount.
    pub server: &'a ServerName,
    /// The machine.
    pub machine: &'a MachineName,
    /// Whether the server waits to start there again. Otherwise it runs, and an operator may try another move.
    pub is_held: bool,
    why: &'a Failure,
}

impl std::fmt::Display for MountPin<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // An `unmount` hook's output is not for every reader.
        let why = self.why.without_output();
        write!(f, "{} could not release the mount of {}: {why}", self.machine, self.server)
    }
}

/// Returns the mount that keeps a server or its group on a machine. A machine that may be lost keeps nothing.
#[must_use]
pub fn mount_pin<'a>(state: &'a State, name: &ServerName) -> Option<MountPin<'a>> {
    if state.servers.mount_holds.is_empty() {
        return None;
    }
    let mut members: Vec<_> = state.named_server(name).into_iter().chain(state.group(name)).collect();
    for (volume, server) in members.clone().into_iter().filter(|_| holds_volumes(state)) {
        let is_beside =
            |other: &Server| server.assignment().is_some_and(|at| other.last_machine.as_ref() == Some(&at.machine));
        members.extend(state.dependents(volume).into_iter().filter(|(_, other)| is_beside(other)));
    }
    members.into_iter().find_map(|(member, server)| {
        let (hold, machine) = (state.servers.mount_holds.get(member)?, server.last_machine.as_ref()?);
        let is_held = held_on(state, member).is_some();
        let applies = is_held || failed_move(state, member).is_some() && state.machine(machine)?.suspected.is_none();
        applies.then_some(MountPin { server: member, machine, is_held, why: &hold.why })
    })
}

impl State {
    pub(crate) fn has_failed_move(&self, name: &ServerName) -> bool {
        failed_move(self, name).is_some()
    }
}
