//! Errors in released types and messages that have room for one text only: a code precedes the reason, and a hook's
//! output follows it.

use std::fmt;

use crate::access::OUTPUT_FOLLOWS;
use crate::code::{Code, CodedError};
use crate::propose::NotCommitted;

impl Code {
    /// Returns `LWnnnn: why`, the form in which a code travels where a format has room for a message only.
    #[must_use]
    pub fn message(self, reason: impl fmt::Display) -> String {
        format!("{self}: {reason}")
    }

    /// Splits what [`Code::message`] wrote into the code's text and the reason. The code may be unknown here.
    #[must_use]
    pub fn split(message: &str) -> Option<(&str, &str)> {
        let (code, reason) = message.split_once(": ")?;
        let digits = code.strip_prefix("LW")?;
        (digits.len() == 4 && digits.bytes().all(|byte| byte.is_ascii_digit())).then_some((code, reason))
    }
}

impl CodedError {
    /// Returns the text for a released field, such as the reason of a rejected config version.
    #[must_use]
    pub fn lower(&self) -> String {
        format!("{}: {}", self.code, self.why)
    }

    /// Reads a released field. A text without a code gets `default`.
    #[must_use]
    pub fn lift(text: &str, default: Code) -> Self {
        let (code, reason) = Code::split(text).unwrap_or((default.as_str(), text));
        Self::new(code, reason)
    }
}

/// Rejects a proposal that was not appended.
impl From<CodedError> for NotCommitted {
    fn from(error: CodedError) -> Self {
        Self::Overloaded(error.lower())
    }
}

impl From<&NotCommitted> for CodedError {
    fn from(error: &NotCommitted) -> Self {
        match error {
            NotCommitted::NoLeader => Self::new(Code::Unavailable, error),
            NotCommitted::Unknown => Self::new(Code::OutcomeUnknown, error),
            NotCommitted::Overloaded(text) => Self::lift(text, Code::Overloaded),
        }
    }
}

/// Returns the text of a hook's failure, with its output if there is any.
#[must_use]
pub fn join_hook_output(reason: String, output: &str) -> String {
    if output.is_empty() { reason } else { format!("{reason}{OUTPUT_FOLLOWS}{output}") }
}

/// Returns the reason and the output that [`join_hook_output`] joined.
#[must_use]
pub fn split_hook_output(text: &str) -> (&str, &str) {
    text.split_once(OUTPUT_FOLLOWS).unwrap_or((text, ""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejection_keeps_its_code_and_its_released_text() {
        let newer = format!("LW{}", 9999);
        for code in Code::ALL.iter().map(|code| code.as_str()).chain([newer.as_str()]) {
            let error = CodedError::new(code, "LW0503: nested");
            let rejected = NotCommitted::from(error.clone());
            assert_eq!(rejected, NotCommitted::Overloaded(format!("{code}: LW0503: nested")));
            assert_eq!(CodedError::from(&rejected), error);
            assert_eq!(rejected.is_retryable(), code == Code::Overloaded || code == Code::DiskFull, "{code}");
        }
    }

    #[test]
    fn outage_and_rejection_without_a_code_are_retryable() {
        let full = NotCommitted::Overloaded("queue: full".into());
        assert_eq!(CodedError::from(&full), CodedError::new(Code::Overloaded, "queue: full"));
        assert!([full, NotCommitted::NoLeader, NotCommitted::Unknown].iter().all(NotCommitted::is_retryable));
    }

    #[test]
    fn hook_output_never_becomes_part_of_the_reason() {
        for output in ["", "secret", "secret; output: more"] {
            assert_eq!(split_hook_output(&join_hook_output("exit 1".into(), output)), ("exit 1", output));
        }
    }
}
