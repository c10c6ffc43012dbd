//! Limits a retry loop to one warning for each cause of failure.
//!
//! Invariant: a fault that never ends adds no further lines to the log, so the line with its fix stays in view.

use crate::error::Error;

/// The cause of the failure that a retry loop logged last.
#[derive(Debug, Default)]
pub(crate) struct LastWarning(Option<Cause>);

#[derive(Debug, PartialEq, Eq)]
enum Cause {
    /// An outage has many texts, which depend on the node that was tried.
    Outage,
    /// The error's text without its digits. It may have the current time, as for an expired certificate.
    Other(String),
}

impl LastWarning {
    /// Records `error`, and returns whether its cause differs from the one recorded before.
    pub(crate) fn update(&mut self, error: &Error) -> bool {
        let cause = match error.is_retryable() {
            true => Cause::Outage,
            false => Cause::Other(error.to_string().replace(char::is_numeric, "")),
        };
        self.0.replace(cause) != self.0
    }
}

#[cfg(test)]
mod tests {
    use leaseward_state::Code;

    use super::*;

    #[test]
    fn each_cause_is_logged_once_although_its_text_has_the_time() {
        let expired = |why: &str| Error::Failed { code: Code::CertificateExpired.into(), why: why.into() };
        let mut last = LastWarning::default();
        for (error, is_new) in [
            (Error::Unavailable("no leader".into()), true),
            (Error::Unknown, false),
            (expired("the node's certificate has expired; the clock shows 12:00:00"), true),
            (expired("the node refuses this machine; the clock shows 12:00:01"), true),
            (expired("the node refuses this machine; the clock shows 12:00:02"), false),
            (Error::Unknown, true),
        ] {
            assert_eq!(last.update(&error), is_new, "{error}");
        }
    }
}
