//! The error type of every command: a code, a message, a cause, hints and an exit code.

use std::fmt;
use std::sync::Arc;

use leaseward_http::model::Reason;
use leaseward_state::Code;
use leaseward_state::Failure;

use crate::output::escape::line;

/// An error with a stable code and a hint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Diagnostic {
    /// The stable code of its page.
    pub(crate) code: String,
    /// The API's specific cause, if it gave one.
    pub(crate) reason: Option<Reason>,
    /// The delay after which an overloaded node wants the request again.
    pub(crate) retry_after_ms: Option<u32>,
    pub(crate) message: String,
    causes: Vec<String>,
    hints: Vec<String>,
    /// An earlier request of the command that has changed the cluster. A thin pointer keeps every `Result` small.
    earlier_change: Option<Arc<String>>,
    exit: u8,
}

impl Diagnostic {
    /// Returns an error with this code.
    pub(crate) fn new(code: impl Into<String>, message: impl Into<String>) -> Self {
        let (code, mut failure): (String, _) = (code.into(), Failure::from(Into::<String>::into(message)));
        // Some messages already start with their code.
        while failure.code() == Some(code.as_str()) {
            failure = failure.without_code();
        }
        let message = failure.to_string();
        let exit = exit_code(&code);
        Self {
            code,
            reason: None,
            retry_after_ms: None,
            message,
            causes: Vec::new(),
            hints: Vec::new(),
            earlier_change: None,
            exit,
        }
    }

    /// Rewrites the main message, keeping the code, cause and hints.
    pub(crate) fn map_message(mut self, rewrite: impl FnOnce(&str) -> String) -> Self {
        self.message = rewrite(&self.message);
        self
    }

    /// Sets the cause, which is printed after the label "why".
    pub(crate) fn cause(mut self, cause: impl Into<String>) -> Self {
        self.causes = vec![cause.into()];
        self
    }

    /// As [`Self::cause`], with one line for each fact.
    pub(crate) fn cause_lines(mut self, lines: Vec<String>) -> Self {
        self.causes = lines;
        self
    }

    /// Adds lines to the cause.
    pub(crate) fn more_causes(mut self, lines: Vec<String>) -> Self {
        self.causes.extend(lines);
        self
    }

    /// Records the request, if any, with which the command had changed the cluster before this error.
    pub(crate) fn after_change(mut self, request: Option<String>) -> Self {
        self.earlier_change = request.map(Into::into);
        self
    }

    /// Returns the error of a whole command that ends with this one. The codes of an unavailable cluster promise that
    /// nothing was changed, which holds for the last request only.
    pub(crate) fn for_command(self) -> Self {
        let promises_no_change = matches!(Code::parse(&self.code), Some(Code::Unavailable | Code::Overloaded));
        let Some(request) = self.earlier_change.as_ref().filter(|_| promises_no_change) else { return self };
        let cause = format!("an earlier request of this command was applied: {request}");
        Self::new(
            Code::OutcomeUnknown,
            format!("the command was interrupted after it had made a change: {}", self.message),
        )
        .cause_lines([vec![cause], self.causes].concat())
        .hint("leaseward events --since 10m      see what was done before you retry")
    }

    /// Adds a hint.
    pub(crate) fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hints.push(hint.into());
        self
    }

    /// Replaces all earlier hints with this one.
    pub(crate) fn replace_hints(mut self, hint: impl Into<String>) -> Self {
        self.hints = vec![hint.into()];
        self
    }

    /// Sets the exit code.
    pub(crate) fn exit(mut self, exit: u8) -> Self {
        self.exit = exit;
        self
    }

    /// Returns the message, without code and hints.
    pub(crate) fn message(&self) -> &str {
        &self.message
    }

    /// Returns the exit code.
    pub(crate) fn exit_code(&self) -> u8 {
        self.exit
    }
}

/// Returns the default hint for a code. Local errors often state only the failure.
fn default_hint(code: &str) -> Option<&'static str> {
    Some(match Code::parse(code) {
        Some(Code::Io) => "fix the file, directory or address in the message, or use another one",
        Some(Code::MalformedMessage) => {
            "check that the address is a Leaseward node, and its release: leaseward version --check-cluster"
        }
        Some(Code::UnusableEntry) => "correct what the message names, then try again",
        Some(Code::WrongCa) => "check the address, and use the CA certificate or a join token of that cluster",
        Some(Code::CertificateExpired) => "check both machines' clocks, then the certificate: leaseward cert ls",
        Some(Code::JoinTokenUsed | Code::JoinTokenInvalid) => "create a new one: leaseward token create NAME --join",
        Some(Code::TlsUnavailable) => "use an enrolled node; for a cluster without TLS, write --addr http://HOST:PORT",
        Some(Code::FileChanged) => "try again once the files stop changing",
        _ => return None,
    })
}

/// Returns the exit code that goes with an error code.
fn exit_code(code: &str) -> u8 {
    match Code::parse(code) {
        Some(Code::NotFound) => 3,
        Some(
            Code::Unauthenticated
            | Code::PermissionDenied
            | Code::WrongCa
            | Code::CertificateExpired
            | Code::CertificateRevoked
            | Code::JoinTokenUsed
            | Code::JoinTokenInvalid
            | Code::TlsRequired,
        ) => 4,
        Some(
            Code::LeaseHeld
            | Code::StaleToken
            | Code::LeaseDelayed
            | Code::OutdatedView
            | Code::AlreadyExists
            | Code::VersionConflict
            | Code::WrongState,
        ) => 5,
        Some(Code::Unavailable | Code::Overloaded | Code::TooStale) => 6,
        Some(Code::OutcomeUnknown | Code::TimedOut) => 7,
        Some(
            Code::LocalFile
            | Code::Invalid
            | Code::TtlOutOfRange
            | Code::UnknownKey
            | Code::BadValue
            | Code::Unsupported,
        ) => 2,
        _ => 1,
    }
}

impl fmt::Display for Diagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "error {}: {}", line(&self.code), line(&self.message))?;
        for (index, cause) in self.causes.iter().enumerate() {
            write!(f, "\n  {:<6}{}", if index == 0 { "why" } else { "" }, line(cause))?;
        }
        for hint in
            self.hints.iter().map(String::as_str).chain(default_hint(&self.code).filter(|_| self.hints.is_empty()))
        {
            write!(f, "\n  do    {}", line(hint))?;
        }
        write!(f, "\n  more  leaseward explain {}", line(&self.code))
    }
}

impl std::error::Error for Diagnostic {}

impl From<leaseward_raft::tls::TlsError> for Diagnostic {
    fn from(error: leaseward_raft::tls::TlsError) -> Self {
        Self::new(error.code, error.why)
    }
}

impl From<leaseward::Error> for Diagnostic {
    fn from(error: leaseward::Error) -> Self {
        Self::new(error.code(), error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_without_a_hint_gets_the_default_one() {
        let bare = Diagnostic::new("LW0807", "a changed").to_string();
        assert_eq!(
            bare,
            "error LW0807: a changed\n  do    try again once the files stop changing\n  more  leaseward explain LW0807"
        );
        let rendered = Diagnostic::new("LW0807", "a changed").hint("stop the writer").to_string();
        assert!(rendered.contains("do    stop the writer") && !rendered.contains("try again"), "{rendered}");
        for code in ["LW0600", "LW0701", "LW0804"] {
            assert!(Diagnostic::new(code, "x").to_string().contains("\n  do    "), "{code}");
        }
    }
}
