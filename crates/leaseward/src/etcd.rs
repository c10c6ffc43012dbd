//! The etcd v3 API of an embedded node, for existing etcd clients.

use std::net::SocketAddr;

use leaseward_core::{Cluster, Result};
use leaseward_http::HttpServer;

/// Serves the etcd v3 API over gRPC and JSON in the background, with the node's certificate and the same access rules as
/// the daemon. Port 0 picks a free port. The node's entry in etcd's member list gets this address.
///
/// # Errors
/// As [`http::serve`](crate::http::serve).
pub async fn serve(cluster: &Cluster, listen: SocketAddr) -> Result<HttpServer> {
    let started = leaseward_http::internal::serve_beside(cluster, listen, |voter, bound, stop| {
        leaseward_etcd::internal::serve(voter.replica().clone(), bound, None, stop)
    });
    started.await
}
