//! Opens streams to nodes, in plaintext or with TLS.
//!
//! Invariants:
//! - A failed handshake never falls back to plaintext, and an access token is sent only over TLS.
//! - Once a machine prefers TLS, its plaintext streams fail at their next write, so their users reconnect with TLS.

#[cfg(feature = "server")]
mod migrating;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use crate::limits::HELLO_TIMEOUT;
use crate::net::path::Path;
use crate::net::transport::{Duplex, Transport};
use crate::net::yielding::Yielding;
use crate::runtime::BoxedFuture;
use crate::tls::tokens::Secret;
use crate::tls::{ClientTls, Port};

/// How a caller connects and identifies itself.
#[derive(Clone)]
#[non_exhaustive]
pub enum Connector {
    /// Plaintext, without an identity.
    Plain(Transport),
    /// Mutual TLS, as a machine.
    #[cfg(feature = "server")]
    Machine(crate::tls::Tls),
    /// Plaintext until the machine is enrolled and its cluster prefers TLS, and then as [`Connector::Machine`].
    #[cfg(feature = "server")]
    Migrating(Transport, crate::tls::Tls),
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
    /// Returns whether its streams reach only nodes with a certificate of this machine's cluster.
    #[cfg(feature = "server")]
    pub(crate) fn verifies_nodes(&self) -> bool {
        // A simulated network has no TLS, and no host that pretends to be another.
        #[cfg(feature = "simulation")]
        if crate::runtime::simulation::host().is_some() {
            return true;
        }
        match self {
            Self::Machine(_) => true,
            Self::Migrating(_, tls) => migrating::prefers_tls(tls),
            Self::Plain(_) | Self::Program(..) | Self::Custom(_) => false,
        }
    }

    /// Returns a stream to a peer address (`host:port`).
    ///
    /// # Errors
    /// As [`Transport::connect`] and [`ClientTls::connect`].
    pub async fn connect(&self, address: &str) -> io::Result<Box<dyn Duplex>> {
        self.connect_on(address, &Path::default()).await
    }

    pub(super) async fn connect_on(&self, address: &str, path: &Path) -> io::Result<Box<dyn Duplex>> {
        let client = match self {
            Self::Plain(transport) => return transport.connect_on(address, path).await,
            Self::Custom(dialer) => {
                let stream = dialer.dial(address).await?;
                path.record_reached(Duration::ZERO);
                return Ok(Box::new(Yielding::new(stream, path.clone())));
            }
            #[cfg(feature = "server")]
            Self::Migrating(transport, tls) if !migrating::prefers_tls(tls) => {
                let stream = transport.connect_on(address, path).await?;
                return Ok(Box::new(migrating::UntilTls { stream, tls: tls.clone() }));
            }
            #[cfg(feature = "server")]
            Self::Machine(tls) | Self::Migrating(_, tls) => tls.enrolled().map_err(io::Error::other)?.client.clone(),
            Self::Program(client, _) => client.clone(),
        };
        let stream = Transport::PlainAnywhere.connect_on(address, path).await?;
        Ok(Box::new(timeout(HELLO_TIMEOUT + path.allowance(), client.connect(Port::Peer, address, stream)).await??))
    }
}
