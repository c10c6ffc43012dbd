//! Sends HTTP requests in plaintext or over TLS.
//!
//! reqwest builds every request. HTTPS goes through a connector of our own, which shares the peer port's verification
//! of nodes and its typed errors, and keeps reqwest's platform verifier out of the build. Its uploads yield to other
//! traffic.

use std::error::Error as _;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::http::Uri;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::{Connected, Connection};
use hyper_util::rt::{TokioExecutor, TokioIo};
use leaseward_os::internal::SocketPath;
use leaseward_raft::BoxedFuture;
use leaseward_raft::limits::{CONNECT_TIMEOUT, HELLO_TIMEOUT, IDLE_TIMEOUT};
use leaseward_raft::net::internal::{self as net, Yielding, allowance};
use leaseward_raft::net::transport::Duplex;
use leaseward_raft::tls::{ClientTls, Port, TlsError};
use reqwest::{Body, Method, Request, RequestBuilder, Response};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use crate::output::printer::note;

/// A pool of connections. Clones share it.
#[derive(Debug, Clone)]
pub(super) struct Link {
    plain: reqwest::Client,
    tls: Option<Client<Dialer, Body>>,
    /// Keeps the address of a UNIX socket valid.
    _socket: Option<Arc<SocketPath>>,
}

/// Why a request got no response.
pub(super) enum Failure {
    /// The request was not sent.
    Unreachable,
    /// The request was not sent, because the server could not be verified.
    Unverified(TlsError),
    /// The request was not sent, because it has a token and the server is not a Leaseward node.
    Foreign,
    /// The request may have been received.
    Broken,
}

impl Link {
    pub(super) fn tcp(tls: Option<ClientTls>) -> Self {
        let pool = |tls| Client::builder(TokioExecutor::new()).pool_idle_timeout(IDLE_TIMEOUT / 2).build(Dialer(tls));
        Self { plain: plain(reqwest::Client::builder()), tls: tls.map(pool), _socket: None }
    }

    pub(super) fn unix(socket: &Path) -> Self {
        // If the directory cannot be opened, the connection fails too, and that is reported.
        let short = SocketPath::new(socket).ok();
        let address = short.as_ref().map_or(socket, SocketPath::address);
        Self { plain: plain(reqwest::Client::builder().unix_socket(address)), tls: None, _socket: short.map(Arc::new) }
    }

    pub(super) fn is_encrypted(&self) -> bool {
        self.tls.is_some()
    }

    /// Starts a request for [`Link::execute`].
    pub(super) fn request(&self, method: Method, host: &str, path: &str) -> RequestBuilder {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        self.plain.request(method, format!("{scheme}://{host}{path}"))
    }

    pub(super) async fn execute(&self, request: reqwest::Result<Request>) -> Result<Response, Failure> {
        let request = request.map_err(|_| Failure::Unreachable)?;
        if !crate::output::flags().verbose {
            return self.send(request).await;
        }
        // Headers and bodies are left out, because they can hold secrets.
        let (request_line, began) = (format!("{} {}", request.method(), request.url()), Instant::now());
        note!("> {request_line}");
        let response = self.send(request).await;
        let status =
            response.as_ref().map_or_else(|_| "no response".to_owned(), |response| response.status().to_string());
        note!("< {status} after {} ms: {request_line}", began.elapsed().as_millis());
        response
    }

    async fn send(&self, request: Request) -> Result<Response, Failure> {
        let Some(tls) = &self.tls else {
            let classify = |error: reqwest::Error| match error.is_connect() || error.is_builder() {
                true => Failure::Unreachable,
                false => Failure::Broken,
            };
            return self.plain.execute(request).await.map_err(classify);
        };
        match tls.request(request.try_into().map_err(|_| Failure::Unreachable)?).await {
            Ok(response) => Ok(response.map(Body::wrap).into()),
            Err(error) if error.is_connect() => {
                let cause = error.source().and_then(|cause| cause.downcast_ref()).and_then(TlsError::within);
                Err(cause.cloned().map_or(Failure::Unreachable, Failure::Unverified))
            }
            Err(_) => Err(Failure::Broken),
        }
    }

    /// Returns the response of a node's liveness probe.
    pub(super) async fn probe(&self, host: &str) -> Option<Response> {
        self.execute(self.request(Method::GET, host, "/livez").build()).await.ok()
    }
}

fn plain(builder: reqwest::ClientBuilder) -> reqwest::Client {
    // Shorter than the timeout of the node, which could otherwise close a connection just as it is reused.
    let builder = builder.connect_timeout(CONNECT_TIMEOUT).no_proxy().pool_idle_timeout(IDLE_TIMEOUT / 2);
    builder.build().expect("an HTTP client without TLS always builds")
}

#[derive(Clone)]
struct Dialer(ClientTls);

/// A stream of a local type, for which hyper's trait can be implemented.
trait Verified: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: Duplex> Verified for T {}

impl Connection for Box<dyn Verified> {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

impl tower_service::Service<Uri> for Dialer {
    type Response = TokioIo<Box<dyn Verified>>;
    type Error = io::Error;
    type Future = BoxedFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let (tls, address) =
            (self.0.clone(), format!("{}:{}", uri.host().unwrap_or(""), uri.port_u16().unwrap_or(443)));
        Box::pin(async move {
            let began = Instant::now();
            let stream = timeout(CONNECT_TIMEOUT, TcpStream::connect(&address)).await??;
            stream.set_nodelay(true)?;
            let (time_limit, stream) =
                (HELLO_TIMEOUT + allowance(began.elapsed()), Yielding::new(stream, net::Path::for_bulk()));
            let stream = timeout(time_limit, tls.connect(Port::Api, &address, stream)).await??;
            Ok(TokioIo::new(Box::new(stream) as Box<dyn Verified>))
        })
    }
}
