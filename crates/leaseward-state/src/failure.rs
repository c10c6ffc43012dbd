//! The one type for a failure that is stored, sent or passed between crates.
//!
//! Invariant: a value equals its own decoded copy, so a voter applies a command alike whether it built or received it.
//! Every constructor therefore ends in `From<&str>`, which `format/failure.rs` defines with the other conversions.

use std::fmt::Display;

use crate::code::Code;

/// Why something failed: a reason, with a stable code and the output of a program where it has them.
///
/// `Display` and `Debug` show all of it. The output can quote a secret, so log [`Failure::public`] instead.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Failure {
    /// Text, because it may come from a newer release.
    pub(crate) code: Option<Box<str>>,
    pub(crate) reason: Box<str>,
    pub(crate) output: Option<Box<str>>,
}

impl Failure {
    /// Creates a failure with a code. One without a code converts from its reason.
    pub fn coded(code: impl Into<String>, reason: impl Display) -> Self {
        Self { code: Some(code.into().into()), reason: reason.to_string().into(), output: None }.normalized()
    }

    /// Returns the stable code, which this release may not know.
    #[must_use]
    pub fn code(&self) -> Option<&str> {
        self.code.as_deref()
    }

    /// Returns whether this is its code.
    #[must_use]
    pub fn has_code(&self, code: Code) -> bool {
        self.code() == Some(code.as_str())
    }

    /// Returns the cause, and the fix where it is known.
    #[must_use]
    pub fn reason(&self) -> &str {
        &self.reason
    }

    /// Returns the end of what the failed program printed.
    #[must_use]
    pub fn output(&self) -> Option<&str> {
        self.output.as_deref()
    }

    /// Sets the output of the failed program. An empty one changes nothing.
    #[must_use]
    pub fn with_output(self, output: &str) -> Self {
        if output.is_empty() { self } else { Self { output: Some(output.into()), ..self } }
    }

    /// Rewrites the reason, and keeps the code and the output.
    #[must_use]
    pub fn map_reason(self, rewrite: impl FnOnce(&str) -> String) -> Self {
        Self { reason: rewrite(&self.reason).into(), ..self }.normalized()
    }

    /// Returns the failure of the `operation` that this one caused. It has the same output, and quotes the code.
    #[must_use]
    pub fn context(&self, operation: impl Display) -> Self {
        let reason = format!("{operation}: {}", self.without_output()).into();
        Self { code: None, reason, output: self.output.clone() }.normalized()
    }

    /// Drops the code, for an error that has a field of its own for it.
    #[must_use]
    pub fn without_code(&self) -> Self {
        Self { code: None, ..self.clone() }.normalized()
    }

    /// Drops the output.
    #[must_use]
    pub fn without_output(&self) -> Self {
        Self { code: self.code.clone(), reason: self.reason.clone(), output: None }
    }

    /// Returns the text for those who may not read logs: in events, notifications and the process's log.
    #[must_use]
    pub fn public(&self) -> String {
        self.without_output().without_stored_arguments().to_string()
    }

    fn normalized(self) -> Self {
        Self::from(self.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_stays_apart_from_the_reason() {
        let failed = Failure::coded(Code::CheckFailed, "exit 1").with_output("hunter2; output: more");
        let failed = failed.map_reason(|reason| format!("{reason}, twice"));
        assert!(failed.has_code(Code::CheckFailed));

        let outer = failed.context("m1");
        assert_eq!((outer.code(), outer.output()), (None, Some("hunter2; output: more")));
        assert_eq!(outer.public(), "m1: LW0811: exit 1, twice");
        assert_eq!(Failure::from("exit 1").with_output("").output(), None);
    }
}
