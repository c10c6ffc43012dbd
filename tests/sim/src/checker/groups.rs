//! Checks `with` and `after` against the instances that execute.
//!
//! Fencing tokens order the assignments of all servers. So a dependent belongs to the newest instance of its
//! prerequisite with a lower token.

use leaseward::{FencingToken, ServerName};

use super::Checker;
use crate::clocks::WorldTime;

/// The relations that the operator has declared.
#[derive(Default)]
pub(super) struct Groups {
    with: Vec<(ServerName, ServerName)>,
    /// Each dependent, and its prerequisite.
    after: Vec<(ServerName, ServerName)>,
}

impl Checker {
    pub(crate) fn relate(&self, server: &ServerName, with: Option<&ServerName>, after: Option<&ServerName>) {
        let groups = &mut self.lock().groups;
        groups.with.extend(with.map(|other| (server.clone(), other.clone())));
        groups.after.extend(after.map(|other| (server.clone(), other.clone())));
    }

    pub(crate) fn is_prerequisite(&self, server: &ServerName) -> bool {
        self.lock().groups.after.iter().any(|(_, first)| first == server)
    }

    /// Checks that no group executes on two machines.
    pub(crate) fn check_groups(&self, now: WorldTime) {
        let with = self.lock().groups.with.clone();
        for (first, other) in with {
            if let (Some(first_host), Some(second_host)) =
                (self.host_of(now, first.as_str()), self.host_of(now, other.as_str()))
                && first_host != second_host
            {
                let violation = format!(
                    "a group is split: {first} executes on host {first_host}, and {other} on host {second_host}"
                );
                self.violated_unless_clocks_are_broken(now, &violation);
            }
        }
    }

    /// Checks the order of a start.
    pub(crate) fn check_start(&self, now: WorldTime, server: &ServerName, token: FencingToken) {
        let inner = self.lock();
        // An agent that restarts may start an instance again, while the cluster still counts it as running.
        let is_repeat = inner.started.get(server).is_some_and(|(started_token, _)| *started_token == token);
        let is_early = |(dependent, first): &&(ServerName, ServerName)| {
            dependent == server && !inner.started.contains_key(first)
                || first == server
                    && !is_repeat
                    && inner.started.get(dependent).is_some_and(|(started_token, _)| *started_token > token)
        };
        let early = inner.groups.after.iter().find(is_early).cloned();
        drop(inner);
        if let Some((dependent, first)) = early {
            self.violated(now, &format!("{dependent} started before its prerequisite {first}"));
        }
    }

    /// Checks the order of a planned stop. Dependents on other machines are exempt, because a stop does not wait for a
    /// lost machine.
    pub(crate) fn check_stop(&self, now: WorldTime, host: usize, server: &ServerName, token: FencingToken) {
        let inner = self.lock();
        let mut later = inner.shims.values().filter(|it| it.host.id() == host && it.token > token && it.is_active(now));
        let dependent = later.find(|it| inner.groups.after.contains(&(it.server.clone(), server.clone())));
        let violation = dependent.map(|it| format!("{server} is stopped before its dependent {}", it.server));
        drop(inner);
        if let Some(violation) = violation {
            self.violated(now, &violation);
        }
    }

    /// Returns whether every dependent has started since its prerequisite last did.
    pub(crate) fn are_dependents_current(&self) -> bool {
        let inner = self.lock();
        inner.groups.after.iter().all(|(dependent, first)| inner.started.get(dependent) > inner.started.get(first))
    }
}
