//! Read-only queries about servers and their relations.

mod rearrange;

use super::apply::truncate;
use super::held_mounts::query::{held_on, mounted_dependent};
use super::relations::reachable;
use super::{Cause, Placement, Server, ServerStatus};
use crate::name::{MachineName, ServerName, ServiceName};
use crate::policy::Pause;
use crate::rules::SafetyRule;
use crate::state::State;
use crate::token::Revision;
use crate::unit::query::users::has_outdated_disks;

impl State {
    /// Returns the servers by ascending names. A per-machine server is represented by its instances.
    pub fn servers(&self) -> impl Iterator<Item = (&ServerName, &Server)> {
        self.servers.all.iter().filter(|(name, _)| !self.is_per_machine(name)).map(|(name, found)| (name, &**found))
    }

    /// Returns a server.
    #[must_use]
    pub fn server(&self, name: &ServerName) -> Option<&Server> {
        self.servers.all.get(name).map(|found| &**found)
    }

    /// Returns a server with the state's own copy of its name.
    #[must_use]
    pub fn named_server(&self, name: &ServerName) -> Option<(&ServerName, &Server)> {
        self.servers.all.get_key_value(name).map(|(name, found)| (name, &**found))
    }

    /// Returns why a server is neither restarted nor moved now, if so: it is paused, or the whole cluster is.
    #[must_use]
    pub fn pause_of<'a>(&'a self, server: &'a Server) -> Option<&'a Pause> {
        server.paused.as_ref().or(self.policy().maintenance.as_ref())
    }

    /// Returns the revision that expired a server's last assignment, if its fence is still open.
    #[must_use]
    pub fn unfenced_since(&self, name: &ServerName) -> Option<Revision> {
        match &self.server(name)?.placement {
            Placement::Expired(expired) if expired.fence.is_none() => Some(expired.since),
            _ => None,
        }
    }

    fn resolve<'a>(&'a self, names: Vec<&'a ServerName>) -> Vec<(&'a ServerName, &'a Server)> {
        names.into_iter().filter_map(|name| Some((name, self.server(name)?))).collect()
    }

    /// Returns the members of a server's group, beginning with the member without `with`. Empty if it is in no group.
    #[must_use]
    pub fn group(&self, name: &ServerName) -> Vec<(&ServerName, &Server)> {
        if self.servers.relations.with.names.0.is_empty() {
            return Vec::new();
        }
        self.resolve(self.servers.relations.group(name))
    }

    /// Returns the service that a server runs with, by its own `with` or that of its group.
    #[must_use]
    pub fn companion_of(&self, name: &ServerName) -> Option<&ServiceName> {
        if self.servers.relations.companions.is_empty() {
            return None;
        }
        let root = self.servers.relations.with.names.reachable(name).pop();
        // While a spec is replaced, the index already has the new service.
        self.servers.extensions.get(root.unwrap_or(name))?.with_service.as_ref()
    }

    /// Returns the servers that run with a service, including the members of their groups.
    #[must_use]
    pub fn companions(&self, service: &ServiceName) -> Vec<(&ServerName, &Server)> {
        let relations = &self.servers.relations;
        let roots = relations.companions.get(service).into_iter().flatten();
        self.resolve(roots.flat_map(|root| [root].into_iter().chain(relations.with.named_by.reachable(root))).collect())
    }

    pub(crate) fn accompanied_services(&self) -> impl Iterator<Item = &ServiceName> {
        self.servers.relations.companions.keys()
    }

    /// Returns the servers that start before this one, directly or not, nearest first.
    #[must_use]
    pub fn prerequisites(&self, name: &ServerName) -> Vec<(&ServerName, &Server)> {
        if self.servers.relations.after.names.0.is_empty() {
            return Vec::new();
        }
        self.resolve(reachable(name, |name| self.direct_prerequisites(name)))
    }

    /// Returns the servers that start after this one, directly or not, nearest first.
    #[must_use]
    pub fn dependents(&self, name: &ServerName) -> Vec<(&ServerName, &Server)> {
        self.resolve(reachable(name, |name| self.direct_dependents(name)))
    }

    /// Returns a prerequisite that must be running before this server can start.
    #[must_use]
    pub fn start_blocker(&self, name: &ServerName) -> Option<&ServerName> {
        if SafetyRule::GroupStart.is_disabled() {
            return None;
        }
        let is_up = |server: &Server| {
            server.is_staying()
                && server
                    .assignment()
                    .is_some_and(|assignment| matches!(assignment.status, ServerStatus::Running { .. }))
        };
        self.prerequisites(name).into_iter().rev().find(|(_, server)| !is_up(server)).map(|(name, _)| name)
    }

    /// Returns a dependent that must stop first, if this server is due to stop.
    #[must_use]
    pub fn stop_blocker(&self, name: &ServerName) -> Option<&ServerName> {
        if SafetyRule::GroupStop.is_disabled() {
            return None;
        }
        let assignment = self.server(name).filter(|server| !server.is_staying())?.assignment()?;
        // An order to keep running would make the agent mount the disks of the new spec, which nobody has checked.
        if has_outdated_disks(self, name) {
            return None;
        }
        if let found @ Some(_) = mounted_dependent(self, name) {
            return found;
        }
        if !assignment.status.is_started() {
            return None;
        }
        // Without its network the server is already out of service, and other machines must not prolong that.
        let is_cut_off = assignment.moving.as_ref().is_some_and(|to| to.cause == Cause::NetworkLost);
        let blocks = |server: &Server| {
            // A paused dependent is not stopped, so the wait for it would not end.
            let is_paused = server.is_staying() && self.pause_of(server).is_some();
            !is_paused && server.assignment().is_some_and(|other| !is_cut_off || other.machine == assignment.machine)
        };
        // A dependent of which only the mounts remain has stopped, and the volume under them will not.
        let is_held = |other: &ServerName| {
            held_on(self, other).or_else(|| held_on(self, mounted_dependent(self, other)?)).is_some()
        };
        let mut dependents = self.dependents(name).into_iter();
        dependents.find(|(other, server)| blocks(server) && !is_held(other)).map(|(name, _)| name)
    }

    /// Returns a member of the server's group that must stop before the server can start on `machine`.
    #[must_use]
    pub fn group_blocker(&self, name: &ServerName, machine: &MachineName) -> Option<&ServerName> {
        if SafetyRule::GroupWith.is_disabled() {
            return None;
        }
        self.group(name).into_iter().find_map(|(member, server)| {
            let assignment = server.assignment()?;
            (assignment.machine != *machine || assignment.moving.as_ref().is_some_and(|to| to.machine != *machine))
                .then_some(member)
        })
    }
}

/// Returns whether a server should get requests: it passes its health check, or has missed fewer than it may.
#[must_use]
pub fn is_serving(state: &State, name: &ServerName) -> bool {
    let assignment = state.server(name).filter(|server| server.is_staying()).and_then(Server::assignment);
    assignment.is_some_and(|at| match &at.status {
        ServerStatus::Running { .. } => true,
        ServerStatus::Unhealthy { why, .. } => {
            state.servers.marks.get(name).is_some_and(|marks| marks.tolerated_miss == Some(truncate(why)))
        }
        _ => false,
    })
}

/// Returns whether a prune has stopped a server, but not removed it.
#[must_use]
pub fn is_pruned(state: &State, name: &ServerName) -> bool {
    state.servers.marks.get(name).is_some_and(|marks| marks.is_pruned)
}

/// Returns the machine on which a paused server starts again, if it has stopped only because its lease ended there.
///
/// After a restore it has none: lost commits may have moved the server, which is one reason to pause it.
#[must_use]
pub fn resumes_on<'a>(state: &'a State, name: &ServerName) -> Option<&'a MachineName> {
    let (server, marks) = (state.server(name)?, state.servers.marks.get(name));
    let is_interrupted = match server.placement {
        Placement::Expired(_) => true,
        Placement::Unplaced { .. } => marks.is_some_and(|marks| marks.is_interrupted),
        Placement::Assigned(_) | Placement::Failed { .. } => false,
    };
    let is_current = server.last_token?.generation() == state.generation();
    server.last_machine.as_ref().filter(|_| is_interrupted && is_current && !marks.is_some_and(|marks| marks.is_idle))
}

/// Returns how often a server has been restarted: in place, and on any machine after a failure.
#[must_use]
pub fn restart_count(state: &State, name: &ServerName) -> u32 {
    let failed_runs = state.servers.marks.get(name).map_or(0, |marks| marks.failed_runs);
    match state.server(name).and_then(Server::assignment) {
        Some(at) => failed_runs.saturating_add(at.restarts),
        // No run has followed the last one yet.
        None => failed_runs.saturating_sub(1),
    }
}
