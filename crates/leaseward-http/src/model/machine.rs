//! Types for machines, which run servers and receive config sets.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{ActionOutcome, Duration, Fence, StringU64, Time};

/// A machine known to the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Machine {
    /// The machine's name.
    #[schema(example = "m1")]
    pub name: String,
    /// Whether the agent's session is open.
    pub connected: bool,
    /// The agent's session, if open.
    pub session: Option<StringU64>,
    /// Time at which the session opened or ended.
    pub since: Time,
    /// The reason, if the machine is cordoned.
    pub cordoned: Option<String>,
    /// Details of the cordon, if any.
    pub cordon: Option<ActiveCordon>,
    /// Time at which the agent had missed two renewals, if it is unreachable. The session stays open until it expires.
    #[serde(default)]
    pub suspected: Option<Time>,
    /// Times of unplanned losses since the machine was last resumed, oldest first.
    #[serde(default)]
    pub losses: Vec<Time>,
    /// Total server weight that the machine can run. Null: unlimited.
    pub capacity: Option<u32>,
    /// Maximum concurrent server starts. 0: unlimited.
    #[serde(default)]
    pub start_slots: u32,
    /// Labels for placement.
    pub labels: BTreeMap<String, String>,
    /// The fence level that the agent's privileges allow.
    pub fence: Fence,
    /// The machine's address.
    pub address: String,
    /// The agent's Leaseward version.
    pub agent_version: String,
    /// The assigned servers, sorted by name.
    pub servers: Vec<String>,
    /// The version in the `ETag`: the revision of the last modification.
    #[serde(default)]
    pub version: u64,
    /// The revision at which the object was created.
    pub created: StringU64,
    /// The revision at which the object was last modified.
    pub modified: StringU64,
    /// In the response to a resume, its outcome.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outcome: Option<ActionOutcome>,
}

/// A page of machines, sorted by name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MachineList {
    /// The revision to watch from.
    pub revision: StringU64,
    /// The machines.
    pub items: Vec<Machine>,
    /// The `page` value for the next page, if there is one.
    pub next_page: Option<String>,
}

/// An active cordon, which keeps new servers off a machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = CordonShown)]
pub struct ActiveCordon {
    /// The reason for the cordon.
    pub reason: String,
    /// Whether the machine is also being drained.
    pub drains: bool,
    /// Whether the cordon is a quarantine after repeated losses of the machine.
    pub quarantine: bool,
    /// Expiry time, if any.
    pub until: Option<Time>,
}

/// A request to cordon a machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Cordon {
    /// The reason, shown to other operators.
    pub reason: String,
    /// Time until the cordon expires. Default: no expiry.
    #[serde(default, rename = "for", skip_serializing_if = "Option::is_none")]
    pub lasting: Option<Duration>,
    /// Whether to show the cordon as a quarantine.
    #[serde(default)]
    pub quarantine: bool,
}

/// A request to drain a machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DrainMachine {
    /// The reason, shown to other operators.
    pub reason: String,
    /// Time until the machine accepts servers again. Default: until it is resumed.
    #[serde(default, rename = "for", skip_serializing_if = "Option::is_none")]
    pub lasting: Option<Duration>,
    /// Time after which an unfinished drain fails. Default: derived from the timeouts of the machine's work.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deadline: Option<Duration>,
    /// Ignored.
    #[serde(default)]
    pub quarantine: bool,
}

/// A request to confirm that a machine is dead.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ConfirmDead {
    /// The machine's name, repeated by the operator who verified that it is off.
    pub confirm: String,
    /// The operator who makes the request.
    pub by: String,
}

/// A request to override a machine's labels. It names each key once.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LabelMachine {
    /// Labels to set.
    #[serde(default)]
    pub set: BTreeMap<String, String>,
    /// Keys to remove, even if the agent's settings have them.
    #[serde(default)]
    pub remove: Vec<String>,
    /// Keys that follow the agent's settings again.
    #[serde(default)]
    pub reset: Vec<String>,
}

/// A machine's labels and their sources.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LabelReport {
    /// The machine's name.
    pub name: String,
    /// The labels in force.
    pub labels: BTreeMap<String, String>,
    /// The labels in the agent's settings.
    pub declared: BTreeMap<String, String>,
    /// The labels that operators set. They take precedence.
    pub overrides: BTreeMap<String, String>,
    /// The declared keys that operators removed.
    pub removed: Vec<String>,
    /// In the response to a change, its effects on running servers, config sets and timers.
    pub effects: Vec<String>,
}
