//! The released names of the codes that the API raises itself.

/// A subset of [`leaseward_state::Code`], which new code should use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Code {
    /// LW0101: a name, path, text or number is not allowed.
    Invalid,
    /// LW0103: an unknown key.
    UnknownKey,
    /// LW0104: the body or query cannot be read.
    Unreadable,
    /// LW0106: a path escapes its tree.
    Path,
    /// LW0107: not supported by this version yet.
    Unsupported,
    /// LW0108: the route does not have this method.
    Method,
    /// LW0109: there is no such route.
    Route,
    /// LW0110: the body is too large.
    TooLarge,
    /// LW0111: the body has the wrong content type.
    MediaType,
    /// LW0202: another holder has the lease.
    Held,
    /// LW0207: some of the requested events were compacted.
    Compacted,
    /// LW0344: no machine could ever run the server.
    Nowhere,
    /// LW0345: the cluster would lack the capacity to survive the loss of a machine.
    NoSpare,
    /// LW0346: the machine that has a server's logs is unreachable.
    Unheard,
    /// LW0401: the access token is missing or invalid.
    WhoAsks,
    /// LW0403: the caller lacks permission.
    MayNot,
    /// LW0404: the object does not exist.
    NotFound,
    /// LW0412: the object does not have the expected version.
    Version,
    /// LW0501: there is no leader.
    NoLeader,
    /// LW0502: the outcome is unknown.
    Unknown,
    /// LW0503: the cluster is overloaded.
    Overloaded,
    /// LW0505: this node's state is older than the request allows.
    Stale,
    /// LW0801: a blob is missing.
    BlobMissing,
    /// LW0802: a blob does not match its digest.
    BlobCorrupt,
}

impl Code {
    /// Returns the stable code.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        leaseward_state::Code::from(self).as_str()
    }
}

impl From<Code> for leaseward_state::Code {
    fn from(code: Code) -> Self {
        match code {
            Code::Invalid => Self::Invalid,
            Code::UnknownKey => Self::UnknownKey,
            Code::Unreadable => Self::BadValue,
            Code::Path => Self::PathEscapes,
            Code::Unsupported => Self::Unsupported,
            Code::Method => Self::MethodNotAllowed,
            Code::Route => Self::NoSuchRoute,
            Code::TooLarge => Self::BodyTooLarge,
            Code::MediaType => Self::MediaType,
            Code::Held => Self::LeaseHeld,
            Code::Compacted => Self::Compacted,
            Code::Nowhere => Self::NoEligibleMachine,
            Code::NoSpare => Self::NoSpareCapacity,
            Code::Unheard => Self::AgentUnreachable,
            Code::WhoAsks => Self::Unauthenticated,
            Code::MayNot => Self::PermissionDenied,
            Code::NotFound => Self::NotFound,
            Code::Version => Self::VersionConflict,
            Code::NoLeader => Self::Unavailable,
            Code::Unknown => Self::OutcomeUnknown,
            Code::Overloaded => Self::Overloaded,
            Code::Stale => Self::TooStale,
            Code::BlobMissing => Self::ContentMissing,
            Code::BlobCorrupt => Self::DigestMismatch,
        }
    }
}
