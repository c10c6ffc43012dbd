//! Types for the status of services.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::spec::ServiceFile;
use crate::model::{ActionOutcome, StringU64, Time};

/// The state of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ServicePhase {
    /// No server can take the service.
    Inactive,
    /// The service is about to be granted, or its grant is not accepted yet.
    Pending,
    /// `activate` is running.
    Activating,
    /// `activate` succeeded.
    Active,
    /// `deactivate` is due or running.
    Deactivating,
    /// The service waits until a server is proven dead.
    Fencing,
}

/// A service: work that is active in one running server at a time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Service {
    /// The service's name.
    pub name: String,
    /// The version of its spec.
    pub version: u64,
    /// Its state.
    pub phase: ServicePhase,
    /// The state and its reason, in words.
    pub status: String,
    /// The host server.
    pub server: Option<String>,
    /// The host's machine.
    pub machine: Option<String>,
    /// The service's fencing token.
    pub token: Option<StringU64>,
    /// Time of the grant.
    pub since: Option<Time>,
    /// Whether the service is deleted once it is inactive.
    pub removing: bool,
    /// The last failure on each candidate, oldest first.
    pub failures: Vec<ServiceFailure>,
    /// The spec, with all defaults.
    pub spec: ServiceFile,
    /// The candidates, if the service has `position` or `follow`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replicas: Vec<ServiceReplica>,
    /// With the parameter `moved_to`, the outcome of that move.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outcome: Option<ActionOutcome>,
}

/// A candidate of a service that has a primary and replicas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ServiceReplica {
    /// The server.
    pub server: String,
    /// Its state.
    pub phase: ReplicaPhase,
    /// The state and its reason, in words.
    pub status: String,
    /// Its position in the open round, as `OFFSET` or `HISTORY:OFFSET`.
    pub position: Option<String>,
    /// Whether the open round waits for its position.
    pub awaited: bool,
    /// How far it is behind the primary, as `follow_check` printed it: in bytes, for the shipped hooks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lag: Option<u64>,
    /// What a forced move to this server would lose, in words. Absent if it would lose nothing, or is impossible.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loss_if_forced: Option<String>,
}

/// The state of a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ReplicaPhase {
    /// It hosts the service.
    Primary,
    /// `follow` is due or running.
    Joining,
    /// `follow` succeeded, and `follow_check` has not failed.
    Following,
    /// It has no primary to follow.
    Waiting,
    /// `follow`, `follow_check` or `position` failed, and is retried.
    Failing,
    /// The server is not running.
    Down,
}

/// The last failure of a service on one server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ServiceFailure {
    /// The server.
    pub server: String,
    /// The fencing token of the failed activation.
    pub token: Option<StringU64>,
    /// The number of recent failures on this server.
    pub count: u32,
    /// Whether the server is avoided until the service is moved there or its spec changes.
    pub blocked: bool,
    /// The reason.
    pub why: String,
}

/// Services, sorted by name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ServiceList {
    /// The revision to watch from.
    pub revision: StringU64,
    /// The services.
    pub items: Vec<Service>,
    /// The `page` value for the next page, if there is one.
    pub next_page: Option<String>,
}
