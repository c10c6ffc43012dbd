//! TCP streams between nodes. A [`Connector`](super::connector::Connector) adds TLS.
//!
//! Invariants:
//! - An unencrypted stream leaves the machine only if the operator has allowed it.
//! - A stream to a machine that lost power fails within seconds.

use std::io;
use std::net::SocketAddr;

use rustix::net::sockopt;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use crate::limits::{ACCEPT_BACKLOG, CONNECT_TIMEOUT, KEEPALIVE_EACH, KEEPALIVE_LOOKS, UNACKNOWLEDGED_MAX};
use crate::net::resolver::resolve;
#[cfg(feature = "simulation")]
use crate::runtime::simulation;

pub use crate::runtime::duplex::Duplex;

/// How streams are made.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Transport {
    /// Plain TCP, on loopback only.
    #[default]
    PlainLoopback,
    /// Plain TCP to any address: the operator is responsible for securing the network.
    PlainAnywhere,
}

impl Transport {
    /// Returns a stream to `address` (`host:port`).
    ///
    /// # Errors
    /// An I/O error, a timeout, or an address to which plaintext is not allowed.
    pub async fn connect(self, address: &str) -> io::Result<Box<dyn Duplex>> {
        #[cfg(feature = "simulation")]
        if let Some(host) = simulation::host() {
            return timeout(CONNECT_TIMEOUT, host.connect(address)).await?;
        }

        let connect = async {
            let mut last =
                io::Error::new(io::ErrorKind::NotFound, format!("{address} does not resolve to an IP address"));
            for address in resolve(address).await? {
                self.check(address)?;
                match TcpStream::connect(address).await {
                    Ok(stream) => return Ok(stream),
                    Err(error) => last = error,
                }
            }
            Err(last)
        };
        let stream = timeout(CONNECT_TIMEOUT, connect).await??;
        prepare(&stream)?;
        Ok(Box::new(stream))
    }

    /// Returns a listener on `address`.
    ///
    /// # Errors
    /// An I/O error, or an address on which plaintext is not allowed.
    pub async fn listen(self, address: SocketAddr) -> io::Result<Listener> {
        #[cfg(feature = "simulation")]
        if let Some(host) = simulation::host() {
            return host.listen(address).map(Listener::Simulated);
        }
        self.check(address)?;
        TcpListener::bind(address).await.and_then(with_backlog)
    }

    /// As [`Transport::listen`], on a socket that is already bound.
    #[doc(hidden)]
    pub fn adopt(self, bound: &std::net::TcpListener) -> io::Result<Listener> {
        self.check(bound.local_addr()?)?;
        bound.set_nonblocking(true)?;
        TcpListener::from_std(bound.try_clone()?).and_then(with_backlog)
    }

    fn check(self, address: SocketAddr) -> io::Result<()> {
        if self == Self::PlainAnywhere || address.ip().is_loopback() {
            return Ok(());
        }
        Err(io::Error::new(
            io::ErrorKind::PermissionDenied,
            format!(
                "{address} is not on loopback and this connection is not encrypted; enrol this machine with \
                 `leaseward init` or `leaseward join`, or set `tls.plain = true` on a network that you trust"
            ),
        ))
    }
}

fn with_backlog(listener: TcpListener) -> io::Result<Listener> {
    rustix::net::listen(&listener, ACCEPT_BACKLOG)?;
    Ok(Listener::Plain(listener))
}

/// Accepts connections.
pub enum Listener {
    /// Plain TCP.
    Plain(TcpListener),
    /// A simulated host's listener.
    #[cfg(feature = "simulation")]
    Simulated(Box<dyn simulation::Accept>),
}

impl From<TcpListener> for Listener {
    fn from(listener: TcpListener) -> Self {
        Self::Plain(listener)
    }
}

impl Listener {
    /// Returns the next stream and where it comes from. Cancel safe.
    ///
    /// # Errors
    /// An I/O error.
    pub async fn accept(&mut self) -> io::Result<(Accepted, SocketAddr)> {
        match self {
            Self::Plain(listener) => {
                let (stream, peer) = listener.accept().await?;
                Ok((Accepted::Plain(stream), peer))
            }
            #[cfg(feature = "simulation")]
            Self::Simulated(listener) => {
                let (stream, peer) = listener.accept().await?;
                Ok((Accepted::Simulated(stream), peer))
            }
        }
    }
}

/// An accepted stream.
pub enum Accepted {
    /// Plain TCP.
    Plain(TcpStream),
    /// A simulated host's stream.
    #[cfg(feature = "simulation")]
    Simulated(Box<dyn Duplex>),
}

impl Accepted {
    pub(crate) fn tcp(&self) -> Option<&TcpStream> {
        match self {
            Self::Plain(stream) => Some(stream),
            #[cfg(feature = "simulation")]
            Self::Simulated(_) => None,
        }
    }

    /// Returns the stream, ready for the first frame.
    ///
    /// # Errors
    /// The socket's options cannot be set.
    pub fn ready(self) -> io::Result<Box<dyn Duplex>> {
        self.ready_as(|stream| stream)
    }

    pub(crate) fn ready_as<S: Duplex + 'static>(self, wrap: fn(TcpStream) -> S) -> io::Result<Box<dyn Duplex>> {
        match self {
            Self::Plain(stream) => {
                prepare(&stream)?;
                Ok(Box::new(wrap(stream)))
            }
            #[cfg(feature = "simulation")]
            Self::Simulated(stream) => Ok(stream),
        }
    }
}

/// Disables Nagle's algorithm, and makes the kernel close the stream if the other machine disappears.
fn prepare(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, KEEPALIVE_EACH)?;
    sockopt::set_tcp_keepintvl(stream, KEEPALIVE_EACH)?;
    sockopt::set_tcp_keepcnt(stream, KEEPALIVE_LOOKS)?;
    sockopt::set_tcp_user_timeout(stream, UNACKNOWLEDGED_MAX.as_millis() as u32)?;
    Ok(())
}
