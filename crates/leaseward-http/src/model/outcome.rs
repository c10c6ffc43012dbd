//! The outcome of an action, which the command line and the console both show.

use leaseward_state::Code;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::explain::Hint;
use super::operation::OperationPhase;

/// How far an action has come: still in progress, done, or failed with a cause.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ActionOutcome {
    /// The action's state.
    pub phase: OperationPhase,
    /// A one-sentence summary.
    pub sentence: String,
    /// The error code, if the action has failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<String>,
    /// Why the action has failed, or what it waits for.
    #[serde(default)]
    pub because: Vec<String>,
    /// What needs attention, even if the action is done.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// Suggested next steps.
    #[serde(default, rename = "do")]
    pub hints: Vec<Hint>,
}

impl ActionOutcome {
    fn new(phase: OperationPhase, sentence: String) -> Self {
        Self { phase, sentence, code: None, because: Vec::new(), warnings: Vec::new(), hints: Vec::new() }
    }

    pub(crate) fn running(sentence: String) -> Self {
        Self::new(OperationPhase::Running, sentence)
    }

    pub(crate) fn done(sentence: String) -> Self {
        Self::new(OperationPhase::Done, sentence)
    }

    pub(crate) fn failed(code: Code, sentence: String) -> Self {
        Self { code: Some(code.into()), ..Self::new(OperationPhase::Failed, sentence) }
    }

    pub(crate) fn because(mut self, causes: impl IntoIterator<Item = String>) -> Self {
        self.because.extend(causes);
        self
    }

    pub(crate) fn warn(mut self, warnings: impl IntoIterator<Item = String>) -> Self {
        self.warnings.extend(warnings);
        self
    }

    pub(crate) fn hint(mut self, command: String, why: &str) -> Self {
        self.hints.push(Hint { command, why: why.to_owned() });
        self
    }

    /// Returns whether the action is no longer in progress.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.phase != OperationPhase::Running
    }
}
