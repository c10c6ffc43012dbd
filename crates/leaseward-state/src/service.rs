//! Services: work that is active inside one running server at a time, and moves without moving the server.
//!
//! Invariants:
//! - An [`Activation`] is bound to one instance of its host server, and holds the lease `service/<name>` under that
//!   machine's session.
//! - An agent commits a claim before it runs `activate`. A claimed activation ends only if `deactivate` succeeded,
//!   `activate` could not be executed, or the host's processes are proven dead.
//! - A service is granted only while it has no activation.

mod command;
mod guard;
mod spec;

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

pub use self::command::{ServiceAction, ServiceChange, ServiceCommand, ServiceEvent, ServiceReport};
#[doc(hidden)]
pub use self::guard::ServiceGuard;
pub use self::spec::{MigrationPolicy, ServiceCheck, ServiceSpec};
use crate::name::{LeaseName, MachineName, ServerName, ServiceName};
use crate::server::{Assignment, Expired, Placement, Server, ServerStatus};
use crate::state::State;
use crate::token::{ClusterMillis, FencingToken, Revision, UnixMillis};

/// A service as the cluster knows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    /// What the operator asked for.
    pub spec: Arc<ServiceSpec>,
    /// Counts the specs, from 1.
    pub version: u64,
    /// The entry that created it.
    pub created: Revision,
    /// The entry that changed it last.
    pub modified: Revision,
    /// The preferred candidate: the target of a move, or else the last host, or else the first candidate.
    pub home: ServerName,
    /// Whether it left `home` because of a failure.
    pub recovering: bool,
    /// Whether it is deleted when its activation ends.
    pub removing: bool,
    /// The current grant, if any.
    pub activation: Option<Activation>,
    /// Its recent failures on each candidate.
    pub failures: BTreeMap<ServerName, ServiceFailure>,
}

/// One grant of a service to one instance of a server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Activation {
    /// The host server.
    pub server: ServerName,
    /// The host's machine.
    pub machine: MachineName,
    /// The host's fencing token.
    pub server_token: FencingToken,
    /// The service's fencing token.
    pub token: FencingToken,
    /// The spec in force. A spec that needs a new activation does not replace it.
    pub spec: Arc<ServiceSpec>,
    /// When it was granted, by the proposer's clock.
    pub at: UnixMillis,
    /// The host's start attempt that the agent claimed. While `None`, nothing of the service runs.
    pub claim: Option<u32>,
    /// When `activate` succeeded under this claim.
    pub active_since: Option<ClusterMillis>,
    /// Why it must be deactivated, if so.
    pub ending: Option<String>,
    /// Whether deactivation failed, so that the host must be killed.
    pub fencing: bool,
}

/// A series of failures of a service on one server.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceFailure {
    /// The number of failed activations.
    pub count: u32,
    /// The token of the last one.
    pub token: Option<FencingToken>,
    /// Why the last one failed.
    pub why: String,
    /// Whether only an operator may try again, because another attempt would probably kill the server.
    pub blocked: bool,
}

/// What an agent needs to know about a service on its machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceOrder {
    /// The grant.
    pub activation: Activation,
    /// Whether the host is paused, which suspends the health check.
    pub paused: bool,
}

impl State {
    /// Returns the services by ascending names.
    pub fn services(&self) -> impl Iterator<Item = (&ServiceName, &Service)> {
        self.services.iter().map(|(name, service)| (name, &**service))
    }

    /// Returns a service.
    #[must_use]
    pub fn service(&self, name: &ServiceName) -> Option<&Service> {
        self.services.get(name).map(Arc::as_ref)
    }

    /// Returns the service that owns a lease. Other leases under `service/` are ordinary ones.
    #[must_use]
    pub fn service_of(&self, lease: &LeaseName) -> Option<ServiceName> {
        lease.service().filter(|name| self.services.contains_key(name))
    }

    /// Returns the services that are granted, with their activations.
    pub fn activations(&self) -> impl Iterator<Item = (&ServiceName, &Activation)> {
        self.services().filter_map(|(name, service)| Some((name, service.activation.as_ref()?)))
    }

    pub(crate) fn activation(&self, name: &ServiceName) -> Option<&Activation> {
        self.service(name)?.activation.as_ref()
    }

    /// Returns the hosts that a service has killed, if it is halted for that.
    #[doc(hidden)]
    #[must_use]
    pub fn service_halt(&self, name: &ServiceName) -> Option<&[ServerName]> {
        self.service_guards.get(name).filter(|guard| guard.is_halted).map(|guard| guard.lost.as_slice())
    }

    /// Returns the order for a service, if it is granted on this machine.
    #[must_use]
    pub fn service_order(&self, machine: &MachineName, name: &ServiceName) -> Option<ServiceOrder> {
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
        let at = self.server(server).filter(|server| server.is_staying())?.assignment()?;
        matches!(at.status, ServerStatus::Running { .. }).then_some(at)
    }

    /// Returns the lost servers in which a service may still be active: its host and, after a restore, every candidate
    /// of the previous generation, because the service may have moved after the backup.
    pub fn unfenced_hosts<'a>(
        &'a self,
        service: &'a Service,
    ) -> impl Iterator<Item = (&'a ServerName, &'a Server, &'a Expired)> {
        let host = service.activation.as_ref().map(|at| &at.server);
        let others = service.spec.candidates.iter().filter(move |name| Some(*name) != host);
        host.into_iter().chain(others).filter_map(move |name| {
            let server = self.server(name)?;
            let Placement::Expired(expired) = &server.placement else { return None };
            let may_host = Some(name) == host || expired.token.generation() < self.generation;
            (may_host && expired.fence.is_none()).then_some((name, server, expired))
        })
    }
}
