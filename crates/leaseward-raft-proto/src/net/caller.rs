//! Identifies the caller of an accepted connection. One port serves both TLS and plaintext.

use std::io;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::net::movable::Movable;
use crate::net::origin::Origin;
use crate::net::path::Path;
use crate::net::slots::Slot;
use crate::net::transport::{Accepted, Duplex};
use crate::net::yielding::Yielding;
use crate::tls::tokens::Bearer;
use crate::tls::{Certificate, Port, Tls, TlsError};

/// The first byte of a TLS handshake. Neither an envelope nor an HTTP request starts with it.
pub(super) const HANDSHAKE: u8 = 0x16;

/// The other side of a connection.
#[derive(Debug)]
pub struct Caller {
    /// The caller's address.
    pub origin: Origin,
    /// The credential that the caller presented.
    pub credential: Credential,
}

/// What a caller presented.
#[derive(Debug)]
pub enum Credential {
    /// Nothing, in plaintext.
    Plaintext,
    /// Nothing, over TLS.
    Anonymous,
    /// A certificate from a trusted CA. It may be revoked.
    Machine(Box<Certificate>),
    /// An access token, over TLS. It may be invalid.
    Program(Bearer),
    /// A credential that cannot be accepted.
    Invalid(TlsError),
}

/// Returns whether the caller starts a TLS handshake. Waits for its first byte, and does not consume it.
///
/// # Errors
/// An I/O error on the stream.
pub async fn starts_handshake(stream: &TcpStream) -> io::Result<bool> {
    let mut first = [0];
    Ok(stream.peek(&mut first).await? == 1 && first[0] == HANDSHAKE)
}

/// Performs the TLS handshake, if the caller starts one.
pub(crate) async fn accept(
    accepted: Accepted,
    slot: &Slot,
    tls: Option<Tls>,
    path: Path,
) -> io::Result<(Box<dyn Duplex>, Caller)> {
    let origin = accepted.tcp().map(Origin::of).unwrap_or_default();
    let tcp = accepted.tcp();
    let is_tls = match tcp {
        Some(stream) => starts_handshake(stream).await?,
        None => false,
    };
    let mut stream = slot.track(accepted.ready_as(|stream| Yielding::new(Movable::new(stream), path))?);
    if !is_tls {
        return Ok((Box::new(stream), Caller { origin, credential: Credential::Plaintext }));
    }

    let Some(credentials) = tls.and_then(|tls| tls.credentials()) else {
        // Any text tells the client that this is not TLS. Closing with unread bytes would reset the connection instead.
        stream.write_all(b"this node has no certificate\n").await?;
        stream.take(1 << 16).read_to_end(&mut Vec::new()).await?;
        return Err(io::Error::other("a caller tried TLS, but this node has no certificate"));
    };

    let (stream, presented) = credentials.accept(Port::Peer, stream).await?;
    let credential = match presented {
        None => Credential::Anonymous,
        Some(Ok(certificate)) => Credential::Machine(Box::new(certificate)),
        Some(Err(error)) => Credential::Invalid(error.about("the node refuses this machine")),
    };
    Ok((Box::new(stream), Caller { origin, credential }))
}
