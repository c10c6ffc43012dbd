//! Protects a tokenless loopback API from DNS rebinding: a web page whose own host name resolves to 127.0.0.1.

use std::net::IpAddr;

use axum::http::uri::Authority;
use axum::http::{HeaderMap, header};
use leaseward_state::Code;

use crate::api::Api;
use crate::problem;
use crate::response::Fault;

/// Accepts an IP address, `localhost`, this node's name and its advertised host. A browser always sends the header.
pub(super) fn check(api: &Api, headers: &HeaderMap) -> Result<(), Fault> {
    let Some(host_header) = headers.get(header::HOST) else { return Ok(()) };
    let advertised = || host_of(api.replica.status().membership.nodes.get(&api.replica.node())?.api_address.as_bytes());
    let is_own = |host: String| {
        host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
            || host == "localhost"
            || host.eq_ignore_ascii_case(&api.shared.name)
            || Some(host) == advertised()
    };
    if host_of(host_header.as_bytes()).is_some_and(is_own) {
        return Ok(());
    }
    let detail = format!(
        "the Host header {host_header:?} does not name this node: use localhost or an IP address, or create an access token"
    );
    Err(problem::of(Code::PermissionDenied, detail).into())
}

fn host_of(authority: &[u8]) -> Option<String> {
    Some(Authority::try_from(authority).ok()?.host().to_ascii_lowercase())
}
