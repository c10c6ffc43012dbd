//! Serves the API and the console from a node that is embedded in a program.

use std::net::SocketAddr;
use std::sync::Arc;

use leaseward_core::internal::{Background, Voter};
use leaseward_core::{CancellationToken, Cluster, Code, Error, Result};
use leaseward_raft::BoxedFuture;
use leaseward_raft::net::transport::Transport;
use tokio::net::TcpListener;
use tracing::info;

use crate::api::Api;
use crate::listener::{Server, serve_until};

/// Serves the HTTP API and the console of an embedded node in the background, with the node's certificate and the same
/// access rules as the daemon. Port 0 picks a free port.
///
/// # Errors
/// [`Error::Start`] with `LW0600` if the address cannot be bound. With `LW0104` if the handle has no embedded node, or
/// if the address is not a loopback address and the node has neither TLS nor `Builder::plain`.
pub async fn serve_embedded(cluster: &Cluster, listen: SocketAddr) -> Result<HttpServer> {
    let started = serve_with_embedded_node(cluster, listen, |voter, (listener, address), stop| {
        info!(%address, "API listening");
        let api = Api::new(voter.replica().clone(), Arc::new(voter.content().clone()));
        Box::pin(serve_until(listener, Server::new(api), stop))
    });
    started.await
}

/// Binds a port, and runs `serve` on it until the embedded node stops.
///
/// # Errors
/// As [`serve_embedded`].
pub async fn serve_with_embedded_node(
    cluster: &Cluster,
    listen: SocketAddr,
    serve: fn(&Voter, (TcpListener, SocketAddr), CancellationToken) -> BoxedFuture<'static, ()>,
) -> Result<HttpServer> {
    let failed = |code: Code, reason: &str| Error::Start {
        code: code.into(),
        why: format!("cannot serve the API on {listen}: {reason}"),
    };

    let Some(voter) = cluster.voter() else {
        return Err(failed(Code::BadValue, "this handle has no embedded node; start one with `Cluster::builder`"));
    };
    let replica = voter.replica();
    let has_certificate = replica.tls().is_some_and(|tls| tls.credentials().is_some());
    if !listen.ip().is_loopback() && !has_certificate && replica.transport() != Transport::PlainAnywhere {
        let reason =
            "other machines would connect without TLS; use a loopback address, `Builder::tls` or `Builder::plain`";
        return Err(failed(Code::BadValue, reason));
    }

    let bound = TcpListener::bind(listen).await.and_then(|listener| Ok((listener.local_addr()?, listener)));
    let (address, listener) = bound.map_err(|error| failed(Code::Io, &format!("{error}; choose another address")))?;

    let node = cluster.clone();
    let task = Background::spawn(cluster.client(), |stop| {
        let served = serve(voter, (listener, address), stop.clone());
        async move {
            let stop_with_node = async {
                stop.run_until_cancelled(node.stopped()).await;
                stop.cancel();
            };
            tokio::join!(served, stop_with_node);
            Ok(())
        }
    });
    Ok(HttpServer { address, task })
}

/// A running HTTP server. It stops when it is dropped, or when the node shuts down or fails.
#[must_use = "the server stops when it is dropped"]
#[derive(Debug)]
pub struct HttpServer {
    address: SocketAddr,
    task: Background,
}

impl HttpServer {
    /// Returns the address on which the server listens.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Closes the port, gives requests in progress a second to finish, and closes all connections. Cancel safe.
    pub async fn stop(self) {
        self.task.stop().await.ok();
    }
}
