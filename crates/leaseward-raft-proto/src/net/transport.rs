//! TCP streams between nodes. A [`Connector`](super::connector::Connector) adds TLS.
//!
//! Invariants:
//! - An unencrypted stream leaves the machine only if the operator has allowed it.
//! - A stream to a machine that lost power fails within seconds.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::task::Poll;

use rustix::net::sockopt;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, timeout, timeout_at};

use crate::limits::{
    ACCEPT_BACKLOG, CONNECT_TIMEOUT, CONNECT_WAIT, TCP_KEEPALIVE_INTERVAL, TCP_KEEPALIVE_PROBES, UNACKNOWLEDGED_MAX,
};
use crate::net::path::Path;
use crate::net::resolver::resolve;
use crate::net::yielding::Yielding;
use crate::runtime::BoxedFuture;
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
        self.connect_on(address, &Path::default()).await
    }

    pub(super) async fn connect_on(self, address: &str, path: &Path) -> io::Result<Box<dyn Duplex>> {
        #[cfg(feature = "simulation")]
        if let Some(host) = simulation::host() {
            let socket = first_to_accept(&[address], path, |address| host.connect_socket(address)).await?;
            return Ok(Box::new(Yielding::new(socket, path.clone())));
        }

        let addresses = timeout(CONNECT_TIMEOUT, resolve(address)).await??;
        let connect = |address| -> BoxedFuture<'static, _> {
            Box::pin(async move {
                self.check(address)?;
                TcpStream::connect(address).await
            })
        };
        let stream = first_to_accept(&addresses, path, connect).await?;
        prepare(&stream)?;
        Ok(Box::new(Yielding::new(stream, path.clone())))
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

/// Tries a host's addresses in turn. While none responds, starts a further attempt every [`CONNECT_WAIT`] and keeps the
/// earlier ones: a near host may have lost a packet, and a distant one is still responding.
async fn first_to_accept<A: Copy, S>(
    addresses: &[A],
    path: &Path,
    connect: impl Fn(A) -> BoxedFuture<'static, io::Result<S>>,
) -> io::Result<S> {
    let deadline = Instant::now() + CONNECT_TIMEOUT;
    let (mut untried, mut attempts) = (VecDeque::from_iter(0..addresses.len()), Vec::new());
    let mut last_error = io::Error::new(io::ErrorKind::NotFound, "the name does not resolve to an IP address");
    while let Some(index) = untried.pop_front() {
        untried.push_back(index);
        attempts.push((index, Instant::now(), connect(addresses[index])));

        let first_to_end = poll_fn(|context| {
            let ended = attempts.iter_mut().find_map(|(index, began, attempt)| match attempt.as_mut().poll(context) {
                Poll::Ready(result) => Some((*index, began.elapsed(), result)),
                Poll::Pending => None,
            });
            ended.map_or(Poll::Pending, Poll::Ready)
        });
        match timeout_at(deadline.min(Instant::now() + CONNECT_WAIT), first_to_end).await {
            Ok((_, took, Ok(stream))) => {
                path.record_reached(took);
                return Ok(stream);
            }
            Ok((failed, _, Err(error))) => {
                untried.retain(|index| *index != failed);
                attempts.retain(|(index, ..)| *index != failed);
                last_error = error;
            }
            Err(elapsed) if Instant::now() >= deadline => return Err(elapsed.into()),
            Err(_) => {}
        }
    }
    Err(last_error)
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

    pub(crate) fn ready_as<S: Duplex + 'static>(
        self,
        wrap: impl FnOnce(TcpStream) -> S,
    ) -> io::Result<Box<dyn Duplex>> {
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
    sockopt::set_tcp_keepidle(stream, TCP_KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepintvl(stream, TCP_KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(stream, TCP_KEEPALIVE_PROBES)?;
    sockopt::set_tcp_user_timeout(stream, UNACKNOWLEDGED_MAX.as_millis() as u32)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::sleep;

    use super::*;

    /// Each address responds after so many milliseconds, and accepts or not. Returns the round trip and the total time.
    async fn connect(addresses: &[(u64, bool)]) -> (Option<u128>, u128) {
        let (path, began) = (Path::default(), Instant::now());
        let accepted = first_to_accept(addresses, &path, |(millis, accepts)| {
            Box::pin(async move {
                sleep(Duration::from_millis(millis)).await;
                accepts.ok_or_else(|| io::ErrorKind::ConnectionRefused.into())
            })
        });
        (accepted.await.ok().map(|()| path.round_trip().as_millis()), began.elapsed().as_millis())
    }

    #[tokio::test(start_paused = true)]
    async fn distant_host_is_awaited_and_a_silent_address_hides_no_other() {
        assert_eq!(connect(&[(1_700, true)]).await, (Some(1_700), 1_700));
        assert_eq!(connect(&[(60_000, true), (2, true)]).await, (Some(2), 502));
        assert_eq!(connect(&[(1, false), (2, true)]).await, (Some(2), 3));
        assert_eq!(connect(&[(1, false), (2, false)]).await, (None, 3));
        assert_eq!(connect(&[(60_000, true), (1, false)]).await, (None, 3_000));
    }
}
