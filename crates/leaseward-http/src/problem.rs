//! Maps error codes to an HTTP status, a title and a hint, and converts refusals to problems.
//!
//! Invariants: a code never changes its meaning. Codes from the state machine (`leaseward_state::Refusal`), the content
//! store and members keep their meaning here. Every code has a one-line hint.

use leaseward_state::propose::NotCommitted;
use leaseward_state::{Refusal, ServerName, SetName, State};

use crate::model::Problem;

/// The error codes that the API itself raises. Lower layers supply the others.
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
        match self {
            Self::Invalid => "LW0101",
            Self::UnknownKey => "LW0103",
            Self::Unreadable => "LW0104",
            Self::Path => "LW0106",
            Self::Unsupported => "LW0107",
            Self::Method => "LW0108",
            Self::Route => "LW0109",
            Self::TooLarge => "LW0110",
            Self::MediaType => "LW0111",
            Self::Held => "LW0202",
            Self::Compacted => "LW0207",
            Self::Nowhere => "LW0344",
            Self::NoSpare => "LW0345",
            Self::Unheard => "LW0346",
            Self::WhoAsks => "LW0401",
            Self::MayNot => "LW0403",
            Self::NotFound => "LW0404",
            Self::Version => "LW0412",
            Self::NoLeader => "LW0501",
            Self::Unknown => "LW0502",
            Self::Overloaded => "LW0503",
            Self::Stale => "LW0505",
            Self::BlobMissing => "LW0801",
            Self::BlobCorrupt => "LW0802",
        }
    }
}

/// Status, title, whether to try again, what to do.
type Page = (u16, &'static str, bool, &'static str);

/// Returns the page of a code.
fn page(code: &str) -> Page {
    match code {
        "LW0101" => (422, "invalid value", false, "correct the value named in the error"),
        "LW0102" => (422, "time to live out of range", false, "choose a time to live within the range"),
        "LW0103" => (422, "unknown key", false, "correct the key; GET /v1/openapi.json lists all of them"),
        "LW0104" => (400, "malformed request", false, "check the request against GET /v1/openapi.json"),
        "LW0105" => (429, "limit reached", true, "remove unused objects, or use another cluster"),
        "LW0106" => (422, "path escapes the tree", false, "use a path inside the tree, without `.` and `..`"),
        "LW0107" => (422, "not supported yet", false, "remove the unsupported option"),
        "LW0108" => (405, "method not allowed", false, "use a method listed in the Allow header"),
        "LW0109" => (404, "no such route", false, "GET /v1/openapi.json lists all routes"),
        "LW0110" => (413, "body too large", false, "split the request into smaller ones"),
        "LW0111" => (415, "wrong content type", false, "send Content-Type: application/json"),
        "LW0112" => {
            (422, "config storage limit reached", false, "keep fewer versions, remove a set, or raise config_bytes_max")
        }
        "LW0202" => (409, "lease is held", true, "retry with `wait`, or show the holder: leaseward lease get"),
        "LW0203" => (409, "stale token", false, "stop the work: the lease is no longer held under this token"),
        "LW0204" => (410, "session ended", false, "stop the work that relied on it, then open a new session"),
        "LW0205" => (409, "lease is delayed", true, "retry later: the last holder may still consider it valid"),
        "LW0206" => (409, "outdated state", true, "read the current state, then retry"),
        "LW0207" => (410, "events are compacted", false, "list again, and watch from the list's revision"),
        "LW0344" => (422, "no eligible machine", false, "adjust the spec or the machines, or set force=true"),
        "LW0345" => (422, "no spare failover capacity", false, "lower `weight`, add a machine, or set force=true"),
        "LW0346" => (504, "machine unreachable", true, "check the machine: leaseward machine get"),
        "LW0401" => (
            401,
            "authentication required",
            false,
            "pass your access token with --token-file FILE or LEASEWARD_TOKEN_FILE",
        ),
        "LW0403" => (403, "permission denied", false, "use a token with the required role: leaseward token create"),
        "LW0404" => (404, "not found", false, "check the name"),
        "LW0409" => (412, "already exists", false, "choose another name, or replace it with If-Match"),
        "LW0412" => (412, "version is stale", false, "review the changes, then retry with the current version"),
        "LW0413" => (409, "conflict with current state", false, "resolve the conflict, then retry"),
        "LW0501" => (
            503,
            "no leader",
            true,
            "try again, or see leaseward status; if most voters are lost for good: leaseward node recover",
        ),
        "LW0502" => (504, "outcome unknown", true, "retry with the same Idempotency-Key, or check the state first"),
        "LW0503" => (503, "overloaded", true, "try again after Retry-After"),
        "LW0505" => (503, "state too stale", true, "try another node, or raise `max_staleness`"),
        "LW0600" | "LW0604" => (500, "storage failed", false, "check the node's log and disk"),
        "LW0603" => (503, "node is quarantined", true, "try another node, and check this node's log"),
        "LW0605" => (507, "disk is full", true, "free space on the node's disk"),
        "LW0610" => (409, "quorum would be lost", false, "bring voters back or add one first"),
        "LW0611" => (409, "leadership changed", true, "check which node is the leader, then retry"),
        "LW0612" => (409, "feature level too low", false, "update every node first, then finish the upgrade"),
        "LW0614" => (503, "wrong cluster", true, "use the addresses of the intended cluster"),
        "LW0801" => (422, "content is missing", true, "PUT the missing blobs to /v1/blobs/{digest}, then try again"),
        "LW0802" => (422, "digest mismatch", false, "send content whose blake3 hash equals the digest"),
        "LW0804" => (422, "invalid tree", false, "correct the path named in the error"),
        "LW0806" => (422, "not a manifest", false, "publish with leaseward config publish"),
        "LW0808" => (422, "too large for a set", false, "split the set"),
        "LW0810" => (422, "patch does not apply", false, "PUT the whole blobs to /v1/blobs/{digest}"),
        "LW0816" => (409, "version was rolled back", false, "see why: leaseward explain config/SET"),
        "LW0817" => (409, "version not live everywhere", false, "check the members: leaseward config monitor SET"),
        _ => (500, "request failed", false, "check the node's log"),
    }
}

/// Returns the problem for one of the API's own codes.
#[must_use]
pub fn of(code: Code, detail: impl Into<String>) -> Problem {
    with_code(code.as_str(), detail)
}

/// Returns the problem for a code from a lower layer.
#[must_use]
pub fn with_code(code: &str, detail: impl Into<String>) -> Problem {
    let (status, title, retryable, hint) = page(code);
    Problem {
        page: format!("https://leaseward.dev/errors/{code}"),
        title: title.to_owned(),
        status,
        detail: detail.into(),
        instance: String::new(),
        code: code.to_owned(),
        retryable,
        retry_after_ms: matches!(status, 429 | 503 | 507).then_some(1_000),
        leader: None,
        current_version: None,
        current_token: None,
        holder: None,
        waited: None,
        part: None,
        hint: hint.to_owned(),
    }
}

/// Returns the problem for a refusal, with details from `state`.
#[must_use]
pub fn of_refusal(refusal: &Refusal, state: &State) -> Problem {
    let mut problem = with_code(refusal.code(), refusal.to_string());
    match refusal {
        Refusal::Part { part, refusal } => {
            problem = of_refusal(refusal, state);
            problem.part = Some(*part);
        }
        Refusal::Version { kind, name, current, expected } => {
            problem.current_version = Some(*current);
            if kind == "config" && *expected < *current {
                problem.hint = format!(
                    "see what changed: leaseward config diff {name} {expected} {current}; then retry based on \
                     v{current}"
                );
            }
            if let Some(newest) =
                (kind == "config").then(|| state.set(&SetName::new(name.as_str()).ok()?)?.newest()).flatten()
            {
                problem.detail =
                    format!("{refusal}: {} published v{} (\"{}\")", newest.author, newest.number, newest.message);
            }
        }
        Refusal::Exists { kind, name } if kind == "server" => {
            let server = ServerName::new(name.as_str()).ok();
            problem.current_version = server.and_then(|name| state.server(&name)).map(|server| server.version);
        }
        Refusal::StaleToken { current, .. } => problem.current_token = current.map(Into::into),
        Refusal::Held { holder, token, .. } => {
            problem.holder = Some(holder.clone());
            problem.current_token = Some((*token).into());
        }
        _ => {}
    }
    problem
}

/// Returns the problem for a proposal that is not known to be committed.
#[must_use]
pub fn of_not_committed(error: &NotCommitted) -> Problem {
    match error {
        NotCommitted::NoLeader => of(Code::NoLeader, error.to_string()),
        NotCommitted::Unknown => of(Code::Unknown, error.to_string()),
        // The proposer names the code where it has one.
        NotCommitted::Overloaded(why) => match why.split_once(": ") {
            Some(("LW0105", why)) => of(Code::TooLarge, why),
            Some((code, why)) if code.starts_with("LW") => with_code(code, why),
            _ => of(Code::Overloaded, why.as_str()),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_problem_reads_as_rfc_9457_has_it() {
        let problem = of(Code::NoLeader, "the cluster has no leader that answers");
        expect_test::expect![[r#"
            {
              "type": "https://leaseward.dev/errors/LW0501",
              "title": "no leader",
              "status": 503,
              "detail": "the cluster has no leader that answers",
              "code": "LW0501",
              "retryable": true,
              "retry_after_ms": 1000,
              "do": "try again, or see leaseward status; if most voters are lost for good: leaseward node recover"
            }"#]]
        .assert_eq(&serde_json::to_string_pretty(&problem).unwrap());
    }

    #[test]
    fn every_refusal_of_the_proposer_has_its_status() {
        let overloaded = |why: &str| of_not_committed(&NotCommitted::Overloaded(why.into()));
        assert_eq!(overloaded("the queue is full").status, 503);
        assert_eq!(overloaded("LW0605: the leader's disk is nearly full").code, "LW0605");
        assert_eq!(overloaded("LW0105: a command has at most 1 bytes").status, 413);
        assert_eq!(of_not_committed(&NotCommitted::Unknown).status, 504);
    }
}
