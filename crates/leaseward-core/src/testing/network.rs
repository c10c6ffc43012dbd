//! The network of a test cluster: loopback TCP with partitions.
//!
//! Invariant: a partition is silent, as a real one is. Streams stall in both directions, and resume when it heals.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use leaseward_raft::BoxedFuture;
use leaseward_raft::net::connector::{Connector, Dial};
use leaseward_raft::net::transport::{Duplex, Transport};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;

/// One node's place in the network.
pub(super) struct Host {
    pub(super) address: String,
    pub(super) is_up: bool,
    /// Only hosts on the same side reach each other.
    pub(super) side: usize,
}

pub(super) type Network = watch::Sender<Vec<Host>>;

/// Returns the connector of a node and of its handle.
pub(super) fn connector(network: &Network, from: usize) -> Connector {
    Connector::Custom(Arc::new(Dialer { network: network.clone(), from }))
}

struct Dialer {
    network: Network,
    from: usize,
}

impl Dial for Dialer {
    fn dial<'a>(&'a self, address: &'a str) -> BoxedFuture<'a, io::Result<Box<dyn Duplex>>> {
        Box::pin(async move {
            let to = self.network.borrow().iter().position(|host| host.address == address);
            // The test may have added a node of its own, which no partition affects.
            let route = Route { from: self.from, to: to.unwrap_or(self.from) };
            if !route.is_open(&self.network.borrow()) {
                return Err(io::ErrorKind::HostUnreachable.into());
            }
            if !self.network.borrow()[route.to].is_up {
                return Err(io::ErrorKind::ConnectionRefused.into());
            }
            let stream = Transport::PlainLoopback.connect(address).await?;
            let gate = || Gate { network: self.network.clone(), route, healed: None };
            Ok(Box::new(GatedStream { stream, reads: gate(), writes: gate() }) as Box<dyn Duplex>)
        })
    }
}

#[derive(Clone, Copy)]
struct Route {
    from: usize,
    to: usize,
}

impl Route {
    fn is_open(self, hosts: &[Host]) -> bool {
        hosts[self.from].side == hosts[self.to].side
    }
}

/// Stalls one direction of a stream during a partition.
struct Gate {
    network: Network,
    route: Route,
    healed: Option<BoxedFuture<'static, ()>>,
}

impl Gate {
    fn poll_open(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while !self.route.is_open(&self.network.borrow()) {
            let (mut hosts, route) = (self.network.subscribe(), self.route);
            let healed = async move { drop(hosts.wait_for(|hosts| route.is_open(hosts)).await) };
            ready!(self.healed.get_or_insert_with(|| Box::pin(healed)).as_mut().poll(cx));
            self.healed = None;
        }
        Poll::Ready(())
    }
}

struct GatedStream {
    stream: Box<dyn Duplex>,
    reads: Gate,
    writes: Gate,
}

impl AsyncRead for GatedStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        ready!(self.reads.poll_open(cx));
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for GatedStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.writes.poll_open(cx));
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
