//! Services: work that is active inside one running server at a time, and moves without moving the server.
//!
//! Invariants:
//! - An [`Activation`] is bound to one instance of its host server, and holds the lease `service/<name>` under that
//!   machine's session.
//! - An agent commits a claim before it runs `activate`. A claimed activation ends only if `deactivate` succeeded,
//!   `activate` could not be executed, or the host's processes are proven dead.
//! - A service is granted only while it has no activation.
//!
//! The main path through `service/`:
//! 1. `spec.rs` defines and validates the service.
//! 2. `command.rs` carries the spec, the leader's grant and the agent's reports.
//! 3. `apply.rs` stores the service and grants it to a running host.
//! 4. `apply/activation.rs` follows the activation from claim to end. `guard.rs` halts a service that kills its hosts.
//! 5. `query.rs` returns the order for the host's agent. `companions.rs` delays `deactivate` for the service's servers.
//!
//! With `position` or `follow`, `apply/tracking.rs` keeps the record in `replication.rs` current, and `apply/rounds.rs`
//! grants the service only to the winner of a round.

pub(crate) mod apply;
mod command;
mod companions;
mod guard;
pub(crate) mod poll;
pub(crate) mod query;
pub(crate) mod replication;
pub(crate) mod spec;

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use self::guard::ServiceGuard;
use crate::doc::document;
use crate::failure::Failure;
use crate::name::{MachineName, ServerName, ServiceName};
use crate::table::Table;
use crate::token::{ClusterMillis, FencingToken, Revision, UnixMillis};

pub use self::command::{ServiceAction, ServiceChange, ServiceCommand, ServiceEvent, ServiceReport};
pub use self::spec::{MigrationPolicy, ServiceCheck, ServiceSpec};
pub use poll::ServicePoll;
pub use query::{service_crashes, service_is_retried};
pub use replication::command::{DutyResult, ReplicaAction, ReplicaCommand};
pub use replication::poll::{Repeat, ReplicaOrder, ReplicaPoll, ReplicaView};
pub use replication::{Duty, HostRun, Position, Primary, ReplicaRecord, Replication, Switchover};
pub use spec::{ReplicaHook, ServiceExtension};

/// A service as the cluster knows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    /// The operator's spec.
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
    pub ending: Option<Failure>,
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
    pub why: Failure,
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

document! {
    /// What a service's `deactivate` has to wait for.
    struct DeactivationHold {
        /// A companion that runs on the host's machine.
        companion: Option<ServerName> = since crate::feature::REPLICAS,
    }
}

/// The defined services.
#[derive(Debug, Clone, Default)]
pub(crate) struct Services {
    all: Table<ServiceName, Arc<Service>>,
    extensions: Table<ServiceName, Arc<ServiceExtension>>,
    holds: Table<ServiceName, Arc<DeactivationHold>>,
    guards: Table<ServiceName, Arc<ServiceGuard>>,
    replication: Table<ServiceName, Arc<Replication>>,
}
