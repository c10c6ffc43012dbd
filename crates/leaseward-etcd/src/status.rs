//! The errors of the API. Clients match etcd's codes and texts exactly, so those carry no Leaseward code.

use std::borrow::Cow;
use std::fmt::Display;

use hyper::header::HeaderValue;
use hyper::{HeaderMap, StatusCode};
use leaseward_state::kv::KvError;
use leaseward_state::propose::NotCommitted;
use leaseward_state::{Code, Refusal};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use serde_json::json;

pub(crate) type Result<T> = std::result::Result<T, Status>;

/// How a call ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    /// The gRPC code.
    pub code: u8,
    /// The text.
    pub message: Cow<'static, str>,
}

const UNKNOWN: u8 = 2;
pub(crate) const INVALID_ARGUMENT: u8 = 3;
const NOT_FOUND: u8 = 5;
pub(crate) const PERMISSION_DENIED: u8 = 7;
const RESOURCE_EXHAUSTED: u8 = 8;
pub(crate) const FAILED_PRECONDITION: u8 = 9;
const OUT_OF_RANGE: u8 = 11;
const UNIMPLEMENTED: u8 = 12;
pub(crate) const UNAVAILABLE: u8 = 14;
const UNAUTHENTICATED: u8 = 16;

macro_rules! etcd {
    ($code:ident, $text:literal) => {
        Self { code: $code, message: Cow::Borrowed(concat!("etcdserver: ", $text)) }
    };
}

impl Status {
    pub(crate) const OK: Self = Self { code: 0, message: Cow::Borrowed("") };
    pub(crate) const TOO_LARGE: Self = etcd!(INVALID_ARGUMENT, "request is too large");
    pub(crate) const BAD_SORT: Self = etcd!(INVALID_ARGUMENT, "invalid sort option");
    pub(crate) const NO_USER: Self = etcd!(INVALID_ARGUMENT, "user name is empty");
    pub(crate) const BAD_PASSWORD: Self = etcd!(INVALID_ARGUMENT, "authentication failed, invalid user ID or password");
    pub(crate) const DENIED: Self = etcd!(PERMISSION_DENIED, "permission denied");
    pub(crate) const BUSY: Self = etcd!(RESOURCE_EXHAUSTED, "too many requests");
    const NO_SPACE: Self = etcd!(RESOURCE_EXHAUSTED, "mvcc: database space exceeded");
    pub(crate) const AUTH_IS_OFF: Self = etcd!(FAILED_PRECONDITION, "authentication is not enabled");
    pub(crate) const NO_LEADER: Self = etcd!(UNAVAILABLE, "no leader");
    pub(crate) const TIMED_OUT: Self = etcd!(UNAVAILABLE, "request timed out");
    pub(crate) const STOPPED: Self = etcd!(UNAVAILABLE, "server stopped");
    pub(crate) const BAD_TOKEN: Self = etcd!(UNAUTHENTICATED, "invalid auth token");

    /// An error of etcd's client library, as its Lock and Election services pass it on.
    pub(crate) const fn unknown(message: &'static str) -> Self {
        Self { code: UNKNOWN, message: Cow::Borrowed(message) }
    }

    pub(crate) fn without_code(self) -> Self {
        Self { code: UNKNOWN, ..self }
    }

    /// An error that etcd does not have.
    pub(crate) fn custom(code: u8, leaseward: impl Display, reason: impl Display) -> Self {
        Self { code, message: format!("{leaseward}: {reason}").into() }
    }

    pub(crate) fn malformed(reason: impl Display) -> Self {
        Self::custom(INVALID_ARGUMENT, Code::BadValue, format_args!("cannot read the request: {reason}"))
    }

    pub(crate) fn unsupported(feature: impl Display) -> Self {
        let message = format!("Leaseward does not support {feature}; docs/reference/etcd.md lists the supported calls");
        Self { code: UNIMPLEMENTED, message: message.into() }
    }

    /// Returns the code's name in Go, and its HTTP status.
    pub(crate) fn kind(&self) -> (&'static str, StatusCode) {
        match self.code {
            0 => ("OK", StatusCode::OK),
            UNKNOWN => ("Unknown", StatusCode::INTERNAL_SERVER_ERROR),
            INVALID_ARGUMENT => ("InvalidArgument", StatusCode::BAD_REQUEST),
            NOT_FOUND => ("NotFound", StatusCode::NOT_FOUND),
            PERMISSION_DENIED => ("PermissionDenied", StatusCode::FORBIDDEN),
            RESOURCE_EXHAUSTED => ("ResourceExhausted", StatusCode::TOO_MANY_REQUESTS),
            FAILED_PRECONDITION => ("FailedPrecondition", StatusCode::PRECONDITION_FAILED),
            OUT_OF_RANGE => ("OutOfRange", StatusCode::BAD_REQUEST),
            UNIMPLEMENTED => ("Unimplemented", StatusCode::NOT_IMPLEMENTED),
            UNAUTHENTICATED => ("Unauthenticated", StatusCode::UNAUTHORIZED),
            _ => ("Unavailable", StatusCode::SERVICE_UNAVAILABLE),
        }
    }

    /// Returns the error of a call whose writes have committed. A client must not take it for a refusal.
    pub(crate) fn after_write(self) -> Self {
        if self == Self::TIMED_OUT {
            return self;
        }
        Self { code: UNAVAILABLE, message: format!("{}; the writes took effect", self.message).into() }
    }

    /// Returns the form in which Go clients recognize the refusal of a watcher.
    pub(crate) fn cancel_reason(&self) -> String {
        format!("rpc error: code = {} desc = {}", self.kind().0, self.message)
    }

    pub(crate) fn trailers(&self) -> HeaderMap {
        const ESCAPED: &AsciiSet = &CONTROLS.add(b'%');
        let mut trailers = HeaderMap::new();
        if self.code == 0 {
            trailers.insert("grpc-status", HeaderValue::from_static("0"));
        } else {
            let message = utf8_percent_encode(&self.message, ESCAPED).to_string();
            trailers.insert("grpc-status", u16::from(self.code).into());
            trailers.insert("grpc-message", message.try_into().expect("the text is printable ASCII"));
        }
        trailers
    }

    pub(crate) fn json(&self, is_stream: bool) -> String {
        let (Self { code, message }, (_, http)) = (self, self.kind());
        if !is_stream {
            return json!({ "error": message, "message": message, "code": code }).to_string();
        }
        let (number, reason) = (http.as_u16(), http.canonical_reason());
        let error = json!({ "grpc_code": code, "http_code": number, "message": message, "http_status": reason });
        format!("{}\n", json!({ "error": error }))
    }
}

impl From<KvError> for Status {
    fn from(error: KvError) -> Self {
        match error {
            KvError::EmptyKey => etcd!(INVALID_ARGUMENT, "key is not provided"),
            KvError::TooManyOps => etcd!(INVALID_ARGUMENT, "too many operations in txn request"),
            KvError::DuplicateKey => etcd!(INVALID_ARGUMENT, "duplicate key given in txn request"),
            KvError::ValueProvided => etcd!(INVALID_ARGUMENT, "value is provided"),
            KvError::LeaseProvided => etcd!(INVALID_ARGUMENT, "lease is provided"),
            KvError::KeyNotFound => etcd!(INVALID_ARGUMENT, "key not found"),
            KvError::LeaseNotFound(_) => etcd!(NOT_FOUND, "requested lease not found"),
            KvError::LeaseExists(_) => etcd!(FAILED_PRECONDITION, "lease already exists"),
            KvError::TtlTooLarge => etcd!(OUT_OF_RANGE, "too large lease TTL"),
            KvError::Compacted(_) => etcd!(OUT_OF_RANGE, "mvcc: required revision has been compacted"),
            KvError::FutureRevision(_) => etcd!(OUT_OF_RANGE, "mvcc: required revision is a future revision"),
            KvError::TooManyLeases => Self::BUSY,
            KvError::QuotaExceeded(_) => Self::NO_SPACE,
            KvError::ResultUnavailable => Self::TIMED_OUT,
            KvError::Refused(Refusal::Denied(_)) => Self::DENIED,
            KvError::ResponseTooLarge => Self::custom(RESOURCE_EXHAUSTED, error.code(), &error),
            KvError::Importing => Self::custom(UNAVAILABLE, error.code(), &error),
            _ => Self::custom(FAILED_PRECONDITION, error.code(), &error),
        }
    }
}

impl From<NotCommitted> for Status {
    fn from(error: NotCommitted) -> Self {
        let (code, why) = (error.code(), error.reason());
        match Code::parse(code) {
            Some(Code::Unavailable) => Self::NO_LEADER,
            Some(Code::OutcomeUnknown) => Self::TIMED_OUT,
            Some(Code::Overloaded) => Self::BUSY,
            Some(Code::LimitReached) => Self::TOO_LARGE,
            Some(Code::DiskFull) => Self::NO_SPACE,
            // From a leader of an earlier release.
            Some(Code::ExceedsRecoveryWait) => KvError::TtlTooLarge.into(),
            Some(Code::FeatureLevelTooLow) => Self::custom(FAILED_PRECONDITION, code, why),
            _ => Self::custom(UNAVAILABLE, code, why),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_after_a_write_is_no_refusal() {
        for error in [KvError::ResponseTooLarge.into(), Status::BUSY, Status::TIMED_OUT] {
            assert_eq!(Status::after_write(error).code, Status::TIMED_OUT.code);
        }
    }
}
