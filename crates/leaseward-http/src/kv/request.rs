//! Which keys a request names, and whether its caller may access them.
//!
//! Invariant: values may be secrets, so a read needs a key role. `access::need` lets every reader through to these
//! routes, and each of them calls [`KeyRequest::check`]. The commit of a write also checks that the role may write.

use std::convert::Infallible;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use leaseward_state::kv::{KeyRange, KvError};
use leaseward_state::{Code, State, TokenName};
use percent_encoding::percent_decode_str;

use crate::access::caller::Caller;
use crate::access::is_trusted;
use crate::access::source::Source;
use crate::api::Api;
use crate::problem;
use crate::response::Fault;

pub(crate) struct KeyRequest {
    query: String,
    token: Option<TokenName>,
    source: Source,
}

impl FromRequestParts<Api> for KeyRequest {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &Api) -> Result<Self, Infallible> {
        Ok(Self {
            query: parts.uri.query().unwrap_or_default().to_owned(),
            token: parts.extensions.get::<Caller>().and_then(|caller| caller.name().parse().ok()),
            source: Source::from_extensions(&parts.extensions),
        })
    }
}

impl KeyRequest {
    /// Returns the key that the parameter `key` names.
    pub(super) fn key(&self) -> Result<KeyRange, Fault> {
        let key = parameter(&self.query, "key");
        if key.is_empty() { Err(KvError::EmptyKey.into()) } else { Ok(KeyRange::one(key.as_slice())) }
    }

    /// Returns the keys that the parameter `prefix` names.
    pub(super) fn prefix(&self) -> KeyRange {
        KeyRange::prefix(parameter(&self.query, "prefix").as_slice())
    }

    /// Refuses a caller that may not read every key of the range.
    pub(crate) fn check(&self, api: &Api, state: &State, keys: &KeyRange) -> Result<(), Fault> {
        let reason = match (&self.token, self.source.origin()) {
            _ if matches!(self.source, Source::Socket(_)) => return Ok(()),
            (Some(token), _) if !state.key_access(token).may_read(keys) => {
                format!(
                    "token {token} may not access these keys: it needs keys:PREFIX, keys-read:PREFIX, operator or admin"
                )
            }
            (None, _) if state.access().is_on() => "this cluster requires an access token".to_owned(),
            (None, Some(origin)) if !is_trusted(api, origin) => origin.refusal(),
            _ => return Ok(()),
        };
        Err(problem::of(Code::PermissionDenied, reason).into())
    }
}

/// Returns the exact bytes of a parameter. `Params` would replace those that are not UTF-8.
pub(crate) fn parameter(query: &str, name: &str) -> Vec<u8> {
    let decode = |text: &str| percent_decode_str(&text.replace('+', " ")).collect::<Vec<u8>>();
    let mut pairs = query.split('&').filter_map(|pair| pair.split_once('='));
    pairs.find(|(found, _)| decode(found) == name.as_bytes()).map(|(_, value)| decode(value)).unwrap_or_default()
}

impl From<KvError> for Fault {
    fn from(error: KvError) -> Self {
        problem::with_code(error.code(), error.to_string()).into()
    }
}
