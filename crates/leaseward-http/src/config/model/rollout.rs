//! Types for rollouts, pins and resyncs.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::model::Time;

/// A rollout in progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RolloutView {
    /// The version being rolled out.
    pub version: u64,
    /// The version that members keep until the rollout reaches them.
    pub base: u64,
    /// Members that the version was released to, sorted by name.
    pub released: Vec<String>,
    /// Members that rejected the version, sorted by name. Excludes skipped members.
    pub failed: Vec<String>,
    /// Total number of members.
    pub members: u64,
    /// The reason, if the rollout is halted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub halted: Option<String>,
    /// Members that were among the first to get the version and were then lost. They block the rollout until they
    /// reconnect or an operator intervenes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lost: Vec<String>,
    /// Time of the last rollout step.
    pub stepped: Time,
}

/// An action on a rollout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = SteerWord)]
pub enum RolloutCommand {
    /// Halt the rollout.
    Halt,
    /// Resume the rollout, skipping the members that have failed so far.
    Resume,
    /// Roll all members back by publishing the previous content as a new version.
    Abort,
    /// Release the version to all members immediately.
    Finish,
}

/// A request to control a rollout.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SteerRollout {
    /// The action.
    pub action: RolloutCommand,
    /// The operator who makes the request.
    #[serde(default)]
    pub by: String,
}

/// A pin, which holds one member of a set, or all members, at a version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PinView {
    /// The member. Default: all members.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine: Option<String>,
    /// The version. Default: keep the current files untouched.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "crate::model::number::optional_version")]
    pub version: Option<u64>,
    /// The operator who set the pin.
    #[serde(default)]
    pub by: String,
    /// The reason for the pin.
    #[serde(default)]
    pub why: String,
}

/// A request to remove a pin.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Unpin {
    /// The member. Default: remove the pin that applies to all members.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine: Option<String>,
}

/// A request to resync members of a set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Resync {
    /// The members. Empty: all members.
    #[serde(default)]
    pub machines: Vec<String>,
}
