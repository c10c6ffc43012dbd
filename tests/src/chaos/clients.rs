//! An HTTP API client that classifies the outcome of each request.
//!
//! A request counts as failed only if it was never sent or the response guarantees that it had no effect. Any uncertain
//! outcome is unknown.

use std::net::SocketAddr;
use std::time::Duration;

use reqwest::{Client, Method, RequestBuilder};
use serde_json::Value;

use crate::history::number;

/// How long a node may take.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// The additional time allowed for the network round trip.
const ROUND_TRIP_MARGIN: Duration = Duration::from_secs(1);

/// The longest long poll, such as a watcher's.
pub(super) const WAIT: Duration = Duration::from_secs(2);

/// The outcome of a request.
#[derive(Debug)]
pub(super) enum Response {
    /// It is done.
    Ok {
        /// The body.
        body: Value,
        /// The revision that it reflects.
        revision: Option<u64>,
    },
    /// It is not done, and never will be.
    Refused {
        /// The stable code.
        code: String,
        /// The problem.
        body: Value,
    },
    /// The outcome is unknown.
    Unknown {
        /// The stable error code, if a node returned one.
        code: String,
    },
}

/// A client.
pub(super) struct Api {
    http: Client,
    apis: Vec<SocketAddr>,
    api_index: usize,
}

impl Api {
    pub(super) fn new(apis: Vec<SocketAddr>, api_index: usize) -> Self {
        let http = Client::builder()
            .no_proxy()
            .connect_timeout(ROUND_TRIP_MARGIN)
            .timeout(REQUEST_TIMEOUT + ROUND_TRIP_MARGIN + WAIT)
            .build()
            .expect("a plain client");
        Self { http, apis, api_index }
    }

    fn request(&self, method: Method, path: &str) -> RequestBuilder {
        let api = self.apis[self.api_index % self.apis.len()];
        self.http.request(method, format!("http://{api}{path}"))
    }

    /// Sends a request to one node, once. After any unclear response, the next request goes to another node.
    pub(super) async fn call(
        &mut self,
        method: Method,
        path: &str,
        body: Option<&Value>,
        key: Option<&str>,
    ) -> Response {
        let within = REQUEST_TIMEOUT + if path.contains("wait=") { WAIT } else { Duration::ZERO };
        let mut request = self.request(method, path).header("leaseward-timeout-ms", within.as_millis().to_string());
        if let Some(body) = body {
            request = request.json(body);
        }
        if let Some(key) = key {
            request = request.header("idempotency-key", key);
        }
        let response = send(request).await;
        if !matches!(&response, Response::Ok { .. }) {
            self.api_index += 1;
        }
        response
    }

    /// Uploads a blob to the node that gets the next request. Returns whether it was stored.
    pub(super) async fn put_blob(&self, name: &str, bytes: Vec<u8>) -> bool {
        let put = self.request(Method::PUT, &format!("/v1/blobs/{name}")).body(bytes).timeout(REQUEST_TIMEOUT).send();
        put.await.is_ok_and(|response| response.status().is_success())
    }
}

async fn send(request: RequestBuilder) -> Response {
    let refused = |code: &str, body| Response::Refused { code: code.to_owned(), body };
    let unknown = |code: &str| Response::Unknown { code: code.to_owned() };
    let response = match request.send().await {
        Ok(response) => response,
        // Nothing was sent.
        Err(error) if error.is_connect() => return refused("unreachable", Value::Null),
        Err(_) => return unknown(""),
    };
    let status = response.status();
    let revision = response.headers().get("leaseward-revision").and_then(|value| value.to_str().ok()?.parse().ok());
    let body: Value = match response.json().await {
        Ok(body) => body,
        Err(_) if status.is_success() => return unknown(""),
        Err(_) => Value::Null,
    };
    if status.is_success() {
        let revision = number(&body["revision"]).or(revision);
        return Response::Ok { body, revision };
    }
    let code = body["code"].as_str().unwrap_or_default().to_owned();
    let nothing_done = status.is_client_error() || ["LW0501", "LW0503", "LW0605", "LW0801"].contains(&code.as_str());
    if nothing_done { refused(&code, body) } else { unknown(&code) }
}
