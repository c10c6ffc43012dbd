//! Serves the API's ports while the node behind them is opening or has failed.
//!
//! Invariants:
//! - `/livez` succeeds, because a restart of the process would not help, and would interrupt the machine's renewals.
//! - Every other request gets `LW0501`, after which clients of every release try another node.
//! - Each connection serves one request, so that no client stays here once the node is back.

use axum::Router;
use axum::http::{StatusCode, Uri, header};
use axum::response::IntoResponse;
use leaseward_core::CancellationToken;
use leaseward_raft::tls::Tls;
use leaseward_state::Code;
use tokio::net::{TcpListener, UnixListener};

use super::middleware::write_problem;
use super::{Server, local, serve_until};
use crate::problem;

/// Refuses requests on a TCP port with `reason`, until the future is dropped.
pub async fn serve_unopened(listener: TcpListener, tls: Tls, reason: String) {
    serve_until(listener, Server::with_router(Some(tls), router(&reason)), CancellationToken::new()).await;
}

/// As [`serve_unopened`], on the local socket of the user `own`.
pub async fn serve_unopened_local(listener: UnixListener, own: u32, reason: String) {
    local::run(listener, Server::with_router(None, router(&reason)), own).await;
}

fn router(reason: &str) -> Router {
    const CLOSE: [(header::HeaderName, &str); 1] = [(header::CONNECTION, "close")];
    let mut problem = problem::of(Code::Unavailable, format!("this node is out of service: {reason}"));
    "try another node; this one retries by itself, and its machine keeps its servers".clone_into(&mut problem.hint);
    Router::new().fallback(move |uri: Uri| async move {
        if uri.path() == "/livez" {
            return (CLOSE, "ok\n").into_response();
        }
        let mut response = (StatusCode::SERVICE_UNAVAILABLE, CLOSE).into_response();
        write_problem(&mut response, &problem);
        response
    })
}
