//! The HTTP status, title, retry advice and hint of each error code.

use leaseward_state::Code;

/// The HTTP status, the title, whether a retry may succeed, and the hint.
type Page = (u16, &'static str, bool, &'static str);

/// Returns the page of a code.
pub(super) fn page(code: &str) -> Page {
    match Code::parse(code) {
        Some(Code::Invalid) => (422, "invalid value", false, "correct the value named in the error"),
        Some(Code::TtlOutOfRange) => {
            (422, "time to live out of range", false, "choose a time to live within the range")
        }
        Some(Code::UnknownKey) => {
            (422, "unknown key", false, "correct the key; GET /v1/openapi.json lists all of them")
        }
        Some(Code::BadValue) => (400, "malformed request", false, "check the request against GET /v1/openapi.json"),
        Some(Code::ExceedsRecoveryWait) => {
            (422, "time exceeds the leasing limit", false, "shorten it, or raise the setting on every node")
        }
        Some(Code::LimitReached) => (429, "limit reached", true, "remove unused objects, or use another cluster"),
        Some(Code::PathEscapes) => {
            (422, "path escapes the tree", false, "use a path inside the tree, without `.` and `..`")
        }
        Some(Code::Unsupported) => (422, "not supported yet", false, "remove the unsupported option"),
        Some(Code::MethodNotAllowed) => (405, "method not allowed", false, "use a method listed in the Allow header"),
        Some(Code::NoSuchRoute) => (404, "no such route", false, "GET /v1/openapi.json lists all routes"),
        Some(Code::BodyTooLarge) => (413, "body too large", false, "split the request into smaller ones"),
        Some(Code::MediaType) => (415, "wrong content type", false, "send Content-Type: application/json"),
        Some(Code::ConfigQuota) => {
            (422, "config storage limit reached", false, "keep fewer versions, remove a set, or raise config_bytes_max")
        }
        Some(Code::LeaseHeld) => {
            (409, "lease is held", true, "retry with `wait`, or show the holder: leaseward lease get")
        }
        Some(Code::StaleToken) => {
            (409, "stale token", false, "stop the work: the lease is no longer held under this token")
        }
        Some(Code::SessionEnded) => {
            (410, "session ended", false, "stop the work that relied on it, then open a new session")
        }
        Some(Code::LeaseDelayed) => {
            (409, "lease is delayed", true, "retry later: the last holder may still consider it valid")
        }
        Some(Code::OutdatedView) => (409, "outdated state", true, "read the current state, then retry"),
        Some(Code::Compacted) => (410, "events are compacted", false, "list again, and watch from the list's revision"),
        Some(Code::NoEligibleMachine) => (
            422,
            "no eligible machine",
            false,
            "adjust the spec or the machines, or pass --force (`force=true` in the API)",
        ),
        Some(Code::NoSpareCapacity) => (
            422,
            "no spare failover capacity",
            false,
            "lower `weight`, add a machine, or pass --force (`force=true` in the API)",
        ),
        Some(Code::AgentUnreachable) => (504, "machine unreachable", true, "check the machine: leaseward machine get"),
        Some(Code::ServerActionFailed) => {
            (409, "server action failed", false, "check the server: leaseward server get")
        }
        Some(Code::Unauthenticated) => (
            401,
            "authentication required",
            false,
            "pass your access token with --token-file FILE or LEASEWARD_TOKEN_FILE",
        ),
        Some(Code::PermissionDenied) => {
            (403, "permission denied", false, "use a token with the required role: leaseward token create")
        }
        Some(Code::TlsRequired) => (
            403,
            "TLS required",
            false,
            "use HTTPS: pass the cluster's CA certificate with --ca-file or LEASEWARD_CA_FILE",
        ),
        Some(Code::BadCertificate) => (422, "unusable certificate", false, "correct the certificate or the key"),
        Some(Code::NotFound) => (404, "not found", false, "check the name"),
        Some(Code::AlreadyExists) => (412, "already exists", false, "choose another name, or replace it with If-Match"),
        Some(Code::VersionConflict) => {
            (412, "version is stale", false, "review the changes, then retry with the current version")
        }
        Some(Code::WrongState) => (409, "conflict with current state", false, "resolve the conflict, then retry"),
        Some(Code::Unavailable) => (
            503,
            "no leader",
            true,
            "try again, or see leaseward status; if most voters are lost for good: leaseward node recover",
        ),
        Some(Code::OutcomeUnknown) => {
            (504, "outcome unknown", true, "retry with the same Idempotency-Key, or check the state first")
        }
        Some(Code::Overloaded) => (503, "overloaded", true, "try again after Retry-After"),
        Some(Code::TooStale) => (503, "state too stale", true, "try another node, or raise `max_staleness`"),
        Some(Code::Io | Code::CorruptData) => (500, "storage failed", false, "check the node's log and disk"),
        Some(Code::Quarantined) => (503, "node is quarantined", true, "try another node, and check this node's log"),
        Some(Code::DiskFull) => (507, "disk is full", true, "free space on the node's disk"),
        Some(Code::WouldLoseQuorum) => (409, "quorum would be lost", false, "bring voters back or add one first"),
        Some(Code::TransferFailed) => {
            (409, "leadership transfer failed", true, "check the other nodes: leaseward node ls")
        }
        Some(Code::FeatureLevelTooLow) => {
            (409, "feature level too low", false, "update every node first, then finish the upgrade")
        }
        Some(Code::ForeignCluster) => (503, "wrong cluster", true, "use the addresses of the intended cluster"),
        Some(Code::ContentMissing) => {
            (422, "content is missing", true, "PUT the missing blobs to /v1/blobs/{digest}, then try again")
        }
        Some(Code::DigestMismatch) => {
            (422, "digest mismatch", false, "send content whose blake3 hash equals the digest")
        }
        Some(Code::UnusableEntry) => (422, "invalid tree", false, "correct the path named in the error"),
        Some(Code::BadManifest) => (422, "not a manifest", false, "publish with leaseward config publish"),
        Some(Code::SetTooLarge) => (422, "too large for a set", false, "split the set"),
        Some(Code::BadDelta) => (422, "patch does not apply", false, "PUT the whole blobs to /v1/blobs/{digest}"),
        Some(Code::RolledBack) => (409, "version was rolled back", false, "see why: leaseward explain config/SET"),
        Some(Code::NotLiveEverywhere) => {
            (409, "version not live everywhere", false, "check the members: leaseward config monitor SET")
        }
        _ => (500, "request failed", false, "check the node's log"),
    }
}
