//! What the planner and the rules of servers need to know about replicas and planned moves.

use std::sync::Arc;

use super::Replication;
use crate::limits::SERVICE_STABLE_MS;
use crate::name::{ServerName, ServiceName};
use crate::server::{Cause, ServerSpec, ServerStatus};
use crate::service::MigrationPolicy;
use crate::state::State;

impl State {
    /// Returns the replicas of a service that has `position` or `follow`.
    #[must_use]
    pub fn replication(&self, name: &ServiceName) -> Option<&Replication> {
        self.services.replication.get(name).map(Arc::as_ref)
    }

    /// Returns whether a service is promoted by position.
    #[must_use]
    pub fn has_position(&self, name: &ServiceName) -> bool {
        self.service_extension(name).is_some_and(|added| added.position.is_some())
    }

    /// Returns a service's host or, between two hosts, the old primary of a planned move.
    #[must_use]
    pub fn service_holder(&self, name: &ServiceName) -> Option<&ServerName> {
        self.activation(name).map(|at| &at.server).or_else(|| Some(&self.replication(name)?.leaving()?.server))
    }

    /// Returns whether a server's instance has followed the last primary and has not failed its check, or the service
    /// has no `follow`.
    #[must_use]
    pub fn is_following(&self, name: &ServiceName, server: &ServerName) -> bool {
        // During `activate`, the records still describe the previous primary.
        let is_activating = self.activation(name).is_some_and(|at| at.claim.is_some() && at.active_since.is_none());
        let replica = self.replication(name).and_then(|record| record.replicas.get(server));
        self.service_extension(name).is_none_or(|added| added.follow.is_none())
            || !is_activating && replica.is_some_and(|replica| replica.has_followed && replica.fault.is_none())
    }

    /// Returns whether a server is on a machine that is being drained.
    #[must_use]
    pub fn is_on_draining_machine(&self, server: &ServerName) -> bool {
        let machine = self.server(server).and_then(|server| self.machine(&server.assignment()?.machine));
        machine.and_then(|machine| machine.cordoned.as_ref()).is_some_and(|cordon| cordon.drains)
    }

    /// Returns the target for an automatic planned move of an active service, among those that `is_suitable` accepts.
    ///
    /// # Errors
    /// Why there is none. The text contains no output of a command.
    pub fn successor(
        &self,
        name: &ServiceName,
        is_suitable: impl Fn(&ServerName) -> bool,
    ) -> Result<ServerName, String> {
        let (service, activation) = self.service(name).zip(self.activation(name)).ok_or("it is not active")?;
        if service.spec.policy == MigrationPolicy::Manual {
            return Err("its policy is manual".into());
        }
        if self.is_paused(&activation.server) {
            return Err("a pause or maintenance suspends automatic moves".into());
        }

        let is_stable = activation.active_since.is_some_and(|since| self.elapsed().0 >= since.0 + SERVICE_STABLE_MS);
        let mut obstacles = Vec::new();
        for server in self.service_candidates(&service.spec).into_iter().filter(|server| *server != activation.server) {
            let machine = self.ready_host(&server).and_then(|host| self.machine(&host.machine));
            let obstacle = match (machine, service.failures.get(&server)) {
                (None, _) => "is not running",
                (Some(machine), _) if machine.suspected.is_some() => "is unreachable",
                (_, Some(failure)) if failure.blocked => "is blocked after a failed deactivate",
                // Each attempt interrupts the service.
                (_, Some(_)) if !is_stable => "failed to take it less than a minute ago",
                _ if self.is_paused(&server) => "is paused",
                _ if self.is_on_draining_machine(&server) => "is being drained",
                _ if !is_suitable(&server) => "is on a machine that does not suit the service's companions",
                _ if !self.is_following(name, &server) => "does not follow the primary",
                _ => return Ok(server),
            };
            obstacles.push(format!("{server} {obstacle}"));
        }

        Err(if obstacles.is_empty() { "it has no other candidate".into() } else { obstacles.join(", ") })
    }

    /// Returns whether a primary's host is due for a deliberate stop, which should wait until a replica has taken over.
    /// The stop could otherwise destroy the only copy of the latest writes.
    pub(crate) fn stop_awaits_replica(&self, name: &ServiceName, host: &ServerName) -> bool {
        let (Some(service), Some(server)) = (self.service(name), self.server(host)) else { return false };
        let assignment = server
            .assignment()
            .filter(|assignment| !matches!(assignment.status, ServerStatus::Stopping | ServerStatus::Stuck { .. }));
        let Some(cause) = assignment.map(|assignment| assignment.moving.as_ref().map(|to| to.cause)) else {
            return false;
        };
        let is_deliberate = !server.is_staying() && !matches!(cause, Some(Cause::NetworkLost | Cause::Dependency));
        let moves = service.spec.policy == MigrationPolicy::ExactlyOnce && !self.is_paused(host);
        let is_target =
            |it: &ServerName| self.ready_host(it).is_some() && !self.is_paused(it) && !self.is_on_draining_machine(it);
        self.has_position(name)
            && is_deliberate
            && moves
            && self.service_candidates(&service.spec).iter().any(is_target)
    }

    /// Returns whether a server must keep running, so that the target of a planned move can catch up or the move be
    /// undone.
    pub(crate) fn feeds_switchover(&self, server: &ServerName) -> bool {
        self.services
            .replication
            .values()
            .any(|record| record.leaving().or(record.returning()).is_some_and(|from| from.server == *server))
    }

    /// Keeps the current spec in the orders of a primary's host, if the new one would restart it. Returns whether it
    /// did; the caller then orders the restart, which waits for a planned move.
    pub(crate) fn hold_spec(&mut self, name: &ServerName, new: &ServerSpec) -> bool {
        let server = self.server(name).filter(|_| self.restarts_for(name, new) && self.held_spec(name).is_none());
        let Some((server, assignment)) = server.and_then(|server| Some((server, server.assignment()?))) else {
            return false;
        };
        let held = Some((name.clone(), assignment.token, server.spec.without_extension()));
        let is_primary = |it: &&ServiceName| self.has_position(it) && self.service_holder(it) == Some(name);
        let services: Vec<_> = self.services.replication.keys().filter(is_primary).cloned().collect();
        for service in &services {
            if let Some(record) = self.services.replication.get_mut(service) {
                Arc::make_mut(record).held_spec.clone_from(&held);
            }
        }
        !services.is_empty()
    }

    /// Returns the replaced spec of a server that is waiting for its restart.
    pub(crate) fn held_spec(&self, server: &ServerName) -> Option<&ServerSpec> {
        let mut held = self.services.replication.values().filter_map(|record| record.held_spec.as_ref());
        held.find(|(host, ..)| host == server).map(|(.., spec)| spec)
    }
}
