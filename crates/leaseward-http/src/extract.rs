//! Request extractors: body, query parameters, read consistency, preconditions and idempotency keys.
//!
//! Invariant: an unknown parameter or value is rejected, never ignored.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use axum::body::Bytes;
use axum::extract::rejection::{BytesRejection, QueryRejection};
use axum::extract::{FromRequest, FromRequestParts, Query, Request};
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode, Uri, header};
use leaseward_state::access::Credential;
use leaseward_state::command::Condition;
use leaseward_state::config::Digest;
use leaseward_state::{Code, FencingToken, LeaseName, RequestKey, Revision, State as ClusterState};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use crate::access::caller::Caller;
use crate::access::source::Source;
use crate::limits::{JSON_BYTES_PER_VALUE, JSON_VALUES_BASE, KEY_BYTES_MAX, WAIT_MAX};
use crate::model::Duration;
use crate::response::Fault;
use crate::{problem, suggest};

const FENCE: &str = "leaseward-fence";
const IDEMPOTENCY: &str = "idempotency-key";

/// The hash of the request body, set once the body has been read.
#[derive(Debug, Clone, Default)]
struct BodyHash(Arc<OnceLock<blake3::Hash>>);

/// A JSON body.
pub(crate) struct Body<T>(pub(crate) T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequest<S> for Body<T> {
    type Rejection = Fault;

    async fn from_request(request: Request, _: &S) -> Result<Self, Fault> {
        decode(&json_bytes(request).await?).map(Self)
    }
}

/// Reads a body that is declared as JSON, and records its hash.
async fn json_bytes(request: Request) -> Result<Bytes, Fault> {
    let content_type = request.headers().get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let kind = content_type.map(|value| value.split(';').next().unwrap_or_default().trim().to_ascii_lowercase());
    // Requiring the content type forces a CORS preflight, which keeps other sites' pages from posting here.
    if kind.as_deref() != Some("application/json") {
        let content_type = content_type.unwrap_or("an unspecified type");
        let detail = format!("the body must be application/json, not {content_type}");
        return Err(problem::of(Code::MediaType, detail).into());
    }
    let body_hash = request.extensions().get::<BodyHash>().cloned();
    let bytes = bytes(Bytes::from_request(request, &()).await)?;
    if let Some(BodyHash(body_hash)) = body_hash {
        body_hash.set(blake3::hash(&bytes)).ok();
    }
    Ok(bytes)
}

/// A JSON body that may be left out.
pub(crate) struct OptionalBody<T>(pub(crate) T);

impl<T: DeserializeOwned + Default, S: Send + Sync> FromRequest<S> for OptionalBody<T> {
    type Rejection = Fault;

    async fn from_request(request: Request, state: &S) -> Result<Self, Fault> {
        let length = request.headers().get(header::CONTENT_LENGTH).map(|value| value.as_bytes() == b"0");
        let chunked = request.headers().contains_key(header::TRANSFER_ENCODING);
        if length.unwrap_or(!chunked) {
            return Ok(Self(T::default()));
        }
        Body::from_request(request, state).await.map(|Body(body)| Self(body))
    }
}

pub(crate) fn bytes(read: Result<Bytes, BytesRejection>) -> Result<Bytes, Fault> {
    read.map_err(|error| {
        let code = if error.status() == StatusCode::PAYLOAD_TOO_LARGE { Code::BodyTooLarge } else { Code::BadValue };
        problem::of(code, error.body_text()).into()
    })
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Fault> {
    let max = JSON_VALUES_BASE + bytes.len() / JSON_BYTES_PER_VALUE;
    if bytes.len() > max && count_values(bytes) > max {
        let detail = format!("a body of {} bytes may have at most {max} values: send fewer at a time", bytes.len());
        return Err(problem::of(Code::BodyTooLarge, detail).into());
    }
    serde_json::from_slice(bytes).map_err(bad_body)
}

/// Returns about how many values a JSON text has, without parsing it.
fn count_values(json: &[u8]) -> usize {
    let (mut count, mut is_in_string, mut bytes) = (0, false, json.iter());
    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => is_in_string = !is_in_string,
            b'\\' => _ = bytes.next(),
            b',' | b'[' | b'{' if !is_in_string => count += 1,
            _ => {}
        }
    }
    count
}

fn bad_body(error: serde_json::Error) -> Fault {
    let code = if error.is_data() { Code::Invalid } else { Code::BadValue };
    suggest::problem(&error.to_string(), code).into()
}

/// The query, without the parameters that every read accepts.
pub(crate) struct Params<T>(pub(crate) T);

/// Returns the value of a query parameter.
///
/// # Errors
/// [`Code::Invalid`] if it has no value or more than one, because the intent must not be guessed.
fn query_value<'a>(query: &'a str, name: &str) -> Result<Option<&'a str>, Fault> {
    let mut values = query.split('&').filter_map(|pair| match pair.split_once('=') {
        Some((parameter, value)) => (parameter == name).then_some(Some(value)),
        None => (pair == name).then_some(None),
    });
    match (values.next(), values.next()) {
        (None, _) => Ok(None),
        (Some(Some(value)), None) => Ok(Some(value)),
        (Some(None), None) => Err(invalid(format!("query parameter `{name}` has no value; write `{name}=VALUE`"))),
        (Some(_), Some(_)) => Err(invalid(format!("`{name}` is given more than once"))),
    }
}

/// The query parameters that [`Freshness`] reads.
const COMMON: [&str; 2] = ["consistency", "max_staleness"];

impl<T: DeserializeOwned, S: Send + Sync> FromRequestParts<S> for Params<T> {
    type Rejection = Fault;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Fault> {
        let Query(params) = Query::try_from_uri(&own_query(parts)?).map_err(bad_query)?;
        Ok(Self(params))
    }
}

/// Returns a URI with only the route's own parameters.
fn own_query(parts: &Parts) -> Result<Uri, Fault> {
    let can_be_tried = !parts.method.is_safe() && accepts_dry_run(parts.uri.path());
    let is_common = |parameter: &str| COMMON.contains(&parameter) || (parameter == DRY_RUN && can_be_tried);
    let query = parts.uri.query().unwrap_or_default();
    for name in COMMON.into_iter().chain([DRY_RUN]) {
        query_value(query, name)?;
    }
    let own: Vec<&str> =
        query.split('&').filter(|pair| !is_common(pair.split('=').next().unwrap_or_default())).collect();
    format!("/?{}", own.join("&")).parse().map_err(|_| problem::of(Code::BadValue, "malformed query string").into())
}

fn bad_query(error: QueryRejection) -> Fault {
    let text = error.body_text();
    let message = text.rsplit_once("query string: ").map_or(text.as_str(), |(_, message)| message);
    // A wrong value is named as `key: what is wrong`.
    let inner = message.split_once(": ").map_or(message, |(_, inner)| inner);
    let message = if inner.starts_with("unknown ") { inner } else { message };
    suggest::problem(message, Code::Invalid).into()
}

/// The parameter that requests the predicted effect of a write.
const DRY_RUN: &str = "dry_run";

/// Writes whose whole effect is one command, which [`Api::commit`](crate::api::Api::commit) can try on a copy of the
/// state. Other routes refuse `dry_run` as an unknown parameter.
const DRY_RUN_PREFIXES: [&str; 5] = ["/v1/servers/", "/v1/services/", "/v1/machines/", "/v1/policy", "/v1/maintenance"];

/// Returns whether a write to this path supports `dry_run` in every release that has the route.
#[must_use]
pub fn can_be_tried(path: &str) -> bool {
    let publishes = path.starts_with("/v1/configs/") && path.ends_with("/publish");
    publishes || DRY_RUN_PREFIXES.iter().any(|prefix| path.starts_with(prefix))
}

/// Returns whether this node supports `dry_run` for a write to this path.
pub(crate) fn accepts_dry_run(path: &str) -> bool {
    let parts: Vec<_> = path.split('/').collect();
    can_be_tried(path)
        || matches!(
            parts[..],
            ["", "v1", "configs", _, "rollback" | "rollout"]
                | ["", "v1", "timers", _]
                | ["", "v1", "timers", _, "run" | "stop"]
        )
}

/// The query of a route that accepts only the common parameters.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct NoParams {}

/// The consistency level of a read.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Consistency {
    /// Reflects every write that was acknowledged before the request arrived.
    #[default]
    Linearizable,
    /// Reflects the leader's state. This release treats it as `linearizable`.
    Leader,
    /// Reflects the responding node's local state.
    Stale,
}

/// When the state in a response was last known to be current.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AsOf {
    /// When the request arrived, or later.
    Request,
    /// At this time; `None` if this node's state has not been current since it started.
    Moment(Option<Instant>),
}

/// Carries [`AsOf`] from the handler to the response headers.
#[derive(Debug, Clone, Default)]
pub(crate) struct AsOfSlot(Arc<Mutex<Option<AsOf>>>);

impl AsOfSlot {
    /// Returns the value that was recorded last.
    pub(crate) fn last(&self) -> Option<AsOf> {
        *self.0.lock().expect("the lock is not poisoned")
    }
}

/// The `consistency` and `max_staleness` parameters. `max_staleness` alone requests a bounded stale read.
#[derive(Debug, Clone)]
pub(crate) struct Freshness {
    consistency: Option<Consistency>,
    max_staleness: Option<Duration>,
    as_of_slot: AsOfSlot,
}

impl Freshness {
    pub(crate) fn consistency(&self) -> Consistency {
        match (self.consistency, self.max_staleness) {
            (Some(stated), _) => stated,
            (None, Some(_)) => Consistency::Stale,
            (None, None) => Consistency::default(),
        }
    }

    /// Sets the consistency, unless the caller chose one.
    pub(crate) fn or(mut self, default: Consistency) -> Self {
        self.consistency = self.consistency.or(Some(default));
        self
    }

    /// Selects a local read, for data that only the responding node has.
    pub(crate) fn local(mut self) -> Self {
        self.consistency = Some(Consistency::Stale);
        self
    }

    /// Refuses a state that is older than `max_staleness`.
    pub(crate) fn check_staleness(&self, as_of: Option<Instant>) -> Result<(), Fault> {
        let Some(max_age) = self.max_staleness.filter(|_| self.consistency() == Consistency::Stale) else {
            return Ok(());
        };
        let age_text = match as_of.map(|as_of| as_of.elapsed()) {
            Some(age) if age <= std::time::Duration::from(max_age) => return Ok(()),
            Some(age) => format!("this node's state was last known to be current {} ago", Duration::from(age)),
            None => "this node has had no contact with a leader yet".to_owned(),
        };
        Err(problem::of(Code::TooStale, format!("{age_text}; `max_staleness` is {max_age}")).into())
    }

    pub(crate) fn record(&self, as_of: AsOf) {
        *self.as_of_slot.0.lock().expect("the lock is not poisoned") = Some(as_of);
    }

    /// Returns when the state that was read was last known to be current.
    pub(crate) fn as_of(&self) -> Option<Instant> {
        match self.as_of_slot.last() {
            Some(AsOf::Request) => Some(Instant::now()),
            Some(AsOf::Moment(as_of)) => as_of,
            None => None,
        }
    }
}

impl<S: Send + Sync> FromRequestParts<S> for Freshness {
    type Rejection = Fault;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Fault> {
        let query = parts.uri.query().unwrap_or_default();
        let consistency = match query_value(query, "consistency")? {
            None => None,
            Some("linearizable") => Some(Consistency::Linearizable),
            Some("leader") => Some(Consistency::Leader),
            Some("stale") => Some(Consistency::Stale),
            Some(other) => {
                return Err(suggest::unknown_word("consistency", other, &["linearizable", "leader", "stale"]).into());
            }
        };
        let max_staleness = query_value(query, "max_staleness")?.map(str::parse::<Duration>).transpose();
        let max_staleness = max_staleness.map_err(|error| invalid(format!("`max_staleness`: {error}")))?;
        let as_of_slot = parts.extensions.get::<AsOfSlot>().cloned().unwrap_or_default();
        Ok(Self { consistency, max_staleness, as_of_slot })
    }
}

/// Records that a request has changed the cluster, so that a later error of it does not claim otherwise.
#[derive(Debug, Clone, Default)]
pub(crate) struct ChangeSlot(Arc<AtomicBool>);

impl ChangeSlot {
    pub(crate) fn record(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    pub(crate) fn has_changed(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// The preconditions, idempotency key and caller of a write.
#[derive(Debug, Clone)]
pub(crate) struct Write {
    /// The lease and token that fence the write.
    pub(crate) fence: Option<Condition>,
    /// The version that the object must have; 0: it must not exist.
    if_version: Option<u64>,
    /// A hash of the idempotency key, which [`Write::key`] combines with the query, the body and the caller.
    client: Option<u128>,
    query: String,
    body_hash: BodyHash,
    /// Whether the request asks only for a prediction.
    pub(crate) dry_run: bool,
    /// The caller, if access control applies.
    pub(crate) caller: Option<Caller>,
    pub(crate) source: Source,
    pub(crate) change_slot: ChangeSlot,
}

impl<S: Send + Sync> FromRequestParts<S> for Write {
    type Rejection = Fault;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Fault> {
        let headers = &parts.headers;
        let fence = text(headers, FENCE)?.map(|text| {
            fence(text).ok_or_else(|| invalid("Leaseward-Fence must be `<lease>;<token>`, such as server/pay-1;17"))
        });
        let client = text(headers, IDEMPOTENCY)?.map(|key| {
            if key.is_empty() || key.len() > KEY_BYTES_MAX {
                return Err(invalid(format!("Idempotency-Key must be 1 to {KEY_BYTES_MAX} bytes long")));
            }
            Ok(client(&[key, parts.method.as_str(), parts.uri.path()]))
        });

        let query = parts.uri.query().unwrap_or_default();
        let dry_run = match query_value(query, DRY_RUN)? {
            None | Some("false") => false,
            Some("true") => true,
            Some(other) => return Err(suggest::unknown_word(DRY_RUN, other, &["true", "false"]).into()),
        };

        let if_version = if_version(headers)?;
        let caller = parts.extensions.get::<Caller>().cloned();
        let body_hash = BodyHash::default();
        parts.extensions.insert(body_hash.clone());
        let client = client.transpose()?;
        let query = query.to_owned();
        Ok(Self {
            fence: fence.transpose()?,
            if_version,
            client,
            query,
            body_hash,
            dry_run,
            caller,
            source: Source::from_extensions(&parts.extensions),
            change_slot: parts.extensions.get::<ChangeSlot>().cloned().unwrap_or_default(),
        })
    }
}

impl Write {
    /// Returns the version that the object must have.
    pub(crate) fn version(&self) -> Option<u64> {
        self.if_version
    }

    /// Returns the version that a new one must follow, from the body or the headers.
    pub(crate) fn parent(&self, body_parent: Option<u64>) -> Result<Option<u64>, Fault> {
        match (body_parent, self.if_version) {
            (Some(body_parent), Some(tag)) if body_parent != tag => Err(problem::of(
                Code::Invalid,
                format!("`parent` is {body_parent}, but the precondition header requires version {tag}"),
            )
            .into()),
            (body_parent, tag) => Ok(body_parent.or(tag)),
        }
    }

    /// Refuses a version precondition that cannot be checked, so that the caller does not assume that it was.
    pub(crate) fn without_version(&self) -> Result<(), Fault> {
        match self.if_version {
            None => Ok(()),
            Some(_) => {
                Err(problem::of(Code::Unsupported, "this route does not support If-Match or If-None-Match").into())
            }
        }
    }

    /// Refuses all preconditions, on a route that cannot check them.
    pub(crate) fn without_condition(&self) -> Result<(), Fault> {
        self.without_version()?;
        match self.fence {
            None => Ok(()),
            Some(_) => Err(problem::of(Code::Unsupported, "this route does not support Leaseward-Fence").into()),
        }
    }

    /// Returns the idempotency key for one command of this request. Requests that share an
    /// `Idempotency-Key`, but differ in their content or their caller, do not get each other's replies.
    pub(crate) fn key(&self, step: u64) -> Option<RequestKey> {
        let client_id = self.client?;
        let body_hash = self.body_hash.0.get().map(blake3::Hash::to_hex);
        let caller = self.caller.as_ref().map(Caller::name);
        let client_id = if self.query.is_empty() { client_id } else { client(&[&client_id.to_string(), &self.query]) };
        let client =
            client(&[&client_id.to_string(), body_hash.as_deref().unwrap_or_default(), caller.unwrap_or_default()]);
        Some(RequestKey { client, sequence: step })
    }

    pub(crate) fn credential(&self) -> Option<Credential> {
        self.source.credential(self.caller.as_ref())
    }

    /// Returns whether the caller chose the key.
    pub(crate) fn is_named(&self) -> bool {
        self.client.is_some()
    }
}

fn invalid(reason: impl Into<String>) -> Fault {
    problem::of(Code::Invalid, reason).into()
}

fn text<'a>(headers: &'a HeaderMap, name: &str) -> Result<Option<&'a str>, Fault> {
    let value = headers.get(name).map(|value| value.to_str().map(str::trim));
    value.transpose().map_err(|_| invalid(format!("the header {name} is not plain text")))
}

fn fence(text: &str) -> Option<Condition> {
    let (lease, token) = text.rsplit_once(';')?;
    let lease = LeaseName::new(lease.trim()).ok()?;
    Some(Condition::Fence { lease, token: FencingToken(token.trim().parse().ok()?) })
}

fn client(parts: &[&str]) -> u128 {
    let hash = blake3::hash(parts.join("\0").as_bytes());
    let mut first = [0; 16];
    first.copy_from_slice(&hash.as_bytes()[..16]);
    u128::from_be_bytes(first)
}

fn if_version(headers: &HeaderMap) -> Result<Option<u64>, Fault> {
    let same = text(headers, "if-match")?;
    let none = text(headers, "if-none-match")?;
    match (same, none) {
        (None, None) => Ok(None),
        (None, Some("*")) => Ok(Some(0)),
        (None, Some(_)) => Err(invalid("If-None-Match only accepts `*` (the object must not exist)")),
        (Some(tag), None) => {
            version(tag).map(Some).ok_or_else(|| invalid("If-Match must be the object's ETag, such as \"v42\""))
        }
        (Some(_), Some(_)) => Err(invalid("If-Match and If-None-Match cannot be combined")),
    }
}

fn version(tag: &str) -> Option<u64> {
    let tag = tag.trim_prefix("W/").trim_matches('"');
    leaseward_state::value::version(tag).ok().filter(|version| *version > 0)
}

/// Returns how long a long poll may wait.
pub(crate) fn wait(requested: Duration) -> Result<std::time::Duration, Fault> {
    let requested = std::time::Duration::from(requested);
    if requested > WAIT_MAX {
        return Err(invalid(format!("`wait` must be at most {}", Duration::from(WAIT_MAX))));
    }
    Ok(requested)
}

/// Parses a name, or returns the fault for an invalid one.
pub(crate) fn name<T: std::str::FromStr<Err = leaseward_state::BadName>>(text: &str) -> Result<T, Fault> {
    text.parse().map_err(|error: leaseward_state::BadName| invalid(error.to_string()))
}

/// Checks that this node has applied its own commit. A node that is stopping may never do so, and must not then report
/// that the object is missing or has another holder.
///
/// # Errors
/// [`Code::OutcomeUnknown`], with the revision.
pub(crate) fn check_applied(state: &ClusterState, committed: Revision, subject: &str) -> Result<(), Fault> {
    if state.revision() >= committed {
        return Ok(());
    }
    let detail = format!("{subject} was committed at revision {committed}, but this node has not applied it yet");
    Err(problem::of(Code::OutcomeUnknown, detail).into())
}

/// Returns the fault for an object that does not exist.
pub(crate) fn not_found(kind: &str, name: impl std::fmt::Display) -> Fault {
    problem::of(Code::NotFound, format!("{kind}/{name} does not exist")).into()
}

/// Parses a digest.
pub(crate) fn digest(text: &str) -> Result<Digest, Fault> {
    Digest::parse(text)
        .ok_or_else(|| problem::of(Code::Invalid, "a digest must be a blake3 hash of 64 hexadecimal digits").into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_counted_outside_strings() {
        assert_eq!(count_values(br#"{"a,[":[1,2,{"b\",":"\\"},3]}"#), 6);
    }

    #[test]
    fn fences_tags_and_keys_are_read() {
        let expected = LeaseName::new("server/pay-1").unwrap();
        assert_eq!(fence("server/pay-1;17"), Some(Condition::Fence { lease: expected, token: FencingToken(17) }));
        assert_eq!(fence("server/pay-1"), None);
        assert_eq!(fence("../x;17"), None);
        assert_eq!((version("\"v42\""), version("42"), version("W/\"v42\"")), (Some(42), Some(42), Some(42)));
        assert_eq!((version("\"v0\""), version("*"), version("")), (None, None, None));
        assert_ne!(client(&["k", "PUT", "/a"]), client(&["k", "PUT", "/b"]));
    }
}
