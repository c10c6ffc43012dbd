//! The API on a TCP port.
//!
//! Invariants: connections are bounded in number and in idle time, and every request carries its [`Origin`]. Renewals
//! and health probes are neither throttled nor refused for overload.

pub(crate) mod embedded;
pub(crate) mod local;
mod middleware;
pub(crate) mod unopened;

use std::convert::Infallible;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::Router;
use axum::body::Body;
use axum::http::Request;
use axum::serve::Listener;
use futures_util::StreamExt;
use futures_util::stream::unfold;
use http_body_util::BodyExt;
use hyper::body::{Body as _, Incoming};
use hyper::server::conn::http1;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use leaseward_core::CancellationToken;
use leaseward_os::TaskSet;
use leaseward_raft::limits::IDLE_TIMEOUT;
use leaseward_raft::net::caller::starts_handshake;
use leaseward_raft::net::origin::Origin;
use leaseward_raft::net::slots::{Slot, Slots};
use leaseward_raft::net::transport::Duplex;
use leaseward_raft::net::{Path, Throttle, Traffic, Yielding};
use leaseward_raft::runtime::BoxedFuture;
use leaseward_raft::tls::{Port, Tls};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tracing::debug;

use crate::access::source::Source;
use crate::api::Api;
use crate::limits::{CONNECTIONS_MAX, DRAIN_TIMEOUT};

/// Serves the API until the future is dropped.
///
/// # Errors
/// Those of the listener; none in practice, as failed connections are skipped.
pub fn serve(listener: TcpListener, api: Api) -> BoxedFuture<'static, io::Result<()>> {
    Box::pin(async move {
        serve_until(listener, Server::new(api), CancellationToken::new()).await;
        Ok(())
    })
}

/// What the connections of one listener share.
struct Server {
    tls: Option<Tls>,
    router: Router,
    handshakes: Throttle,
    requests: Throttle,
}

impl Server {
    fn new(api: Api) -> Arc<Self> {
        Self::with_router(api.replica.tls().cloned(), router(api))
    }

    fn with_router(tls: Option<Tls>, router: Router) -> Arc<Self> {
        Arc::new(Self { tls, router, handshakes: Throttle::default(), requests: Throttle::default() })
    }
}

/// Serves until `stop` is cancelled, lets the requests in progress finish, and closes every connection.
async fn serve_until(mut listener: TcpListener, server: Arc<Server>, stop: CancellationToken) {
    let (slots, mut connections) = (Slots::new(CONNECTIONS_MAX), TaskSet::new());
    while let Some((stream, _)) = stop.run_until_cancelled(Listener::accept(&mut listener)).await {
        while connections.try_join_next().is_some() {}
        if let Some(slot) = slots.admit().await {
            connections.spawn(connection(stream, slot, Arc::clone(&server), stop.child_token()));
        }
    }
    drop(listener);
    timeout(DRAIN_TIMEOUT, async { while connections.join_next().await.is_some() {} }).await.ok();
    connections.shutdown().await;
}

/// Performs the TLS handshake, if the client starts one and this node has a certificate.
async fn accept(stream: TcpStream, slot: &Slot, tls: Option<Tls>) -> io::Result<(Box<dyn Duplex>, Source)> {
    // Otherwise the end of a response waits for an acknowledgement, which a client delays by 40 ms.
    stream.set_nodelay(true).ok();
    let origin = Arc::new(Origin::of(&stream));
    let is_tls = starts_handshake(&stream).await?;
    let stream = Yielding::new(stream, Path::for_bulk());
    Ok(match tls.filter(|_| is_tls).and_then(|tls| tls.credentials()) {
        Some(own) => (Box::new(own.accept(Port::Api, slot.track(stream)).await?.0), Source::Tls(origin)),
        None => (Box::new(slot.track(stream)), Source::Plaintext(origin)),
    })
}

async fn connection(stream: TcpStream, slot: Slot, server: Arc<Server>, stop: CancellationToken) {
    let accepted = slot.run(server.handshakes.run(pin!(accept(stream, &slot, server.tls.clone())))).await;
    if let Some(Ok((stream, source))) = accepted {
        exchange(stream, source, slot, server, stop).await;
    }
}

/// Returns the share of the port that a request uses. A health probe is brief, and uses the reserve.
fn traffic(path: &str) -> Option<Traffic> {
    match path {
        "/v1/leases:renew" | "/v1/leases:keepalive" => Some(Traffic::Renewals),
        _ if matches!(path, "/livez" | "/readyz") || path.starts_with("/v1/health/") => None,
        _ => Some(Traffic::Deferrable),
    }
}

/// Ends the throttling of a connection when it is dropped, because the next request may be a renewal.
struct Throttled(Arc<AtomicBool>);

impl Drop for Throttled {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Relaxed);
    }
}

async fn exchange(stream: Box<dyn Duplex>, source: Source, slot: Slot, server: Arc<Server>, stop: CancellationToken) {
    let (router, is_throttled) = (TowerToHyperService::new(server.router.clone()), Arc::new(AtomicBool::new(false)));
    let service = service_fn(|mut request: Request<Incoming>| {
        let (in_progress, traffic) = (slot.request(), traffic(request.uri().path()));
        if traffic.is_some_and(|traffic| !traffic.claim(&slot)) {
            request.extensions_mut().insert(middleware::OverCapacity);
        }

        let is_deferrable = traffic == Some(Traffic::Deferrable);
        is_throttled.store(is_deferrable, Ordering::Relaxed);
        let guards = (in_progress, Throttled(Arc::clone(&is_throttled)));
        request.extensions_mut().insert(source.clone());
        let response = router.call(request.map(with_timeout));

        // The request lasts as long as the body of its response, which may be a stream.
        let keep = move |error| {
            let _ = &guards;
            error
        };
        async move {
            if is_deferrable {
                // The throttle applies from the next poll of the connection.
                tokio::task::yield_now().await;
            }
            Ok::<_, Infallible>(response.await?.map(|body| Body::new(body.map_err(keep))))
        }
    });

    let mut http = pin!(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
    let served = pin!(async {
        if let Some(ended) = stop.run_until_cancelled(http.as_mut()).await {
            return ended;
        }
        // On a stop, let the request in progress finish.
        http.as_mut().graceful_shutdown();
        http.await
    });
    if let Some(Err(error)) = slot.run(server.requests.run_if(|| is_throttled.load(Ordering::Relaxed), served)).await {
        debug!(%error, "an API connection failed");
    }
}

/// Returns a request body that fails when the client stops sending it.
fn with_timeout(body: Incoming) -> Body {
    if body.is_end_stream() {
        return Body::empty();
    }
    Body::from_stream(
        unfold(body.into_data_stream(), async |mut chunks| {
            let chunk = match timeout(IDLE_TIMEOUT, chunks.next()).await {
                Ok(chunk) => chunk?.map_err(io::Error::other),
                Err(elapsed) => Err(elapsed.into()),
            };
            Some((chunk, chunks))
        })
        .fuse(),
    )
}

/// Returns a router for the API and the console, with access control and the common response headers.
///
/// A router cannot see its connections. Only [`crate::serve`] checks the local user and the `Host` header.
fn router(api: Api) -> Router {
    let (router, document) = crate::openapi::routes().split_for_parts();
    api.shared.metrics.add_routes(document.paths.paths.keys());
    let document = Arc::new(crate::openapi::finish(document));
    router
        .merge(crate::console::routes())
        .fallback(middleware::no_route)
        .method_not_allowed_fallback(middleware::no_method)
        // Outermost first. Each further call of `layer` would box every route again, and each request clones those boxes.
        .layer((
            axum::middleware::from_fn_with_state(api.clone(), middleware::finish),
            axum::middleware::from_fn_with_state(api.clone(), crate::access::check),
            axum::Extension(document),
            axum::extract::DefaultBodyLimit::max(crate::limits::BODY_BYTES_MAX),
        ))
        .with_state(api)
}
