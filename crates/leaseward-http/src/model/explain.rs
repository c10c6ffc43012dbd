//! Types for explanations of an object's status.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{EventRecord, Wide};

/// An object's status, its causes and suggested actions. Based only on the state, its events and the nodes' responses.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Explanation {
    /// The object, such as `server/pay-1`.
    #[schema(example = "server/pay-1")]
    pub name: String,
    /// The revision that the response reflects.
    pub revision: Wide,
    /// The status, in one sentence.
    pub sentence: String,
    /// The causes of that status.
    pub because: Vec<String>,
    /// Facts about related objects, such as machines, waiters and members.
    pub facts: Vec<Fact>,
    /// Suggested actions.
    #[serde(rename = "do")]
    pub hints: Vec<Hint>,
    /// The object's most recent events, oldest first.
    pub events: Vec<EventRecord>,
}

/// A fact about a related object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Fact {
    /// The object's name. Explanations of machines, services and timers write it as `kind/name`.
    pub subject: String,
    /// The fact.
    pub text: String,
}

/// A suggested action.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Hint {
    /// The command to run.
    pub command: String,
    /// The command's purpose.
    pub why: String,
}
