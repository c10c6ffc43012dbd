//! Sends HTTP requests in plaintext or over TLS.
//!
//! reqwest builds every request. HTTPS goes through a connector of our own, which shares the peer port's verification
//! of nodes and its typed errors, and keeps reqwest's platform verifier out of the build. Its uploads yield to other
//! traffic.

use std::error::Error;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use axum::http::Uri;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::{Connected, Connection};
use hyper_util::rt::{TokioExecutor, TokioIo};
use leaseward_os::SocketPath;
use leaseward_raft::BoxedFuture;
use leaseward_raft::limits::{CONNECT_TIMEOUT, HELLO_TIMEOUT, IDLE_TIMEOUT};
use leaseward_raft::net::transport::Duplex;
use leaseward_raft::net::{
    Yielding, allowance, {self as net},
};
use leaseward_raft::tls::{ClientTls, Port, TlsError};
use reqwest::{Body, Method, Request, RequestBuilder, Response};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::error::Elapsed;
use tokio::time::{Instant, timeout};
use tower::util::MapResponseLayer;

use crate::output::printer::note;

/// A pool of connections. Clones share it.
#[derive(Debug, Clone)]
pub(super) struct Link {
    plain: reqwest::Client,
    tls: Option<Client<Dialer, Body>>,
    /// Keeps the address of a UNIX socket valid.
    _socket: Option<Arc<SocketPath>>,
    has_connected: Arc<AtomicBool>,
}

/// Why a request got no response.
pub(super) enum Failure {
    /// The request was not sent, for this reason.
    Unreachable(String),
    /// The request was not sent, because the server could not be verified.
    Unverified(TlsError),
    /// The request was not sent, because it has a token and the server is not a Leaseward node.
    Foreign,
    /// The request may have been received.
    Broken(String),
}

impl Failure {
    pub(super) fn unreachable(error: &(dyn Error + 'static)) -> Self {
        Self::Unreachable(root_cause(error))
    }
}

/// Returns the innermost error, such as "Connection refused". The HTTP libraries' own texts say little.
fn root_cause(error: &(dyn Error + 'static)) -> String {
    let cause = std::iter::successors(Some(error), |error| (*error).source()).last().unwrap_or(error);
    let is_timeout = cause.is::<Elapsed>()
        || cause.downcast_ref::<io::Error>().is_some_and(|io| io.kind() == io::ErrorKind::TimedOut);
    if is_timeout { "timed out".to_owned() } else { cause.to_string() }
}

impl Link {
    pub(super) fn tcp(tls: Option<ClientTls>) -> Self {
        let has_connected = Arc::<AtomicBool>::default();
        let dialer = |tls| Dialer(tls, Arc::clone(&has_connected));
        let pool = |tls| Client::builder(TokioExecutor::new()).pool_idle_timeout(IDLE_TIMEOUT / 2).build(dialer(tls));
        Self {
            plain: plain(reqwest::Client::builder(), &has_connected),
            tls: tls.map(pool),
            _socket: None,
            has_connected,
        }
    }

    pub(super) fn unix(socket: &Path) -> Self {
        // If the directory cannot be opened, the connection fails too, and that is reported.
        let short = SocketPath::new(socket).ok();
        let address = short.as_ref().map_or(socket, SocketPath::address);
        let has_connected = Arc::default();
        let plain = plain(reqwest::Client::builder().unix_socket(address), &has_connected);
        Self { plain, tls: None, _socket: short.map(Arc::new), has_connected }
    }

    /// Returns whether a connection was ever opened. If not, no request can have arrived.
    pub(super) fn has_connected(&self) -> bool {
        self.has_connected.load(Ordering::SeqCst)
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
        let request = request.map_err(|error| Failure::unreachable(&error))?;
        if !crate::output::flags().verbose {
            return self.send(request).await;
        }
        // Headers and bodies are left out, because they can hold secrets.
        let (request_line, began) = (format!("{} {}", request.method(), request.url()), Instant::now());
        note!("> {request_line}");
        let response = self.send(request).await;
        let status = match &response {
            Ok(response) => response.status().to_string(),
            Err(Failure::Unreachable(cause) | Failure::Broken(cause)) => format!("no response ({cause})"),
            Err(Failure::Unverified(_) | Failure::Foreign) => "no response".to_owned(),
        };
        note!("< {status} after {} ms: {request_line}", began.elapsed().as_millis());
        response
    }

    async fn send(&self, request: Request) -> Result<Response, Failure> {
        let Some(tls) = &self.tls else {
            let classify = |error: reqwest::Error| match error.is_connect() || error.is_builder() {
                true => Failure::unreachable(&error),
                false => Failure::Broken(root_cause(&error)),
            };
            return self.plain.execute(request).await.map_err(classify);
        };
        match tls.request(request.try_into().map_err(|error| Failure::unreachable(&error))?).await {
            Ok(response) => Ok(response.map(Body::wrap).into()),
            Err(error) if error.is_connect() => {
                let cause = error.source().and_then(|cause| cause.downcast_ref()).and_then(TlsError::within);
                Err(cause.cloned().map_or_else(|| Failure::unreachable(&error), Failure::Unverified))
            }
            Err(error) => Err(Failure::Broken(root_cause(&error))),
        }
    }

    /// Returns the response of a node's liveness probe.
    pub(super) async fn probe(&self, host: &str) -> Option<Response> {
        self.execute(self.request(Method::GET, host, "/livez").build()).await.ok()
    }
}

fn plain(builder: reqwest::ClientBuilder, has_connected: &Arc<AtomicBool>) -> reqwest::Client {
    let has_connected = Arc::clone(has_connected);
    let builder = builder.connector_layer(MapResponseLayer::new(move |connection| {
        has_connected.store(true, Ordering::SeqCst);
        connection
    }));
    // Shorter than the timeout of the node, which could otherwise close a connection just as it is reused.
    let builder = builder.connect_timeout(CONNECT_TIMEOUT).no_proxy().pool_idle_timeout(IDLE_TIMEOUT / 2);
    builder.build().expect("an HTTP client without TLS always builds")
}

#[derive(Clone)]
struct Dialer(ClientTls, Arc<AtomicBool>);

/// A stream of a local type, for which hyper's trait can be implemented.
trait Verified: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: Duplex> Verified for T {}

impl Connection for Box<dyn Verified> {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

impl tower::Service<Uri> for Dialer {
    type Response = TokioIo<Box<dyn Verified>>;
    type Error = io::Error;
    type Future = BoxedFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let (tls, address) =
            (self.0.clone(), format!("{}:{}", uri.host().unwrap_or(""), uri.port_u16().unwrap_or(443)));
        let has_connected = Arc::clone(&self.1);
        Box::pin(async move {
            let began = Instant::now();
            let stream = timeout(CONNECT_TIMEOUT, TcpStream::connect(&address)).await??;
            stream.set_nodelay(true)?;
            let (time_limit, stream) =
                (HELLO_TIMEOUT + allowance(began.elapsed()), Yielding::new(stream, net::Path::for_bulk()));
            let stream = timeout(time_limit, tls.connect(Port::Api, &address, stream)).await??;
            has_connected.store(true, Ordering::SeqCst);
            Ok(TokioIo::new(Box::new(stream) as Box<dyn Verified>))
        })
    }
}
