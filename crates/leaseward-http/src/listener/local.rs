//! Serves the API on a UNIX socket to root and one other local user, identified by peer credentials.
//!
//! Invariant: all other users are refused, whatever the socket's mode.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;

use axum::serve::Listener;
use leaseward_core::CancellationToken;
use leaseward_os::TaskSet;
use leaseward_raft::net::local_slots;
use leaseward_raft::runtime::BoxedFuture;
use tokio::net::{UnixListener, UnixStream};
use tracing::{debug, warn};

use super::{Server, exchange};
use crate::access::source::Source;
use crate::api::Api;
use crate::limits::CONNECTIONS_MAX;

/// Serves the API to root and to the user `own` until the future is dropped.
///
/// # Errors
/// Those of the listener; none in practice, as failed connections are skipped.
pub fn serve_local(listener: UnixListener, api: Api, own: u32) -> BoxedFuture<'static, io::Result<()>> {
    Box::pin(async move { match run(listener, Server::new(api), own).await {} })
}

pub(super) async fn run(mut listener: UnixListener, server: Arc<Server>, own: u32) -> Infallible {
    let (slots, mut connections) = (local_slots(CONNECTIONS_MAX), TaskSet::new());
    loop {
        let (stream, user) = accept(&mut listener, own).await;
        while connections.try_join_next().is_some() {}
        if let Some(slot) = slots.admit().await {
            let (stream, source) = (Box::new(slot.track(stream)), Source::Socket(user));
            connections.spawn(exchange(stream, source, slot, Arc::clone(&server), CancellationToken::new()));
        }
    }
}

/// Returns the next connection from root or from `own`, with its user.
async fn accept(listener: &mut UnixListener, own: u32) -> (UnixStream, u32) {
    loop {
        let (stream, _) = Listener::accept(listener).await;
        match stream.peer_cred() {
            Ok(peer) if is_allowed(peer.uid(), own) => return (stream, peer.uid()),
            Ok(peer) => warn!(
                uid = peer.uid(),
                "refused a local socket connection: the user is neither root nor the agent's user"
            ),
            Err(error) => debug!(%error, "refused a local socket connection: cannot read peer credentials"),
        }
    }
}

fn is_allowed(peer: u32, own: u32) -> bool {
    peer == 0 || peer == own
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_and_owner_are_allowed() {
        assert!(is_allowed(0, 107) && is_allowed(107, 107) && is_allowed(0, 0));
        assert!(!is_allowed(1_000, 107) && !is_allowed(107, 0));
    }
}
