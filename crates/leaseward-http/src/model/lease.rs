//! Types for leases and sessions.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{Duration, StringU64, Time};

/// A lease that is held, is delayed or has waiters.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Lease {
    /// The lease's name.
    #[schema(example = "batch/nightly")]
    pub name: String,
    /// Whether the lease is held or delayed.
    pub state: LeaseState,
    /// The holder's name.
    pub holder: Option<String>,
    /// Where the holder opened its session: an IP address as a node saw it, or the name of a node or machine. Absent
    /// if that is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// The holder's session. The lease ends with it.
    pub session: Option<StringU64>,
    /// The fencing token of the holder, or of the last grant if the lease is delayed.
    pub token: StringU64,
    /// The time to live of the session.
    pub ttl: Option<Duration>,
    /// Time until the leader expires the session. Null if the leader is unreachable, and in some responses to an
    /// acquire. A holder must track validity with its own clock.
    pub remaining: Option<Duration>,
    /// Time of the grant.
    pub held_since: Option<Time>,
    /// Metadata set by the holder.
    pub meta: BTreeMap<String, String>,
    /// The waiters, in queue order.
    pub waiting: Vec<Waiter>,
    /// The version in the `ETag`: the revision of the last modification.
    #[serde(default)]
    pub version: u64,
    /// The revision at which the object was created.
    pub created: StringU64,
    /// The revision at which the object was last modified.
    pub modified: StringU64,
}

/// The state of a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum LeaseState {
    /// The lease has a holder.
    Held,
    /// The last grant expired or was revoked, and the lease cannot be acquired yet.
    Delayed,
}

/// A client that is queued for a lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Waiter {
    /// The waiter's holder name.
    pub holder: String,
    /// The session that would hold the lease.
    pub session: StringU64,
    /// Queue priority. Higher values go first.
    pub priority: i32,
    /// The revision at which the waiter was queued.
    pub since: StringU64,
}

/// A page of leases, sorted by name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LeaseList {
    /// The revision to watch from.
    pub revision: StringU64,
    /// The leases.
    pub items: Vec<Lease>,
    /// The `page` value for the next page, if there is one.
    pub next_page: Option<String>,
}

/// A request to acquire a lease.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AcquireLease {
    /// The session that holds the lease. Default: a new session.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session: Option<StringU64>,
    /// The holder's name. Different holders exclude each other even within one session.
    pub holder: String,
    /// Time to live of the new session. Default: 3s.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl: Option<Duration>,
    /// How long to wait for the lease. By default the request fails immediately if the lease is held.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wait: Option<Duration>,
    /// Queue priority. Higher values go first.
    #[serde(default)]
    pub priority: i32,
    /// How long the lease cannot be acquired after it expires.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lock_delay: Option<Duration>,
    /// Metadata set by the holder.
    #[serde(default)]
    pub meta: BTreeMap<String, String>,
}

/// A request to revoke a lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Revoke {
    /// The lease.
    pub name: String,
    /// Revoke the lease only if it is held under this fencing token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<StringU64>,
}

/// An open session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Session {
    /// The session's ID.
    pub id: StringU64,
    /// The owner's name.
    pub name: String,
    /// The type of owner.
    pub owner: SessionOwner,
    /// Time to live, counted from when a renewal is sent.
    pub ttl: Duration,
    /// Time until the leader expires the session. Null if the leader is unreachable, and when a follower responds to
    /// the request that opens the session.
    pub remaining: Option<Duration>,
    /// Time at which the session was opened.
    pub opened: Time,
    /// The leases that the session holds.
    pub leases: Vec<HeldLease>,
    /// The version in the `ETag`: the revision at which the session's leases last changed.
    #[serde(default)]
    pub version: u64,
    /// The revision at which the session's leases last changed. Pass it as `known` in a renewal.
    pub leases_revision: StringU64,
}

/// The type of a session's owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum SessionOwner {
    /// A machine's agent.
    Machine,
    /// A client program.
    Client,
}

/// A lease that a session holds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HeldLease {
    /// The lease.
    pub name: String,
    /// The fencing token.
    pub token: StringU64,
}

/// A page of sessions, sorted by ID.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SessionList {
    /// The revision to watch from.
    pub revision: StringU64,
    /// The sessions.
    pub items: Vec<Session>,
    /// The `page` value for the next page, if there is one.
    pub next_page: Option<String>,
}

/// A request to open a session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct OpenSession {
    /// The client's name.
    pub name: String,
    /// Time to live. Default: 3s.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl: Option<Duration>,
}

/// A request to renew one lease, if it is still held under this token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct KeepAlive {
    /// The lease.
    pub name: String,
    /// The holder's fencing token.
    pub token: StringU64,
}

/// A request to renew sessions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Renew {
    /// The sessions.
    pub sessions: Vec<RenewOne>,
}

/// A renewal of one session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RenewOne {
    /// The session.
    pub session: StringU64,
    /// The last `leases_revision` that the client has seen. The response lists the leases only if they changed since.
    #[serde(default)]
    pub known: StringU64,
}

/// The results of renewals, in request order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Renewed {
    /// One result for each renewal.
    pub sessions: Vec<RenewedOne>,
}

/// The result of one renewal. A holder counts its time to live from the moment it *sent* the renewal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RenewedOne {
    /// The session.
    pub session: StringU64,
    /// Whether the session was renewed for a full time to live. If false, it has ended or is about to.
    pub alive: bool,
    /// The session's leases, if they changed since `known`.
    pub leases: Option<Vec<HeldLease>>,
    /// The revision at which the leases last changed, if they changed since `known`.
    pub leases_revision: Option<StringU64>,
}
