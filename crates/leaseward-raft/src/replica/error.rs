//! Why a node cannot start.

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
    /// The operating system refused.
    #[error("{what}: {error}")]
    Io {
        /// What was tried.
        what: String,
        /// What it said.
        error: std::io::Error,
    },
    /// The cluster does not let it in.
    #[error("{code}: {why}")]
    Refused {
        /// The stable code.
        code: String,
        /// The reason.
        why: String,
    },
    /// openraft does not start.
    #[error("cannot start the consensus core: {0}")]
    Core(String),
}

impl StartError {
    /// Returns the stable code.
    #[must_use]
    pub fn code(&self) -> &str {
        match self {
            Self::Identity(error) => error.code(),
            Self::Log(WalError::Newer(_)) => "LW0601",
            Self::Log(WalError::Foreign { .. }) => "LW0603",
            Self::Log(WalError::Io(error)) | Self::Io { error, .. }
                if error.kind() == std::io::ErrorKind::StorageFull =>
            {
                "LW0605"
            }
            Self::Log(WalError::Rotten { .. } | WalError::Hole(_)) => "LW0604",
            Self::Log(WalError::Io(_)) | Self::Io { .. } => "LW0600",
            Self::Refused { code, .. } => code,
            Self::Core(_) => "LW0607",
        }
    }
}
