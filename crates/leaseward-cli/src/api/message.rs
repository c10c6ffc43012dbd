//! JSON requests and responses. Only encoding and decoding know their types, so the rest is compiled once.

use std::fmt;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::body::Bytes;
use futures_util::future::BoxFuture;
use leaseward_state::Code;
use leaseward_state::plain_errors::plain_type_error;
use reqwest::header::CONTENT_TYPE;
use reqwest::{Method, RequestBuilder};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::Key;
use super::route::Route;
use crate::output::diagnostic::Diagnostic;

pub(super) fn json(body: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(body).expect("API objects serialize to JSON")
}

/// A request that can be sent to any node, more than once.
pub(super) struct Request {
    pub(super) key: Key,
    pub(super) method: Method,
    pub(super) route: Route,
    pub(super) body: Option<Bytes>,
    pub(super) headers: Vec<(&'static str, String)>,
}

impl Request {
    pub(super) fn new(method: Method, route: Route, body: Option<Vec<u8>>, headers: &[(&'static str, String)]) -> Self {
        Self { key: Key::new(), method, route, body: body.map(Bytes::from), headers: headers.to_vec() }
    }

    /// Adds the headers and the body to one attempt.
    pub(super) fn fill(&self, mut builder: RequestBuilder) -> RequestBuilder {
        if self.method != Method::GET {
            builder = builder.header("Idempotency-Key", &self.key.0);
        }
        for (name, value) in &self.headers {
            builder = builder.header(*name, value);
        }
        match &self.body {
            Some(body) => builder.header(CONTENT_TYPE, "application/json").body(body.clone()),
            None => builder,
        }
    }
}

impl fmt::Display for Request {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let body = String::from_utf8_lossy(self.body.as_deref().unwrap_or_default());
        write!(out, "{} {} {body}", self.method, self.route.as_str())
    }
}

/// A future that sends a request, and decodes its response.
#[must_use = "the request is sent only when this is awaited"]
pub(crate) struct Response<'a, T> {
    route: Route,
    body: BoxFuture<'a, Result<Vec<u8>, Diagnostic>>,
    decoded: PhantomData<fn() -> T>,
}

impl<'a, T> Response<'a, T> {
    pub(super) fn new(route: Route, body: BoxFuture<'a, Result<Vec<u8>, Diagnostic>>) -> Self {
        Self { route, body, decoded: PhantomData }
    }
}

impl<T: DeserializeOwned> Future for Response<'_, T> {
    type Output = Result<T, Diagnostic>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let body = ready!(self.body.as_mut().poll(context))?;
        let decoded = serde_json::from_slice(if body.is_empty() { b"null" } else { &body });
        Poll::Ready(decoded.map_err(|error| malformed(&self.route, &error)))
    }
}

fn malformed(route: &Route, error: &serde_json::Error) -> Diagnostic {
    let reason = plain_type_error(&error.to_string());
    Diagnostic::new(Code::MalformedMessage, format!("unexpected response from {}: {reason}", route.as_str()))
}
