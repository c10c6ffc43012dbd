//! The etcd v3 API of an embedded node, for existing etcd clients.

use std::net::SocketAddr;

use leaseward_core::{Cluster, Result};
use leaseward_etcd::Endpoint;
use leaseward_http::HttpServer;

/// Serves the etcd v3 API over gRPC and JSON in the background, with the node's certificate and the same access rules as
/// the daemon. Port 0 picks a free port. The node's entry in etcd's member list gets this address, and its
/// certificate covers it.
///
/// # Errors
/// As [`http::serve`](crate::http::serve).
pub async fn serve(cluster: &Cluster, listen: SocketAddr) -> Result<HttpServer> {
    let started = leaseward_http::serve_with_embedded_node(cluster, listen, |voter, (listener, listen), stop| {
        let endpoint = Endpoint { listen, advertise: None, allows_tls12: false };
        leaseward_etcd::serve(voter.replica().clone(), listener, endpoint, stop)
    });
    started.await
}
