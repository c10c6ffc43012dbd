//! The request and the responses for applying a spec folder.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::model::{Duration, Predicted, Problem, StringU64};

/// The differences between a spec folder and the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ApplySpecs {
    /// A revision from before the client read the objects. An object that was created later is a conflict.
    pub revision: StringU64,
    /// The `max_ttl` that the client read, which the policy's version does not cover.
    #[serde(default)]
    pub max_ttl: Option<Duration>,
    /// Accept servers that no machine could run, or that leave no spare capacity, and restart paused servers.
    #[serde(default)]
    pub force: bool,
    /// Accept policies whose `members` give a config set to further machines. A plan does not need it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub widen_members: bool,
    /// One change for each object, in any order.
    pub changes: Vec<SpecChange>,
}

/// The creation, update or removal of one object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SpecChange {
    /// The object's path in a spec folder.
    #[schema(example = "servers/pay-1.toml")]
    pub path: String,
    /// The version that the object must have. 0: it must not exist.
    pub version: u64,
    /// The spec, as TOML. Required unless `remove` is set.
    #[serde(default)]
    pub toml: Option<String>,
    /// Stop and remove the object.
    #[serde(default)]
    pub remove: bool,
}

/// The predicted outcome of a set of changes.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct ApplyPlan {
    /// Why changes would be refused. `part` is the index of the change. If there are any, the other lists are empty.
    pub errors: Vec<Problem>,
    /// The servers that would start, stop, restart or move.
    pub servers: Vec<Predicted>,
    /// A sentence for each further interruption or loss.
    pub interruptions: Vec<String>,
    /// A sentence for each config set that further machines may get. The changes then need `widen_members`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub wider_members: Vec<String>,
    /// What the agents have found wrong with the units of the changed servers, without refusing them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// The outcome of one transaction.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ApplyProgress {
    /// The objects whose changes are not complete. Repeat the request, with a new idempotency key, until there are none.
    pub remaining: Vec<String>,
}

/// Specs to compare with values that the caller may not read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CompareSpecs {
    /// Each spec as TOML, by its path in a spec folder.
    pub specs: BTreeMap<String, String>,
}

/// Which hidden values differ.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct SpecComparison {
    /// By path, the keys that differ, such as `env.PASSWORD` of a server or `url` of a receiver.
    pub changed: BTreeMap<String, Vec<String>>,
}
