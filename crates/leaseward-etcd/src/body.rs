//! Builds the HTTP response of a call.
//!
//! Invariant: a stream's handler runs only while the connection asks for more data, so it never gets ahead of its client.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, ready};

use hyper::body::{Bytes, Frame, SizeHint};
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{HeaderMap, Response, StatusCode};
use leaseward_raft::BoxedFuture;
use leaseward_raft::net::slots::InProgress;

use crate::format::Format;
use crate::status::{Result, Status};

/// Passes the messages of a stream from its handler to its body.
#[derive(Clone, Default)]
pub(crate) struct Outbox(Arc<Mutex<Option<Bytes>>>);

impl Outbox {
    /// Returns when the connection asks for more. The body then polls the handler, so this needs no waker.
    pub(crate) async fn send(&self, messages: Bytes) {
        *self.lock() = Some(messages);
        poll_fn(|_| if self.lock().is_some() { Poll::Pending } else { Poll::Ready(()) }).await;
    }

    fn lock(&self) -> MutexGuard<'_, Option<Bytes>> {
        self.0.lock().expect("lock is not poisoned")
    }
}

struct Stream {
    format: Format,
    handler: BoxedFuture<'static, Result<()>>,
    outbox: Outbox,
}

impl Stream {
    /// Returns the next messages, or how the stream ended.
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<Bytes>> {
        match self.handler.as_mut().poll(cx) {
            Poll::Ready(end) => Poll::Ready(Err(end.err().unwrap_or(Status::OK))),
            Poll::Pending => self.outbox.lock().take().map_or(Poll::Pending, |messages| Poll::Ready(Ok(messages))),
        }
    }
}

/// The body of a response.
#[derive(Default)]
pub(crate) struct Body {
    data: Bytes,
    stream: Option<Stream>,
    trailers: Option<HeaderMap>,
    _in_progress: Option<InProgress>,
}

impl Body {
    /// Keeps the connection from counting as idle while this body lasts.
    pub(crate) fn holding(self, in_progress: InProgress) -> Self {
        Self { _in_progress: Some(in_progress), ..self }
    }
}

impl hyper::body::Body for Body {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<std::result::Result<Frame<Bytes>, Infallible>>> {
        let this = self.get_mut();
        while this.data.is_empty() {
            let Some(stream) = &mut this.stream else {
                return Poll::Ready(this.trailers.take().map(|trailers| Ok(Frame::trailers(trailers))));
            };
            match ready!(stream.poll_next(cx)) {
                Ok(messages) => this.data = messages,
                Err(end) => {
                    match stream.format {
                        Format::Grpc => this.trailers = Some(end.trailers()),
                        Format::Json if end == Status::OK => {}
                        Format::Json => this.data = end.json(true).into(),
                    }
                    this.stream = None;
                }
            }
        }
        // Some JSON clients parse each chunk as one message.
        let lines = this.stream.as_ref().filter(|stream| stream.format == Format::Json);
        let data = match lines.and_then(|_| this.data.iter().position(|byte| *byte == b'\n')) {
            Some(end) if end + 1 < this.data.len() => this.data.split_to(end + 1),
            _ => std::mem::take(&mut this.data),
        };
        Poll::Ready(Some(Ok(Frame::data(data))))
    }

    fn is_end_stream(&self) -> bool {
        self.data.is_empty() && self.stream.is_none() && self.trailers.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        match (&self.stream, &self.trailers) {
            (None, None) => SizeHint::with_exact(self.data.len() as u64),
            _ => SizeHint::default(),
        }
    }
}

fn response(format: Format, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    let kind = if format == Format::Grpc { "application/grpc" } else { "application/json" };
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}

pub(crate) fn unary(format: Format, data: Bytes) -> Response<Body> {
    let trailers = (format == Format::Grpc).then(|| Status::OK.trailers());
    response(format, Body { data, trailers, ..Body::default() })
}

pub(crate) fn json(status: StatusCode, text: String) -> Response<Body> {
    let mut response = unary(Format::Json, text.into());
    *response.status_mut() = status;
    response
}

pub(crate) fn failure(format: Format, status: &Status, is_stream: bool) -> Response<Body> {
    if format == Format::Json {
        return json(status.kind().1, status.json(is_stream));
    }
    let mut response = response(format, Body::default());
    response.headers_mut().extend(status.trailers());
    response
}

/// Some gRPC clients wait for the headers before they send. In JSON, the first message decides the HTTP status.
pub(crate) async fn stream(
    format: Format,
    outbox: Outbox,
    handler: BoxedFuture<'static, Result<()>>,
) -> Result<Response<Body>> {
    let mut stream = Stream { format, handler, outbox };
    let first = if format == Format::Json { poll_fn(|cx| stream.poll_next(cx)).await } else { Ok(Bytes::new()) };
    match first {
        Ok(data) => Ok(response(format, Body { data, stream: Some(stream), ..Body::default() })),
        Err(end) if end == Status::OK => Ok(response(format, Body::default())),
        Err(end) => Err(end),
    }
}
