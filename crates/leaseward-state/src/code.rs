//! The stable error codes. Each has a page in `docs/errors`, which `leaseward explain` prints.
//!
//! A code never changes its meaning. Codes travel as text, so a program passes on a newer release's code that it does
//! not know; compare such text with a [`Code`] directly, or match on [`Code::parse`].

use std::fmt;

macro_rules! codes {
    ($($(#[$doc:meta])* $name:ident = $text:literal,)*) => {
        /// A stable error code, written as `LW` and four digits.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        #[non_exhaustive]
        pub enum Code {
            $(#[doc = concat!($text, ":")] $(#[$doc])* $name,)*
        }

        impl Code {
            /// Every code of this release, in ascending order.
            pub const ALL: &[Self] = &[$(Self::$name),*];

            /// Returns the code as text, such as `LW0404`.
            #[must_use]
            pub const fn as_str(self) -> &'static str {
                match self {
                    $(Self::$name => $text,)*
                }
            }
        }
    };
}

codes! {
    /// Cannot read or write a local file.
    LocalFile = "LW0100",
    /// Invalid name or value.
    Invalid = "LW0101",
    /// TTL out of range.
    TtlOutOfRange = "LW0102",
    /// Unknown key.
    UnknownKey = "LW0103",
    /// Invalid setting, flag or field.
    BadValue = "LW0104",
    /// Cluster limit reached.
    LimitReached = "LW0105",
    /// Invalid path in a config set.
    PathEscapes = "LW0106",
    /// Unsupported header or operation.
    Unsupported = "LW0107",
    /// HTTP method not allowed.
    MethodNotAllowed = "LW0108",
    /// API route not found.
    NoSuchRoute = "LW0109",
    /// Request body too large.
    BodyTooLarge = "LW0110",
    /// Content-Type must be application/json.
    MediaType = "LW0111",
    /// Config storage quota exceeded.
    ConfigQuota = "LW0112",
    /// Lease lost.
    LeaseLost = "LW0201",
    /// Lease is already held.
    LeaseHeld = "LW0202",
    /// Stale fencing token.
    StaleToken = "LW0203",
    /// Session expired or not found.
    SessionEnded = "LW0204",
    /// Lease is in its lock delay.
    LeaseDelayed = "LW0205",
    /// Command based on outdated state.
    OutdatedView = "LW0206",
    /// Revision not in the event history.
    Compacted = "LW0207",
    /// Server failed.
    ServerFailed = "LW0301",
    /// Operation superseded.
    Superseded = "LW0302",
    /// Order has a stale fencing token.
    StaleLocalToken = "LW0310",
    /// Previous server instance still present.
    OtherInstanceRuns = "LW0311",
    /// Server not running on this machine.
    ServerNotHere = "LW0312",
    /// Server is stopping.
    ServerStopping = "LW0313",
    /// Server deadline has passed.
    DeadlinePassed = "LW0314",
    /// Cannot launch the server.
    LaunchFailed = "LW0315",
    /// Shim timed out.
    ShimTimeout = "LW0316",
    /// Shim rejected the request.
    ShimRefused = "LW0317",
    /// Invalid server spec in an order.
    UnrunnableSpec = "LW0318",
    /// Another agent is running on this machine.
    MachineInUse = "LW0319",
    /// Supervisor I/O error.
    NodeManagerIo = "LW0320",
    /// Supervisor has stopped.
    NodeManagerStopped = "LW0321",
    /// This machine forbids the namespaces that fencing needs.
    NamespacesForbidden = "LW0322",
    /// Servers could not be handed over before a shutdown.
    HandOverFailed = "LW0323",
    /// Agent has not acted on an order.
    OrderNotTaken = "LW0330",
    /// Fence test could not run.
    FenceTestFailed = "LW0340",
    /// Fence test interrupted.
    Interrupted = "LW0341",
    /// Watchdog unusable or unreliable.
    WatchdogUnusable = "LW0343",
    /// No eligible machine for the server.
    NoEligibleMachine = "LW0344",
    /// Not enough failover capacity.
    NoSpareCapacity = "LW0345",
    /// Cannot fetch logs or files from a machine.
    AgentUnreachable = "LW0346",
    /// A preflight check failed.
    PreflightFailed = "LW0347",
    /// Floating IP address already in use.
    AddressInUse = "LW0350",
    /// No interface for the floating IP address.
    NoInterface = "LW0351",
    /// No permission to manage floating IP addresses.
    AddressPrivileges = "LW0352",
    /// Cannot add or remove a floating IP address.
    AddressChangeFailed = "LW0353",
    /// Nft not found.
    NftMissing = "LW0354",
    /// Nft command failed.
    NftFailed = "LW0355",
    /// Floating IP address not claimed in time.
    AddressDeadline = "LW0356",
    /// Invalid floating IP address.
    BadAddress = "LW0357",
    /// Mount, address or hook failed before start.
    StartStepFailed = "LW0360",
    /// Action on a running server failed.
    ServerActionFailed = "LW0361",
    /// Remote agent did not start over SSH.
    SshHandshake = "LW0370",
    /// SSH tunnel closed or timed out.
    SshStreamClosed = "LW0371",
    /// SSH tunnel protocol error.
    SshProtocol = "LW0372",
    /// Cannot start ssh.
    SshSpawn = "LW0373",
    /// Invalid status from a control script.
    ControlScriptOutput = "LW0374",
    /// No response from a control script.
    ControlScriptTimeout = "LW0375",
    /// Invalid environment variable name for a control script.
    BadVariableName = "LW0376",
    /// Machine has no fencing (level F0).
    UnfencedMachine = "LW0377",
    /// Service was not activated.
    ServiceFailed = "LW0380",
    /// A run of a timer did not succeed.
    TimerRunFailed = "LW0390",
    /// A receiver did not confirm a sample notification.
    NotificationFailed = "LW0395",
    /// Authentication required.
    Unauthenticated = "LW0401",
    /// Permission denied.
    PermissionDenied = "LW0403",
    /// Object not found.
    NotFound = "LW0404",
    /// Object already exists.
    AlreadyExists = "LW0409",
    /// Version conflict.
    VersionConflict = "LW0412",
    /// Operation not allowed in the current state.
    WrongState = "LW0413",
    /// A certificate is not from the expected CA.
    WrongCa = "LW0420",
    /// A certificate has expired.
    CertificateExpired = "LW0421",
    /// The clocks of two machines differ too much.
    ClockSkew = "LW0422",
    /// The join token was already used.
    JoinTokenUsed = "LW0423",
    /// The join token is not valid for this request.
    JoinTokenInvalid = "LW0424",
    /// A certificate is revoked or not enrolled.
    CertificateRevoked = "LW0425",
    /// The cluster refuses plaintext connections.
    TlsRequired = "LW0426",
    /// The other side does not accept TLS.
    TlsUnavailable = "LW0427",
    /// A certificate or key cannot be used.
    BadCertificate = "LW0428",
    /// Cluster unavailable or no leader.
    Unavailable = "LW0501",
    /// Request timed out, outcome unknown.
    OutcomeUnknown = "LW0502",
    /// Node overloaded.
    Overloaded = "LW0503",
    /// Timed out waiting for a condition.
    TimedOut = "LW0504",
    /// Read exceeds max_staleness.
    TooStale = "LW0505",
    /// Cannot use a file, directory or port.
    Io = "LW0600",
    /// Data written by a newer release.
    NewerFormat = "LW0601",
    /// Cluster ID mismatch between nodes.
    WrongCluster = "LW0602",
    /// Node quarantined or removed.
    Quarantined = "LW0603",
    /// Stored data is corrupt.
    CorruptData = "LW0604",
    /// Disk full.
    DiskFull = "LW0605",
    /// Data directory is locked.
    DataDirLocked = "LW0606",
    /// Raft failure or internal error.
    Internal = "LW0607",
    /// Node name already in use.
    NodeNameTaken = "LW0608",
    /// Membership change not possible yet.
    MembershipBusy = "LW0609",
    /// Membership change would lose quorum.
    WouldLoseQuorum = "LW0610",
    /// Leadership transfer failed.
    TransferFailed = "LW0611",
    /// Cluster feature level too low.
    FeatureLevelTooLow = "LW0612",
    /// Previous process of this node still connected.
    NodeInstanceUnclear = "LW0613",
    /// Connected to the wrong cluster or generation.
    ForeignCluster = "LW0614",
    /// Backup truncated or corrupt.
    CorruptBackup = "LW0615",
    /// Backup file exists or restore directory not empty.
    TargetExists = "LW0616",
    /// Replica has diverged.
    Diverged = "LW0617",
    /// A node is too old for a rolling upgrade.
    PeerTooOld = "LW0618",
    /// The cluster handle was shut down.
    ShutDown = "LW0630",
    /// The node stopped after a fatal error.
    NodeFailed = "LW0631",
    /// The node is opening its data directory.
    NodeOpening = "LW0632",
    /// The node's disk is slow or stalled.
    DiskSlow = "LW0633",
    /// The leasing database is unreachable, or did not complete a statement.
    DatabaseUnavailable = "LW0640",
    /// The settings or privileges for the leasing database are wrong.
    DatabaseSetup = "LW0641",
    /// The leasing database may have lost commits.
    DatabaseLostCommits = "LW0642",
    /// The leasing backend differs from that of the data directory or the cluster.
    BackendMismatch = "LW0643",
    /// A TTL or grace period exceeds what a recovery of the leasing database waits for.
    ExceedsRecoveryWait = "LW0644",
    /// Malformed or unexpected message.
    MalformedMessage = "LW0701",
    /// Peer message too large.
    OversizedMessage = "LW0702",
    /// Incompatible protocol version.
    ProtocolVersion = "LW0703",
    /// Config content missing.
    ContentMissing = "LW0801",
    /// Corrupt blob or digest mismatch.
    DigestMismatch = "LW0802",
    /// Not enough disk space for a config version.
    NoSpaceForVersion = "LW0803",
    /// Unsupported file or unusable config set.
    UnusableEntry = "LW0804",
    /// Config target directory conflict.
    ForeignTarget = "LW0805",
    /// Invalid manifest.
    BadManifest = "LW0806",
    /// File changed during publish.
    FileChanged = "LW0807",
    /// Config set or file too large.
    SetTooLarge = "LW0808",
    /// Config set locked by another process.
    SetLocked = "LW0809",
    /// Cannot apply a config delta.
    BadDelta = "LW0810",
    /// Config check failed.
    CheckFailed = "LW0811",
    /// Config reload failed.
    ReloadFailed = "LW0812",
    /// Extended attributes (xattrs) not supported.
    NoXattrSupport = "LW0813",
    /// Cannot watch an encrypted or templated config set.
    SetNotWatchable = "LW0814",
    /// Cannot parse a watched config file.
    UnreadableConfig = "LW0815",
    /// Config version was rolled back.
    RolledBack = "LW0816",
    /// Config version not applied on all members.
    NotLiveEverywhere = "LW0817",
}

impl Code {
    /// Returns the code that `text` names, or `None` if this release does not know it.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|code| code.as_str() == text)
    }
}

/// Returns whether a node that rejected a request with this code may accept the same request later.
#[must_use]
pub fn is_temporary_rejection(code: &str) -> bool {
    matches!(Code::parse(code), Some(Code::Overloaded | Code::DiskFull))
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl From<Code> for String {
    fn from(code: Code) -> Self {
        code.as_str().to_owned()
    }
}

impl PartialEq<Code> for &str {
    fn eq(&self, code: &Code) -> bool {
        *self == code.as_str()
    }
}

impl PartialEq<Code> for String {
    fn eq(&self, code: &Code) -> bool {
        self == code.as_str()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_are_distinct_and_parse() {
        assert!(Code::ALL.is_sorted_by(|a, b| a.as_str() < b.as_str()));
        assert!(Code::ALL.iter().all(|code| Code::parse(code.as_str()) == Some(*code)));
        assert_eq!(Code::parse(&format!("LW{}", 9999)), None);
    }
}
