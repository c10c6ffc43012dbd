//! Relations between servers: `after` orders them, and `with` joins them into a group that shares a machine.
//!
//! Invariants: neither relation has a cycle, and both name only servers that exist.

use std::collections::BTreeSet;

use imbl::{OrdMap, OrdSet};

use crate::name::{MachineName, ServerName};
use crate::server::{Cause, Server, ServerOptions, ServerStatus, Wanted};
use crate::state::State;

/// Directed edges between servers.
#[derive(Debug, Clone, Default)]
pub(crate) struct Edges(OrdMap<ServerName, OrdSet<ServerName>>);

impl Edges {
    pub(crate) fn of<'a>(&'a self, name: &ServerName) -> impl Iterator<Item = &'a ServerName> + use<'a> {
        self.0.get(name).into_iter().flatten()
    }

    /// Returns the servers that can be reached from `name`, nearest first.
    pub(crate) fn reachable(&self, name: &ServerName) -> Vec<&ServerName> {
        let mut found: Vec<_> = self.of(name).collect();
        let (mut seen, mut next): (BTreeSet<_>, _) = (found.iter().copied().collect(), 0);
        while let Some(name) = found.get(next).copied() {
            found.extend(self.of(name).filter(|other| seen.insert(*other)));
            next += 1;
        }
        found
    }
}

/// One relation, indexed in both directions.
#[derive(Debug, Clone, Default)]
pub(crate) struct Relation {
    pub(crate) names: Edges,
    pub(crate) named_by: Edges,
}

impl Relation {
    fn set(&mut self, name: &ServerName, targets: &[ServerName]) {
        for old in self.names.0.remove(name).into_iter().flatten() {
            let rest = self.named_by.0.remove(&old).unwrap_or_default().without(name);
            if !rest.is_empty() {
                self.named_by.0.insert(old, rest);
            }
        }
        for target in targets {
            self.names.0.entry(name.clone()).or_default().insert(target.clone());
            self.named_by.0.entry(target.clone()).or_default().insert(name.clone());
        }
    }
}

/// An index of the specs, so that planning parses no options.
#[derive(Debug, Clone, Default)]
pub(crate) struct Relations {
    pub(crate) after: Relation,
    pub(crate) with: Relation,
}

impl Relations {
    pub(crate) fn set(&mut self, name: &ServerName, options: &ServerOptions) {
        self.after.set(name, &options.after);
        self.with.set(name, options.with.as_slice());
    }

    pub(crate) fn group(&self, name: &ServerName) -> Vec<&ServerName> {
        let own = || self.with.named_by.0.get_key_value(name).map(|(name, _)| name);
        let Some(root) = self.with.names.reachable(name).pop().or_else(own) else { return Vec::new() };
        [vec![root], self.with.named_by.reachable(root)].concat()
    }
}

impl Server {
    /// Returns whether the server is assigned, and is neither stopping nor due to stop.
    #[must_use]
    pub fn is_staying(&self) -> bool {
        let is_ending = |status: &_| matches!(status, ServerStatus::Stopping | ServerStatus::Stuck { .. });
        self.wanted == Wanted::Running
            && self.assignment().is_some_and(|at| at.moving.is_none() && !is_ending(&at.status))
    }
}

impl State {
    fn resolve<'a>(&'a self, names: Vec<&'a ServerName>) -> Vec<(&'a ServerName, &'a Server)> {
        names.into_iter().filter_map(|name| Some((name, self.server(name)?))).collect()
    }

    /// Returns the members of a server's group, beginning with the one that has no `with`. Empty if it is in no group.
    #[must_use]
    pub fn group(&self, name: &ServerName) -> Vec<(&ServerName, &Server)> {
        if self.relations.with.names.0.is_empty() {
            return Vec::new();
        }
        self.resolve(self.relations.group(name))
    }

    /// Returns the servers that start before this one, directly or not, nearest first.
    #[must_use]
    pub fn prerequisites(&self, name: &ServerName) -> Vec<(&ServerName, &Server)> {
        if self.relations.after.names.0.is_empty() {
            return Vec::new();
        }
        self.resolve(self.relations.after.names.reachable(name))
    }

    /// Returns the servers that start after this one, directly or not, nearest first.
    #[must_use]
    pub fn dependents(&self, name: &ServerName) -> Vec<(&ServerName, &Server)> {
        self.resolve(self.relations.after.named_by.reachable(name))
    }

    /// Returns a prerequisite that must be running before this server can start.
    #[must_use]
    pub fn start_blocker(&self, name: &ServerName) -> Option<&ServerName> {
        let is_up = |server: &Server| {
            server.is_staying()
                && server.assignment().is_some_and(|at| matches!(at.status, ServerStatus::Running { .. }))
        };
        self.prerequisites(name).into_iter().rev().find(|(_, server)| !is_up(server)).map(|(name, _)| name)
    }

    /// Returns a dependent that must stop first, if this server is due to stop.
    #[must_use]
    pub fn stop_blocker(&self, name: &ServerName) -> Option<&ServerName> {
        let at = self.server(name).filter(|server| !server.is_staying())?.assignment()?;
        if !matches!(at.status, ServerStatus::Running { .. } | ServerStatus::Unhealthy { .. }) {
            return None;
        }
        // Without its network the server is already out of service, and other machines must not prolong that.
        let is_cut_off = at.moving.as_ref().is_some_and(|to| to.cause == Cause::NetworkLost);
        let blocks = |server: &Server| {
            // A paused dependent is not stopped, so the wait for it would not end.
            let is_paused = server.is_staying() && self.pause_of(server).is_some();
            !is_paused && server.assignment().is_some_and(|other| !is_cut_off || other.machine == at.machine)
        };
        self.dependents(name).into_iter().find(|(_, server)| blocks(server)).map(|(name, _)| name)
    }

    /// Returns a member of the server's group that must stop before the server can start on `machine`.
    #[must_use]
    pub fn group_blocker(&self, name: &ServerName, machine: &MachineName) -> Option<&ServerName> {
        self.group(name).into_iter().find_map(|(member, server)| {
            let at = server.assignment()?;
            (at.machine != *machine || at.moving.as_ref().is_some_and(|to| to.machine != *machine)).then_some(member)
        })
    }
}
