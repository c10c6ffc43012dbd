//! Errors from claiming, extending and releasing floating addresses.

use std::io;
use std::net::IpAddr;

use leaseward_state::Code;

use super::frame::Mac;

/// Why a floating address was not claimed, extended or released.
#[derive(Debug, thiserror::Error)]
pub enum AddressError {
    /// The address is in use and was not claimed. A local MAC means that this machine has it without a matching claim.
    #[error("cannot claim {ip}: the address is held by {mac} on {interface}")]
    Conflict {
        /// The floating address.
        ip: IpAddr,
        /// The hardware address of the host that holds it.
        mac: Mac,
        /// Where the holder was seen.
        interface: String,
    },
    /// No interface matches the address. Not retryable.
    #[error("no interface for {ip}: {why}")]
    NoInterface {
        /// The floating address.
        ip: IpAddr,
        /// Why none matches.
        why: String,
    },
    /// The agent lacks `CAP_NET_ADMIN` or `CAP_NET_RAW`.
    #[error("not allowed to {doing}: the agent needs CAP_NET_ADMIN and CAP_NET_RAW")]
    NotAllowed {
        /// The refused operation, as a verb phrase.
        doing: String,
    },
    /// A system call failed.
    #[error("cannot {doing}: {source}")]
    Io {
        /// The failed operation, as a verb phrase.
        doing: String,
        /// The underlying error.
        source: io::Error,
    },
    /// A network fence is required, but `nft` is not installed.
    #[error("cannot set the network fence: nft not found in /usr/sbin, /sbin or /usr/bin; install nftables")]
    NoNft,
    /// `nft` rejected the rules or timed out.
    #[error("nft failed: {why}")]
    Nft {
        /// The first line of the error output of `nft`, or the timeout.
        why: String,
    },
    /// The deadline passed, or the server's addresses were released, before the address was assigned.
    #[error("cannot assign {ip}: the server's deadline passed, or its addresses were released")]
    Late {
        /// The floating address.
        ip: IpAddr,
    },
    /// The text is not a unicast IP address. Not retryable.
    #[error("`{ip}` is not a valid unicast IP address")]
    NotAnAddress {
        /// The text that was given as an address.
        ip: String,
    },
}

impl AddressError {
    /// Returns whether the same request may succeed later.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Conflict { .. } | Self::Io { .. } | Self::Nft { .. } | Self::NoNft | Self::Late { .. } => true,
            Self::NoInterface { .. } | Self::NotAllowed { .. } | Self::NotAnAddress { .. } => false,
        }
    }

    /// Returns the stable code that documentation and scripts refer to.
    #[must_use]
    pub fn code(&self) -> &'static str {
        match self {
            Self::Conflict { .. } => Code::AddressInUse.as_str(),
            Self::NoInterface { .. } => Code::NoInterface.as_str(),
            Self::NotAllowed { .. } => Code::AddressPrivileges.as_str(),
            Self::Io { .. } => Code::AddressChangeFailed.as_str(),
            Self::NoNft => Code::NftMissing.as_str(),
            Self::Nft { .. } => Code::NftFailed.as_str(),
            Self::Late { .. } => Code::AddressDeadline.as_str(),
            Self::NotAnAddress { .. } => Code::BadAddress.as_str(),
        }
    }
}

/// Returns a function that converts an I/O error of the operation `doing`.
pub(super) fn failed<E: Into<io::Error>>(doing: impl Into<String>) -> impl FnOnce(E) -> AddressError {
    let doing = doing.into();
    move |source| {
        let source = source.into();
        // EACCES does not count, because the kernel also returns it for an interface without IPv6.
        if source.raw_os_error() == Some(libc::EPERM) {
            AddressError::NotAllowed { doing }
        } else {
            AddressError::Io { doing, source }
        }
    }
}
