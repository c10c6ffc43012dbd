//! Recognizes a caller by its first message alone, for a node that has no cluster and no certificate.

use tokio::net::TcpStream;
use tokio_rustls::LazyConfigAcceptor;

use crate::net::caller::HANDSHAKE;
use crate::net::frame;
use crate::net::wire::Hello;
use crate::tls::FROM_MACHINE;

/// Returns whether the caller claims to be a node of a cluster or, over TLS, any of its machines. Sends nothing.
pub async fn is_from_a_cluster(mut stream: TcpStream) -> bool {
    let mut first = [0];
    if stream.peek(&mut first).await.is_ok() && first == [HANDSHAKE] {
        let handshake = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), stream).await;
        return handshake
            .is_ok_and(|start| start.client_hello().alpn().into_iter().flatten().any(|name| name == FROM_MACHINE));
    }
    frame::read::<Hello>(&mut stream, frame::HELLO).await.is_ok_and(|hello| hello.node.is_some())
}
