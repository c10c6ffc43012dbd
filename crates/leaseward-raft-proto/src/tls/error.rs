//! Why credentials cannot be used, or why a handshake failed.

use std::fmt::Display;
use std::io;
use std::path::Path;
use std::sync::Arc;

use jiff::Timestamp;
use leaseward_state::Code;
use leaseward_state::Failure;
use leaseward_state::plain_errors::plain_tls_error;
use leaseward_state::propose::NotCommitted;
use rustls::pki_types::UnixTime;
use rustls::{AlertDescription, CertificateError, OtherError};

/// An error about certificates, keys or tokens.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{code}: {why}")]
pub struct TlsError {
    /// The stable code.
    pub code: Code,
    /// The cause, and the fix where it is known.
    pub why: String,
}

impl TlsError {
    /// Creates an error.
    pub fn new(code: Code, reason: impl Display) -> Self {
        Self { code, why: reason.to_string() }
    }

    /// Creates an error from a code that travelled as text.
    pub fn with_code(code: &str, reason: impl Display) -> Self {
        Self::new(Code::parse(code).unwrap_or(Code::Internal), Failure::from(reason.to_string()).without_code())
    }

    pub(crate) fn unusable(reason: impl Display) -> Self {
        Self::new(Code::BadCertificate, reason)
    }

    /// Names the file or the machine that the error is about.
    #[must_use]
    pub fn about(self, object: impl Display) -> Self {
        Self { why: format!("{object}: {}", self.why), ..self }
    }

    /// Returns the TLS error that made a connection fail, if that was the cause.
    #[must_use]
    pub fn within(error: &io::Error) -> Option<&Self> {
        error.get_ref()?.downcast_ref()
    }
}

pub(super) fn failed(verb: &str, path: &Path, error: &io::Error) -> TlsError {
    TlsError::new(Code::LocalFile, format!("cannot {verb} {}: {error}", path.display()))
}

fn show(time: UnixTime) -> String {
    let at = i64::try_from(time.as_secs()).ok().and_then(|seconds| Timestamp::from_second(seconds).ok());
    at.unwrap_or(Timestamp::MAX).to_string()
}

impl From<rustls::Error> for TlsError {
    fn from(error: rustls::Error) -> Self {
        let invalid = match error {
            rustls::Error::InvalidCertificate(invalid) => invalid,
            rustls::Error::InvalidMessage(_) => {
                return Self::new(Code::TlsUnavailable, "the server does not accept TLS");
            }
            rustls::Error::AlertReceived(AlertDescription::NoApplicationProtocol) => {
                let reason = "wrong port: a node serves its API on `node.listen`, and peers on `node.peer_listen`";
                return Self::new(Code::MalformedMessage, reason);
            }
            other => return Self::unusable(plain_tls_error(&other.to_string())),
        };

        match invalid {
            CertificateError::UnknownIssuer | CertificateError::BadSignature => Self::new(
                Code::WrongCa,
                "the certificate is not from a trusted CA; it belongs to another cluster, or the CA was replaced",
            ),
            CertificateError::ExpiredContext { time, not_after } => Self::new(
                Code::CertificateExpired,
                format!("the certificate expired at {}; the verifier's clock shows {}", show(not_after), show(time)),
            ),
            CertificateError::NotValidYetContext { time, not_before } => Self::new(
                Code::ClockSkew,
                format!(
                    "the certificate is not valid until {}, but the verifier's clock shows {}; synchronize the clocks",
                    show(not_before),
                    show(time)
                ),
            ),
            CertificateError::Other(OtherError(other)) => other
                .downcast_ref()
                .cloned()
                .unwrap_or_else(|| Self::unusable(plain_tls_error(&format!("invalid certificate: {other}")))),
            other => Self::unusable(plain_tls_error(&format!("invalid certificate: {other}"))),
        }
    }
}

impl From<TlsError> for rustls::Error {
    fn from(error: TlsError) -> Self {
        CertificateError::Other(OtherError(Arc::new(error))).into()
    }
}

impl From<leaseward_state::Refusal> for TlsError {
    fn from(refusal: leaseward_state::Refusal) -> Self {
        Self::with_code(refusal.code(), refusal)
    }
}

impl From<NotCommitted> for TlsError {
    fn from(error: NotCommitted) -> Self {
        Self::new(Code::parse(error.code()).unwrap_or(Code::Internal), error.reason())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_shown_in_utc() {
        let time = UnixTime::since_unix_epoch(std::time::Duration::from_secs(1_000_000_000));
        assert_eq!(show(time), "2001-09-09T01:46:40Z");
    }
}
