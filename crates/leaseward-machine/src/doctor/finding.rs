//! The result type that all of the doctor's checks share.

use serde::Serialize;

/// The result of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    /// The check passed.
    Ok,
    /// The facility works, with limitations.
    Warning,
    /// A required facility does not work.
    Failed,
}

/// One check and its result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// The name of the check.
    pub name: &'static str,
    /// Whether the check passed, warned or failed.
    pub state: State,
    /// What the check observed.
    pub fact: String,
    /// The fix, or empty if none is needed.
    pub advice: String,
}

impl Finding {
    /// Prefixes the fact with the object that it concerns.
    #[must_use]
    pub fn about(self, subject: impl std::fmt::Display) -> Self {
        Self { fact: format!("{subject}: {}", self.fact), ..self }
    }

    /// Lowers the severity to `state` if it is higher.
    #[must_use]
    pub fn at_most(self, state: State) -> Self {
        Self { state: self.state.min(state), ..self }
    }
}

/// Returns the finding of a check that passed.
#[must_use]
pub fn ok(name: &'static str, fact: impl Into<String>) -> Finding {
    Finding { name, state: State::Ok, fact: fact.into(), advice: String::new() }
}

/// Returns a warning or failure, with its fix.
#[must_use]
pub fn bad(name: &'static str, state: State, fact: impl Into<String>, advice: &str) -> Finding {
    Finding { name, state, fact: fact.into(), advice: advice.to_owned() }
}
