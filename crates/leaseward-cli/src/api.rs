//! HTTP API client: builds requests and decodes responses.
//!
//! Invariant: every request is safe to deliver twice. Reads and blob uploads are idempotent, and every change carries
//! an idempotency key.

mod clock;
mod exchange;
mod leaderless;
mod link;
mod liveness;
mod message;
mod overload;
mod replication;
pub(crate) mod route;
mod same_cluster;
pub(crate) mod target;
mod token;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::body::Bytes;
use leaseward::client::Client;
use leaseward_http::limits::PAGE_MAX;
use leaseward_http::model::{EventList, Node, NodeList, Prediction, ProblemBody};
use leaseward_state::Code;
use reqwest::{Method, StatusCode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::OnceCell;

use crate::api::exchange::is_node_specific;
use crate::api::link::{Failure, Link};
use crate::api::liveness::{silence_timeout, until_silent};
use crate::api::message::{Request, Response, json};
use crate::api::route::Route;
use crate::api::target::Target;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::Output;

/// Idempotency key of a change. Every node is sent the same key, so a retry on another node does not apply it twice.
#[derive(Debug, Clone)]
pub(crate) struct Key(String);

impl Key {
    /// Returns a new, unique key.
    pub(crate) fn new() -> Self {
        Self(format!("{:032x}", leaseward_raft::runtime::random::unique()))
    }
}

/// A client of the API.
#[derive(Debug, Clone)]
pub(crate) struct Api {
    /// The link to each address that was used. Clones share them.
    links: Arc<Mutex<BTreeMap<String, Link>>>,
    /// The last change that the cluster has accepted from this client or a clone.
    last_change: Arc<Mutex<Option<String>>>,
    same_cluster_check: Arc<OnceCell<Result<(), Diagnostic>>>,
    /// The addresses whose last response came from a Leaseward node that accepts plaintext. Clones share them.
    plaintext_nodes: Arc<Mutex<BTreeSet<String>>>,
    target: Target,
    /// The index of the node that responded last, which is tried first. Clones share it.
    first: Arc<AtomicUsize>,
    consistency: String,
    /// In a dry run, the format in which predictions are printed.
    dry_run: Option<Output>,
}

impl Api {
    /// Returns a client of the framed protocol of the cluster.
    pub(crate) async fn peer_client(&self) -> Result<Client, Diagnostic> {
        let nodes = self.nodes().await?;
        let addresses: Vec<String> = nodes.into_iter().map(|node| node.peer_address).collect();
        Ok(Client::with_connector(addresses, self.target.connector()))
    }

    pub(crate) fn is_encrypted(&self) -> bool {
        self.target.ca.is_some()
    }

    /// Returns whether requests are encrypted or stay on this machine.
    pub(crate) fn is_confidential(&self) -> bool {
        let is_local = |address: &String| address.starts_with("unix:") || leaseward_raft::net::is_here(address);
        self.is_encrypted() || self.target.api.iter().all(is_local)
    }

    /// Returns a client of the cluster that `target` means.
    pub(crate) fn new(target: &Target) -> Self {
        Self {
            links: Arc::default(),
            last_change: Arc::default(),
            same_cluster_check: Arc::default(),
            plaintext_nodes: Arc::default(),
            target: target.clone(),
            first: Arc::default(),
            consistency: "linearizable".into(),
            dry_run: None,
        }
    }

    /// Sets how fresh reads must be.
    pub(crate) fn consistency(mut self, consistency: &str) -> Self {
        consistency.clone_into(&mut self.consistency);
        self
    }

    /// Makes this a dry run: changes are shown and not made.
    pub(crate) fn dry_run(mut self, dry_run: Option<Output>) -> Self {
        self.dry_run = dry_run;
        self
    }

    /// Extends the timeout, for requests that ask the node to wait.
    pub(crate) fn extend_timeout(mut self, extra: Duration) -> Self {
        self.target.timeout = self.target.timeout.saturating_add(extra);
        self
    }

    /// Returns whether this is a dry run.
    pub(crate) fn is_dry_run(&self) -> bool {
        self.dry_run.is_some()
    }

    /// Returns an object.
    pub(crate) fn get<T: DeserializeOwned>(&self, route: impl Into<Route>) -> Response<'_, T> {
        let route = route.into().with("consistency", &self.consistency);
        self.send(Method::GET, route, None::<&()>, &[])
    }

    /// Returns a list, with the items of all its pages.
    pub(crate) fn list<T: DeserializeOwned>(&self, route: impl Into<Route>) -> Response<'_, T> {
        let route = route.into().with("limit", PAGE_MAX);
        Response::new(route.clone(), Box::pin(self.all_pages(route)))
    }

    async fn all_pages(&self, route: Route) -> Result<Vec<u8>, Diagnostic> {
        let malformed = |reason: &str| {
            Diagnostic::new(Code::MalformedMessage, format!("unexpected response from {}: {reason}", route.as_str()))
        };
        let mut merged: Value = self.get(&route).await?;
        let mut next = next_page(&mut merged);
        while let Some(page) = next {
            let mut next_response: Value = self.get(route.clone().with("page", &page)).await?;
            next = next_page(&mut next_response);
            // A repeated page token would make this loop forever.
            if next.as_ref() == Some(&page) {
                return Err(malformed("a page refers to itself as the next page"));
            }
            let (Some(items), Some(others)) = (items(&mut merged), items(&mut next_response)) else {
                return Err(malformed("a page has no `items`"));
            };
            items.append(others);
        }
        Ok(json(&merged))
    }

    /// Requests a change.
    pub(crate) fn call<T: DeserializeOwned>(
        &self,
        method: Method,
        route: impl Into<Route>,
        body: Option<&impl Serialize>,
    ) -> Response<'_, T> {
        self.send(method, route, body, &[])
    }

    /// As [`Api::call`], for a change that may be a retry. It is applied once per key.
    pub(crate) fn call_with_key<T: DeserializeOwned>(
        &self,
        key: &Key,
        method: Method,
        route: impl Into<Route>,
        body: Option<&impl Serialize>,
    ) -> Response<'_, T> {
        let request = Request { key: key.clone(), ..Request::new(method, route.into(), body.map(json), &[]) };
        Response::new(request.route.clone(), Box::pin(self.send_or_show(request)))
    }

    /// As [`Api::call`], with headers.
    pub(crate) fn send<T: DeserializeOwned>(
        &self,
        method: Method,
        route: impl Into<Route>,
        body: Option<&impl Serialize>,
        headers: &[(&'static str, String)],
    ) -> Response<'_, T> {
        let request = Request::new(method, route.into(), body.map(json), headers);
        Response::new(request.route.clone(), Box::pin(self.send_or_show(request)))
    }

    /// Sends a request. In a dry run, a change is shown instead, and the command ends.
    async fn send_or_show(&self, request: Request) -> Result<Vec<u8>, Diagnostic> {
        let Some(output) = self.dry_run.as_ref().filter(|_| request.method != Method::GET) else {
            return self.deliver(request).await;
        };
        if leaseward_http::can_be_tried(request.route.as_str()) {
            crate::output::prediction::show(output, &self.predict(request).await?)?;
            return Err(Diagnostic::new("", "").exit(0));
        }
        Err(Diagnostic::new("", format!("would send: {request}")).exit(0))
    }

    async fn deliver(&self, request: Request) -> Result<Vec<u8>, Diagnostic> {
        self.exchange_with_retries(&request.method, request.route.as_str(), &|builder| request.fill(builder)).await
    }

    /// Returns the predicted effect of a change, without making it.
    pub(crate) fn call_dry_run(
        &self,
        method: Method,
        route: impl Into<Route>,
        body: Option<&impl Serialize>,
        headers: &[(&'static str, String)],
    ) -> Response<'_, Prediction> {
        self.predict(Request::new(method, route.into(), body.map(json), headers))
    }

    fn predict(&self, request: Request) -> Response<'_, Prediction> {
        let request = Request { key: Key::new(), route: request.route.with("dry_run", true), ..request };
        Response::new(request.route.clone(), Box::pin(self.deliver(request)))
    }

    /// Returns the address that responded last, unless it is a UNIX socket.
    pub(crate) fn last_tcp_address(&self) -> Option<&str> {
        let last = self.target.api.get(self.first.load(Ordering::Relaxed));
        last.map(String::as_str).filter(|address| !address.starts_with("unix:"))
    }

    /// Returns whether the node that is tried first is on this machine.
    pub(crate) fn is_local_node(&self) -> bool {
        let first = self.target.api.get(self.first.load(Ordering::Relaxed));
        first.is_some_and(|address| address.starts_with("unix:") || leaseward_raft::net::is_here(address))
    }

    /// Sends bytes, and returns the response's body.
    pub(crate) async fn post_bytes(&self, route: impl Into<Route>, bytes: Bytes) -> Result<Vec<u8>, Diagnostic> {
        self.post_preferring(None, route, bytes).await
    }

    /// As [`Api::post_bytes`], with a preference that the node may ignore.
    pub(crate) async fn post_preferring(
        &self,
        preference: Option<&str>,
        route: impl Into<Route>,
        bytes: Bytes,
    ) -> Result<Vec<u8>, Diagnostic> {
        if self.dry_run.is_some() {
            return Ok(Vec::new());
        }
        let fill = |request: reqwest::RequestBuilder| match preference {
            Some(preference) => request.header("Prefer", preference).body(bytes.clone()),
            None => request.body(bytes.clone()),
        };
        self.exchange_with_retries(&Method::POST, route.into().as_str(), &fill).await
    }

    /// Returns bytes.
    pub(crate) async fn get_bytes(&self, route: impl Into<Route>) -> Result<Vec<u8>, Diagnostic> {
        let route = route.into().with("consistency", &self.consistency);
        self.exchange_with_retries(&Method::GET, route.as_str(), &|request| request).await
    }

    /// Streams a body from the first node that responds. The timeout applies to each chunk, not to the whole body.
    pub(crate) async fn download(
        &self,
        route: impl Into<Route>,
        on_chunk: &mut dyn FnMut(&[u8]) -> Result<(), Diagnostic>,
    ) -> Result<(), Diagnostic> {
        let route = route.into().with("consistency", &self.consistency);
        let began = tokio::time::Instant::now();
        loop {
            match self.download_once(route.as_str(), on_chunk).await {
                Err(error) if self.waits_to_retry(&error, began).await => {}
                result => return result,
            }
        }
    }

    async fn download_once(
        &self,
        path: &str,
        on_chunk: &mut dyn FnMut(&[u8]) -> Result<(), Diagnostic>,
    ) -> Result<(), Diagnostic> {
        let mut last = Diagnostic::new(Code::Unavailable, "no API address is configured");
        // One node's refusal is more informative than the next one's timeout.
        let mut has_response = false;
        self.check_same_cluster().await?;

        let node_count = self.target.api.len();
        let first = self.first.load(Ordering::Relaxed);
        let mut attempts: VecDeque<_> =
            (0..node_count).map(|offset| (offset, self.seeks_leader() && offset + 1 < node_count)).collect();
        while let Some((offset, seeks_leader)) = attempts.pop_front() {
            let address = &self.target.api[(first + offset) % node_count];
            let timeout = self.target.timeout;
            let (http, host) = self.link_to(address);
            let request = self.send_to(address, http.request(Method::GET, host, path));
            let sent = tokio::select! {
                sent = tokio::time::timeout(timeout, request) => sent.ok(),
                () = until_silent(&http, host, silence_timeout(timeout, node_count - 1), seeks_leader), if node_count > 1 => {
                    // A node without a leader may be the only one left, and its refusal names the fix.
                    attempts.extend(seeks_leader.then_some((offset, false)));
                    None
                }
            };

            let mut response = match sent {
                Some(Ok(response)) => response,
                _ if has_response => continue,
                Some(Err(Failure::Unverified(error))) => {
                    (last, has_response) = (error.into(), true);
                    continue;
                }
                Some(Err(Failure::Foreign)) => {
                    last = not_leaseward_error(address);
                    continue;
                }
                Some(Err(Failure::Unreachable(cause))) => {
                    last = connection_error("cannot connect to a node", address, &cause);
                    continue;
                }
                Some(Err(Failure::Broken(cause))) => {
                    last = connection_error("no response from the node", address, &cause);
                    continue;
                }
                None => {
                    last = connection_error("no response from the node", address, "timed out");
                    continue;
                }
            };

            let had_response = std::mem::replace(&mut has_response, true);
            let status = response.status();
            if !status.is_success() {
                let body = tokio::time::timeout(timeout, response.bytes()).await;
                let refusal = problem(status, &body.ok().and_then(Result::ok).unwrap_or_default());
                if had_response && self.socket_may_serve(&refusal) {
                    continue;
                }
                last = refusal;
                if is_node_specific(&last.code) || self.socket_may_serve(&last) {
                    continue;
                }
                return Err(last);
            }

            // Chunks have been passed on already, so another node cannot take over: it would start from the beginning.
            let broken = |error: String| {
                let hint = "check that node's log, or try another node with --addr";
                Diagnostic::new(Code::Unavailable, format!("download from {address} was interrupted: {error}"))
                    .hint(hint)
            };
            loop {
                match tokio::time::timeout(timeout, response.chunk()).await {
                    Ok(Ok(Some(chunk))) => on_chunk(&chunk)?,
                    Ok(Ok(None)) => return Ok(()),
                    Ok(Err(error)) => return Err(broken(error.to_string())),
                    Err(_) => return Err(broken("timed out".to_owned())),
                }
            }
        }
        Err(last)
    }

    /// Returns the link for an address, and the host to put in requests.
    fn link_to<'a>(&self, address: &'a str) -> (Link, &'a str) {
        let socket = address.strip_prefix("unix:");
        let mut links = self.links.lock().expect("lock is not poisoned");
        let link = links.entry(address.to_owned()).or_insert_with(|| match socket {
            Some(socket) => Link::unix(Path::new(socket)),
            None => Link::tcp(self.target.ca.clone().map(|(_, trusted)| trusted)),
        });
        (link.clone(), if socket.is_some() { "localhost" } else { address })
    }

    /// Returns the nodes of the cluster.
    pub(crate) async fn nodes(&self) -> Result<Vec<Node>, Diagnostic> {
        Ok(self.list::<NodeList>("/v1/nodes").await?.items)
    }

    /// Returns the events after a revision, once there is one, or after `wait`.
    pub(crate) async fn events_after(&self, after: u64, wait: Duration) -> Result<EventList, Diagnostic> {
        self.events(Route::from("/v1/events"), after, wait).await
    }

    /// As [`Api::events_after`], for the events that `route` selects.
    pub(crate) async fn events(&self, route: Route, after: u64, wait: Duration) -> Result<EventList, Diagnostic> {
        let wait = wait.min(self.target.timeout / 2).as_millis();
        let route = route.with("after", after).with("wait", format!("{wait}ms")).with("limit", PAGE_MAX);
        let route = route.with("consistency", &self.consistency);
        self.send(Method::GET, route, None::<&()>, &[]).await
    }
}

/// Removes the next page's token from a page of a list, and returns it.
fn next_page(page: &mut Value) -> Option<String> {
    match page.get_mut("next_page")?.take() {
        Value::String(next) => Some(next),
        _ => None,
    }
}

fn items(page: &mut Value) -> Option<&mut Vec<Value>> {
    page.get_mut("items")?.as_array_mut()
}

fn connection_error(what: &str, address: &str, cause: &str) -> Diagnostic {
    let error = Diagnostic::new(Code::Unavailable, format!("{what} at {address}: {cause}"))
        .hint("leaseward context ls      list the configured clusters")
        .hint("--addr host:port          connect to a specific node");
    match address == target::DEFAULT_API && !std::path::Path::new(crate::settings::UNIT_CONFIG).exists() {
        true => error.hint("leaseward init            create a cluster, if this machine is its first"),
        false => error,
    }
}

fn not_leaseward_error(address: &str) -> Diagnostic {
    Diagnostic::new(
        Code::Unavailable,
        format!("the server at {address} is not a Leaseward node, so the token was not sent"),
    )
    .hint("--addr HOST:PORT      name a node's API, on port 7420 by default")
}

fn problem(status: StatusCode, bytes: &[u8]) -> Diagnostic {
    match serde_json::from_slice::<ProblemBody>(bytes) {
        Ok(ProblemBody { problem, reason, .. }) => {
            let mut diagnostic = Diagnostic::new(&problem.code, &problem.detail);
            diagnostic.reason = reason;
            let hint = problem.retry_after_ms.filter(|_| problem.code == Code::Overloaded);
            diagnostic.retry_after_ms = hint.and_then(|millis| millis.try_into().ok());
            // A leader that has lost its quorum is not worth suggesting.
            if let Some(leader) = problem.leader.filter(|_| problem.retryable && problem.code != Code::Unavailable) {
                diagnostic = diagnostic.cause(format!("the leader is {leader}"));
            }
            if !problem.hint.is_empty() {
                diagnostic = diagnostic.hint(problem.hint);
            }
            diagnostic
        }
        Err(_) => Diagnostic::new(Code::MalformedMessage, format!("{status}: {}", String::from_utf8_lossy(bytes))),
    }
}

/// Turns a "not found" error into `None`.
pub(crate) fn not_found_as_none<T>(response: Result<T, Diagnostic>) -> Result<Option<T>, Diagnostic> {
    match response {
        Ok(found) => Ok(Some(found)),
        Err(error) if error.code == Code::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Turns the refusal of a parameter into `None`. A node of 0.1.2 lacks those that ask for an outcome.
pub(crate) fn unknown_key_as_none<T>(response: Result<T, Diagnostic>) -> Result<Option<T>, Diagnostic> {
    match response {
        Err(error) if error.code == Code::UnknownKey => Ok(None),
        response => response.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use leaseward_http::model::Reason;
    use serde_json::json;

    use super::*;

    #[test]
    fn reason_comes_from_its_key() {
        for (detail, key, expected) in [
            ("reworded", Some("empty_tree"), Some(Reason::EmptyTree)),
            ("other", Some("later"), Some(Reason::Unknown)),
            ("other", None, None),
        ] {
            let mut body = json!(leaseward_http::problem::of(Code::Invalid, detail));
            (body["reason"], body["waited"], body["current_token"]) = (json!(key), json!("1s"), json!("7"));
            assert_eq!(problem(StatusCode::BAD_REQUEST, body.to_string().as_bytes()).reason, expected);
        }
    }
}
