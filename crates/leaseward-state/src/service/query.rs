//! Read-only queries about services.

use std::sync::Arc;

use super::{Activation, Service, ServiceOrder};
use crate::feature::WATCHED_REPLICAS;
use crate::name::{LeaseName, MachineName, ServerName, ServiceName};
use crate::server::{Assignment, Expired, Placement, Server, ServerStatus};
use crate::service::spec::ServiceExtension;
use crate::state::State;

impl State {
    /// Returns the services by ascending names.
    pub fn services(&self) -> impl Iterator<Item = (&ServiceName, &Service)> {
        self.services.all.iter().map(|(name, service)| (name, &**service))
    }

    /// Returns a service.
    #[must_use]
    pub fn service(&self, name: &ServiceName) -> Option<&Service> {
        self.services.all.get(name).map(Arc::as_ref)
    }

    /// Returns the added settings of a service, unless all have their defaults.
    #[must_use]
    pub fn service_extension(&self, name: &ServiceName) -> Option<&ServiceExtension> {
        self.services.extensions.get(name).map(Arc::as_ref)
    }

    /// Returns the service that owns a lease. Other leases under `service/` are ordinary ones.
    #[must_use]
    pub fn service_of(&self, lease: &LeaseName) -> Option<ServiceName> {
        lease.service().filter(|name| self.services.all.contains_key(name))
    }

    /// Returns the services that are granted, with their activations.
    pub fn activations(&self) -> impl Iterator<Item = (&ServiceName, &Activation)> {
        self.services().filter_map(|(name, service)| Some((name, service.activation.as_ref()?)))
    }

    pub(crate) fn activation(&self, name: &ServiceName) -> Option<&Activation> {
        self.service(name)?.activation.as_ref()
    }

    /// Returns the hosts that a service has killed, if it is halted for that.
    #[must_use]
    pub fn service_halt(&self, name: &ServiceName) -> Option<&[ServerName]> {
        let guard = self.services.guards.get(name).filter(|guard| guard.halts(self.feature_level()))?;
        Some(&guard.lost)
    }

    /// Returns the order for a service, if it is granted on this machine and does not wait for a companion to stop.
    #[must_use]
    pub fn service_order(&self, machine: &MachineName, name: &ServiceName) -> Option<ServiceOrder> {
        if self.deactivation_blocker(name).is_some() {
            return None;
        }
        let activation = self.activation(name).filter(|at| at.machine == *machine)?.clone();
        Some(ServiceOrder { paused: self.is_paused(&activation.server), activation })
    }

    /// Returns whether a server is paused, or the cluster is in maintenance.
    #[must_use]
    pub fn is_paused(&self, server: &ServerName) -> bool {
        self.server(server).is_some_and(|server| self.pause_of(server).is_some())
    }

    /// Returns a server's assignment if it can take a service: it is healthy, and is not about to stop.
    #[must_use]
    pub fn ready_host(&self, server: &ServerName) -> Option<&Assignment> {
        let assignment = self.server(server).filter(|server| server.is_staying())?.assignment()?;
        matches!(assignment.status, ServerStatus::Running { .. }).then_some(assignment)
    }

    /// Returns the lost servers in which a service may still be active: its host and, after a restore, every candidate
    /// of the previous generation, because the service may have moved after the backup.
    pub fn unfenced_hosts<'a>(
        &'a self,
        service: &'a Service,
    ) -> impl Iterator<Item = (&'a ServerName, &'a Server, &'a Expired)> {
        let host = service.activation.as_ref().map(|at| &at.server);
        let others =
            service.spec.candidates.iter().flat_map(|name| self.expand(name)).filter(move |name| Some(*name) != host);
        host.into_iter().chain(others).filter_map(move |name| {
            let server = self.server(name)?;
            let Placement::Expired(expired) = &server.placement else { return None };
            let may_host = Some(name) == host || expired.token.generation() < self.generation();
            (may_host && expired.fence.is_none()).then_some((name, server, expired))
        })
    }
}

/// Returns the hosts that a service has brought down since it was last stable, and how often one went down.
#[must_use]
pub fn service_crashes<'a>(state: &'a State, name: &ServiceName) -> (&'a [ServerName], u32) {
    state.services.guards.get(name).map_or((&[], 0), |guard| (&guard.lost, guard.crashes))
}

/// Returns whether a service's spec has worked, so that the leader never gives up on it.
#[must_use]
pub fn service_is_retried(state: &State, name: &ServiceName) -> bool {
    state.feature_level() >= WATCHED_REPLICAS && state.services.guards.get(name).is_none_or(|guard| !guard.is_untried)
}
