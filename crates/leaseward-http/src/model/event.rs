//! Types for events and event streams.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{StringU64, Time};

/// An event in the cluster's history.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct EventRecord {
    /// The revision of the log entry that produced the event.
    pub revision: StringU64,
    /// The event's index within that entry, starting at 0.
    pub part: u32,
    /// Time of the event, by the proposer's clock.
    pub at: Time,
    /// The object's kind: `session`, `lease`, `machine`, `server`, `service`, `timer`, `config`, `token`, `cluster`.
    pub kind: String,
    /// The object's name.
    pub subject: String,
    /// A human-readable description.
    pub text: String,
    /// Machine-readable details. The `event` key gives the event type, and `principal` who made an administrative write.
    #[schema(value_type = Object)]
    pub data: serde_json::Value,
}

/// Events, oldest first.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct EventList {
    /// The last revision that was searched. Pass it as `after` in the next request.
    pub revision: StringU64,
    /// The newest revision whose events were partly or fully discarded.
    pub compacted: StringU64,
    /// The events.
    pub items: Vec<EventRecord>,
}

/// The data of `event: snapshot`, after which changes follow, and of `event: revision`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Snapshot {
    /// A client that lists objects at this revision or later misses no change.
    pub revision: StringU64,
}

/// The data of `event: compacted`: events after the client's position were discarded, and a snapshot follows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Compacted {
    /// The client's position.
    pub after: StringU64,
    /// The newest revision whose events were partly or fully discarded.
    pub compacted: StringU64,
}
