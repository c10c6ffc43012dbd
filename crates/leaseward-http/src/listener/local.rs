//! Serves the API on a UNIX socket to root and one other local user, identified by peer credentials.
//!
//! Invariant: all other users are refused, whatever the socket's mode.

use std::io;

use axum::extract::connect_info::Connected;
use axum::serve::{IncomingStream, Listener};
use leaseward_raft::runtime::BoxedFuture;
use tokio::net::unix::SocketAddr;
use tokio::net::{UnixListener, UnixStream};
use tracing::{debug, warn};

use crate::access::source::Source;
use crate::api::Api;
use crate::listener::router;

/// Serves the API to root and to the user `own` until the future is dropped.
///
/// # Errors
/// Those of the listener; none in practice, as failed connections are skipped.
pub fn serve_local(listener: UnixListener, api: Api, own: u32) -> BoxedFuture<'static, io::Result<()>> {
    Box::pin(async move {
        // The kernel says who they are: no token could say more.
        let router = router(api);
        axum::serve(RestrictedListener { listener, own }, router.into_make_service_with_connect_info::<Source>()).await
    })
}

/// A listener that accepts connections only from root and one other user.
struct RestrictedListener {
    listener: UnixListener,
    own: u32,
}

impl Listener for RestrictedListener {
    type Io = UnixStream;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (UnixStream, SocketAddr) {
        loop {
            let (stream, address) = Listener::accept(&mut self.listener).await;
            match stream.peer_cred() {
                Ok(peer) if may_ask(peer.uid(), self.own) => return (stream, address),
                Ok(peer) => warn!(
                    uid = peer.uid(),
                    "refused a local socket connection: the user is neither root nor the agent's user"
                ),
                Err(error) => debug!(%error, "refused a local socket connection: cannot read peer credentials"),
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

impl Connected<IncomingStream<'_, RestrictedListener>> for Source {
    fn connect_info(stream: IncomingStream<'_, RestrictedListener>) -> Self {
        stream.io().peer_cred().map_or(Self::Unknown, |peer| Self::Socket(peer.uid()))
    }
}

fn may_ask(peer: u32, own: u32) -> bool {
    peer == 0 || peer == own
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_and_the_owner_may_ask() {
        assert!(may_ask(0, 107) && may_ask(107, 107) && may_ask(0, 0));
        assert!(!may_ask(1_000, 107) && !may_ask(107, 0));
    }
}
