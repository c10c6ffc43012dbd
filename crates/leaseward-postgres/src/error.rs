//! Errors of the leasing database.

use std::error::Error as _;

use leaseward_state::Code;
use leaseward_state::plain_errors::plain_tls_error;
use tokio_postgres::error::SqlState;

/// Why the database cannot be used. The text never contains the password.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DatabaseError {
    /// An outage, which may pass. The outcome of a write is unknown.
    #[error("{0}")]
    Unavailable(String),
    /// The URL, the credentials or the privileges are wrong.
    #[error("{0}")]
    Setup(String),
    /// A table does not exist.
    #[error("{0}")]
    NoTables(String),
}

impl DatabaseError {
    /// Returns the stable code.
    #[must_use]
    pub fn code(&self) -> Code {
        match self {
            Self::Unavailable(_) => Code::DatabaseUnavailable,
            Self::Setup(_) | Self::NoTables(_) => Code::DatabaseSetup,
        }
    }

    /// As [`DatabaseError::from_driver`], but a refusal by this side, such as for a certificate or a missing password,
    /// is no outage.
    pub(crate) fn from_connect_error(error: &tokio_postgres::Error) -> Self {
        if let Some(rustls::Error::General(reason)) = tls_error(error) {
            return Self::Setup(reason.clone());
        }
        let is_refused_here = error.source().is_some_and(|cause| match cause.downcast_ref::<std::io::Error>() {
            Some(cause) => cause.kind() == std::io::ErrorKind::InvalidData,
            None => error.as_db_error().is_none(),
        });
        if is_refused_here {
            Self::Setup(plain_tls_error(&Self::from_driver(error).to_string()))
        } else {
            Self::from_driver(error)
        }
    }

    pub(crate) fn from_driver(error: &tokio_postgres::Error) -> Self {
        let Some(refusal) = error.as_db_error() else {
            return Self::Unavailable(
                error.source().map_or_else(|| error.to_string(), |reason| format!("{error}: {reason}")),
            );
        };
        let reason = format!("PostgreSQL reports: {}", refusal.message());
        match refusal.code() {
            &SqlState::UNDEFINED_TABLE | &SqlState::INVALID_SCHEMA_NAME => Self::NoTables(reason),
            // Authorization, the database's name and privileges.
            code if ["28", "3D", "42"].iter().any(|class| code.code().starts_with(class)) => Self::Setup(reason),
            _ => Self::Unavailable(reason),
        }
    }
}

/// Returns the cause of a failed TLS handshake.
pub(crate) fn tls_error(error: &tokio_postgres::Error) -> Option<&rustls::Error> {
    error.source()?.downcast_ref::<std::io::Error>()?.get_ref()?.downcast_ref()
}
