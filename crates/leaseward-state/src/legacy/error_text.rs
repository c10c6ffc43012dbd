//! Text forms of the methods of `Failure`, for the fields that hold a failure as a string.

/// Returns the text of a hook's failure, with its output if there is any.
#[must_use]
pub fn join_hook_output(reason: String, output: &str) -> String {
    if output.is_empty() { reason } else { format!("{reason}; output: {output}") }
}

/// Returns the reason and the output that [`join_hook_output`] joined.
#[must_use]
pub fn split_hook_output(text: &str) -> (&str, &str) {
    text.split_once("; output: ").unwrap_or((text, ""))
}

/// Returns the reason of a failure for those who may not read logs.
#[must_use]
pub fn public_reason(text: &str) -> String {
    crate::Failure::from(text).public()
}

/// Drops the arguments that an earlier release quoted in a reason.
#[must_use]
pub fn without_stored_arguments(text: &str) -> String {
    crate::Failure::from(text).without_stored_arguments().to_string()
}

impl crate::Code {
    /// Returns the text of a failure with this code.
    #[must_use]
    pub fn message(self, reason: impl std::fmt::Display) -> String {
        crate::Failure::coded(self, reason).to_string()
    }
}

/// The code of a failure, and its text without the code.
#[derive(Debug)]
#[non_exhaustive]
pub struct CodedError {
    /// The code.
    pub code: String,
    /// The rest.
    pub why: String,
}

impl CodedError {
    /// Splits a text. One without a code gets `default`.
    #[must_use]
    pub fn lift(text: &str, default: crate::Code) -> Self {
        let failure = crate::Failure::from(text);
        Self { code: failure.code().unwrap_or(default.as_str()).into(), why: failure.without_code().to_string() }
    }
}
