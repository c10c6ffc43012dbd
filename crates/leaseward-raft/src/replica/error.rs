//! Why a node cannot start.

use leaseward_state::Code;

use crate::storage::identity::IdentityError;
use crate::storage::wal::WalError;

/// Why a node cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The data directory cannot be used.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The log cannot be used.
    #[error(transparent)]
    Log(#[from] WalError),
    /// An I/O operation failed.
    #[error("{what}: {error}")]
    Io {
        /// The operation that failed.
        what: String,
        /// The I/O error.
        error: std::io::Error,
    },
    /// The cluster refused this node.
    #[error("{code}: {why}")]
    Refused {
        /// The stable code.
        code: String,
        /// Why the start was refused, for people to read.
        why: String,
    },
    /// The consensus core failed to start.
    #[error("cannot start the consensus core: {0}")]
    Core(String),
}

impl From<leaseward_postgres::DatabaseError> for StartError {
    fn from(error: leaseward_postgres::DatabaseError) -> Self {
        Self::Refused { code: error.code().into(), why: error.to_string() }
    }
}

impl StartError {
    /// Returns the stable code.
    #[must_use]
    pub fn code(&self) -> &str {
        match self {
            Self::Identity(error) => error.code(),
            Self::Log(WalError::Newer(_)) => Code::NewerFormat.as_str(),
            Self::Log(WalError::Foreign { .. }) => Code::Quarantined.as_str(),
            Self::Log(WalError::Io(error)) | Self::Io { error, .. }
                if error.kind() == std::io::ErrorKind::StorageFull =>
            {
                Code::DiskFull.as_str()
            }
            Self::Log(WalError::Rotten { .. } | WalError::Hole(_)) => Code::CorruptData.as_str(),
            Self::Log(WalError::Io(_)) | Self::Io { .. } => Code::Io.as_str(),
            Self::Refused { code, .. } => code,
            Self::Core(_) => Code::Internal.as_str(),
        }
    }
}
