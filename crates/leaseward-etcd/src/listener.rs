//! The etcd port: HTTP/1.1 and HTTP/2, with or without TLS.
//!
//! Invariants:
//! - A connection and all of its calls are one task. Responses that are ready together leave in one write, and a closed
//!   connection frees everything at once.
//! - These tasks take turns on at most half of the worker threads, so consensus and agents' renewals overtake them.

use std::convert::Infallible;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use leaseward_os::TaskSet;
use leaseward_raft::limits::PLAINTEXT_LISTED_FOR;
use leaseward_raft::net::caller::starts_handshake;
use leaseward_raft::net::origin::Origin;
use leaseward_raft::net::slots::Slot;
use leaseward_raft::net::transport::Duplex;
use leaseward_raft::net::{Throttle, borrowing_slots};
use leaseward_raft::tls::{Tls, accept_etcd_client};
use leaseward_raft::{BoxedFuture, Replica};
use rustix::net::sockopt;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info};

use crate::access::Peer;
use crate::advertise::Endpoint;
use crate::authority::AnyAuthority;
use crate::body::Body;
use crate::limits::{
    ACCEPT_BACKLOG, BATCH_BYTES, CALLS_MAX, CHECK_INTERVAL, CONNECTIONS_MAX, DRAIN_TIMEOUT, PROBE_INTERVAL, STREAMS_MAX,
};
use crate::multiplex::Calls;
use crate::node::Node;
use crate::routes::handle;

/// Serves the etcd API until `stop` is cancelled.
pub fn serve(
    replica: Replica,
    listener: TcpListener,
    endpoint: Endpoint,
    stop: CancellationToken,
) -> BoxedFuture<'static, ()> {
    Box::pin(async move {
        endpoint.hosts().into_iter().for_each(|host| replica.certify_host(host));
        let (slots, capacity) = borrowing_slots(CONNECTIONS_MAX);
        let throttle = Arc::new(Throttle::default());
        let (node, mut tasks) = Node::start(replica, endpoint, capacity, stop.clone());
        let (mut connections, open) = (TaskSet::new(), node.metrics.in_use.with_label_values(&["connections"]));
        // Listening again only changes the backlog.
        rustix::net::listen(&listener, ACCEPT_BACKLOG).ok();
        info!(address = %node.endpoint.listen, "etcd API listening");

        loop {
            open.set(connections.len() as i64);
            let accepted = tokio::select! {
                () = stop.cancelled() => break,
                Some(_) = connections.join_next() => continue,
                accepted = listener.accept() => accepted,
            };
            let Ok((stream, _)) = accepted else {
                // An error such as a lack of file descriptors would recur at once.
                sleep(CHECK_INTERVAL).await;
                continue;
            };

            if *node.is_out_of_service.borrow() {
                continue;
            }
            let Some(slot) = slots.admit().await else { continue };
            let (node, throttle) = (Arc::clone(&node), Arc::clone(&throttle));
            connections.spawn(async move {
                if let Some(Err(error)) = slot.run(throttle.run(pin!(connection(&node, stream, &slot)))).await {
                    debug!(%error, "a connection of the etcd API failed");
                }
            });
        }

        // Refuse new connections, and give the open ones a limited time to finish.
        drop(listener);
        timeout(DRAIN_TIMEOUT, async { while connections.join_next().await.is_some() {} }).await.ok();
        connections.shutdown().await;
        tasks.shutdown().await;
        node.replica.set_etcd_limits(Vec::new());
    })
}

/// Performs the TLS handshake, if the client starts one and this node has a certificate.
async fn accept(node: &Node, stream: TcpStream) -> io::Result<(Box<dyn Duplex>, Arc<Peer>)> {
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(&stream, true)?;
    sockopt::set_tcp_keepidle(&stream, PROBE_INTERVAL)?;
    sockopt::set_tcp_keepintvl(&stream, PROBE_INTERVAL)?;
    let wants_tls = starts_handshake(&stream).await?;
    let own = node.replica.tls().filter(|_| wants_tls).and_then(Tls::credentials);
    let (origin, is_tls) = (Origin::of(&stream), own.is_some());
    let (stream, certified): (Box<dyn Duplex>, _) = match own {
        Some(own) => {
            let (stream, certified) = Box::pin(accept_etcd_client(&own, stream, node.endpoint.allows_tls12)).await?;
            (Box::new(stream), certified)
        }
        None => (Box::new(stream), None),
    };
    let (close, disconnect, share, principal) = Default::default();
    Ok((stream, Arc::new(Peer { origin, is_tls, certified, close, disconnect, share, principal })))
}

async fn connection(node: &Arc<Node>, stream: TcpStream, slot: &Slot) -> io::Result<()> {
    let (stream, peer) = accept(node, stream).await?;
    // Later reads are larger, and bypass this buffer.
    let mut stream = BufReader::with_capacity(4, stream);
    let is_http2 = match stream.fill_buf().await? {
        [] => return Ok(()),
        // An HTTP/2 connection starts with the preface `PRI * HTTP/2.0`.
        first => b"PRI ".starts_with(first),
    };

    let is_client = AtomicBool::new(is_http2);
    let served = exchange(node, stream, is_http2, |request| {
        is_client.store(true, Ordering::Relaxed);
        let (in_progress, node, peer) = (slot.request(), Arc::clone(node), Arc::clone(&peer));
        Box::pin(async move { Ok(handle(node, peer, request).await.map(|body| body.holding(in_progress))) })
    });

    // etcd's clients keep idle connections, so one is closed only to free a slot for another.
    let keep = async {
        loop {
            if !peer.is_tls {
                node.replica.note_plaintext(&peer.origin, None);
            }
            sleep(PLAINTEXT_LISTED_FOR * 4 / 5).await;
            if is_client.load(Ordering::Relaxed) {
                drop(slot.request());
            }
        }
    };

    let mut is_out_of_service = node.is_out_of_service.subscribe();
    let interrupted = async {
        tokio::select! {
            biased;
            () = peer.disconnect.cancelled() => Ok(()),
            () = node.disconnect.notified() => Ok(()),
            _ = async { is_out_of_service.wait_for(|is_out_of_service| *is_out_of_service).await.is_ok() } => Ok(()),
            () = peer.close.cancelled() => {
                node.metrics.stalled.inc();
                Err(io::Error::other("the client has stalled, and others need the memory that it holds"))
            }
            ended = keep => ended,
        }
    };

    // The set polls these rare conditions only when one of them has woken the task, and not for every request.
    let mut interrupted = FuturesUnordered::from_iter([interrupted]);
    tokio::select! {
        biased;
        Some(ended) = interrupted.next() => ended,
        ended = served => ended.map_err(io::Error::other),
    }
}

type Responding = BoxedFuture<'static, Result<Response<Body>, Infallible>>;
type Exchange<'a> = BoxedFuture<'a, hyper::Result<()>>;

fn exchange<'a>(
    node: &'a Node,
    stream: BufReader<Box<dyn Duplex>>,
    is_http2: bool,
    respond: impl Fn(Request<Incoming>) -> Responding + Send + 'a,
) -> Exchange<'a> {
    let service = service_fn(respond);
    if !is_http2 {
        let http = http1::Builder::new().max_buf_size(BATCH_BYTES).serve_connection(TokioIo::new(stream), service);
        return until_stopped(node, http, http1::Connection::graceful_shutdown);
    }
    let calls = Calls::default();
    let http = http2::Builder::new(calls.clone())
        // Above the port's own limits, which give an error where this one would make the client wait.
        .max_concurrent_streams((2 * (CALLS_MAX + STREAMS_MAX)) as u32)
        .max_pending_accept_reset_streams(CALLS_MAX)
        // A quarter of the connection's window, so a stream that is not read blocks no other.
        .initial_stream_window_size(256 << 10)
        .max_send_buf_size(BATCH_BYTES)
        .auto_date_header(false)
        .serve_connection(TokioIo::new(AnyAuthority::new(stream)), service);
    calls.run_with(until_stopped(node, http, http2::Connection::graceful_shutdown))
}

fn until_stopped<'a, C>(node: &'a Node, http: C, shut_down: fn(Pin<&mut C>)) -> Exchange<'a>
where
    C: Future<Output = hyper::Result<()>> + Send + 'a,
{
    Box::pin(async move {
        let mut http = pin!(http);
        if let Some(ended) = node.stop.child_token().run_until_cancelled(http.as_mut()).await {
            return ended;
        }
        shut_down(http.as_mut());
        http.await
    })
}
