//! Opens streams to nodes, in plaintext or with TLS.
//!
//! Invariants:
//! - A failed handshake never falls back to plaintext, and an access token is sent only over TLS.
//! - Once a machine prefers TLS, its plaintext streams fail at their next write, so their users reconnect with TLS.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use leaseward_state::tls::TlsMode;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::timeout;

use crate::limits::HELLO_TIMEOUT;
use crate::net::transport::{Duplex, Transport};
use crate::runtime::BoxedFuture;
use crate::tls::tokens::Secret;
use crate::tls::{ClientTls, Port, Tls};

/// How a caller connects and identifies itself.
#[derive(Clone)]
#[non_exhaustive]
pub enum Connector {
    /// Plaintext, without an identity.
    Plain(Transport),
    /// Mutual TLS, as a machine.
    Machine(Tls),
    /// Plaintext until the machine is enrolled and its cluster prefers TLS, and then as [`Connector::Machine`].
    Migrating(Transport, Tls),
    /// TLS, as a program with this access token. Without a token, the caller can only enrol.
    Program(ClientTls, Option<Secret>),
    /// Streams from the caller, without an identity. Tests use this to inject network faults.
    Custom(Arc<dyn Dial>),
}

/// Opens the streams of [`Connector::Custom`].
pub trait Dial: Send + Sync {
    /// Returns a stream to a peer address (`host:port`).
    fn dial<'a>(&'a self, address: &'a str) -> BoxedFuture<'a, io::Result<Box<dyn Duplex>>>;
}

impl From<Transport> for Connector {
    fn from(transport: Transport) -> Self {
        Self::Plain(transport)
    }
}

impl Connector {
    /// Returns a stream to a peer address (`host:port`).
    ///
    /// # Errors
    /// As [`Transport::connect`] and [`ClientTls::connect`].
    pub async fn connect(&self, address: &str) -> io::Result<Box<dyn Duplex>> {
        let client = match self {
            Self::Plain(transport) => return transport.connect(address).await,
            Self::Custom(dialer) => return dialer.dial(address).await,
            Self::Migrating(transport, tls) if !prefers_tls(tls) => {
                return Ok(Box::new(UntilTls { stream: transport.connect(address).await?, tls: tls.clone() }));
            }
            Self::Machine(tls) | Self::Migrating(_, tls) => tls.enrolled().map_err(io::Error::other)?.client.clone(),
            Self::Program(client, _) => client.clone(),
        };
        let stream = Transport::PlainAnywhere.connect(address).await?;
        Ok(Box::new(timeout(HELLO_TIMEOUT, client.connect(Port::Peer, address, stream)).await??))
    }
}

fn prefers_tls(tls: &Tls) -> bool {
    tls.mode() >= Some(TlsMode::Prefer)
}

struct UntilTls {
    stream: Box<dyn Duplex>,
    tls: Tls,
}

impl AsyncRead for UntilTls {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for UntilTls {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if prefers_tls(&self.tls) {
            return Poll::Ready(Err(io::Error::other("reconnecting with TLS")));
        }
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
