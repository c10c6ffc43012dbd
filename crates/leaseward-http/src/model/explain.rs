//! Types for explanations of an object's status.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{EventRecord, StringU64};

/// An object's status, its causes and suggested actions. Based only on the state, its events and the nodes' responses.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Explanation {
    /// The object, such as `server/pay-1`.
    #[schema(example = "server/pay-1")]
    pub name: String,
    /// The revision that the response reflects.
    pub revision: StringU64,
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

impl Explanation {
    pub(crate) fn because(&mut self, reason: impl Into<String>) {
        self.because.push(reason.into());
    }

    pub(crate) fn fact(&mut self, subject: impl ToString, text: impl Into<String>) {
        self.facts.push(Fact { subject: subject.to_string(), text: text.into() });
    }

    pub(crate) fn hint(&mut self, command: impl Into<String>, reason: &str) {
        self.hints.push(Hint { command: command.into(), why: reason.to_owned() });
    }
}
