//! Listens to ARP and neighbour advertisements, to probe gateways and to notice address conflicts.
//!
//! Invariant: a gateway probe comes from this machine's own address. Without one it would look like duplicate address
//! detection, and could keep a restarting gateway from taking its address.

use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::time::Duration;

use nix::sys::socket::{setsockopt, sockopt};
use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, eth, ipproto, recv, send, socket_with,
};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::time::{Instant, timeout_at};

use super::frame::{self, Mac};
use super::link::Link;
use super::wire;
use crate::limits::PROBE_FRAME_BYTES_MAX;
use crate::os::kernel;

/// Time between gateway probes. Routers limit the rate at which they answer.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// Unanswered probes in a row after which a gateway is unreachable.
const PROBE_MISSES: u32 = 3;

/// Receives the claims of neighbours to addresses of one family.
pub(super) struct Listener {
    socket: AsyncFd<OwnedFd>,
    is_ipv4: bool,
}

impl Listener {
    pub(super) fn open(link: &Link, is_ipv4: bool) -> io::Result<Self> {
        let socket = if is_ipv4 {
            wire::open(link, Some(eth::ARP))?
        } else {
            // A packet socket would copy all IPv6 traffic.
            let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
            let socket = socket_with(AddressFamily::INET6, SocketType::RAW, flags, Some(ipproto::ICMPV6))?;
            setsockopt(&socket, sockopt::BindToDevice, &link.name.as_str().into())?;
            socket
        };
        Ok(Self { socket: kernel::watch(socket)?, is_ipv4 })
    }

    /// Returns the next claim. Cancel safe.
    pub(super) async fn next(&self) -> io::Result<(IpAddr, Mac)> {
        let mut bytes = [0; PROBE_FRAME_BYTES_MAX];
        let parse = if self.is_ipv4 { frame::arp_claim } else { frame::advertised_claim };
        loop {
            tokio::task::consume_budget().await;
            let read = |socket: &OwnedFd| Ok(recv(socket, &mut bytes[..], RecvFlags::DONTWAIT)?.0);
            let length = match self.socket.async_io(Interest::READABLE, read).await {
                // The socket works again when the interface comes up.
                Err(error) if error.raw_os_error() == Some(libc::ENETDOWN) => continue,
                length => length?,
            };
            if let Some(claim) = parse(&bytes[..length]) {
                return Ok(claim);
            }
        }
    }
}

/// Probes a gateway until cancelled, and passes each verdict on its reachability to `report`.
pub(super) async fn probe_gateway(
    link: &Link,
    source: Option<IpAddr>,
    gateway: IpAddr,
    report: impl Fn(bool),
) -> io::Result<()> {
    let query = link.mac.zip(source).and_then(|(mac, source)| frame::query(mac, source, gateway));
    let query = query.ok_or_else(|| io::Error::other("the interface needs Ethernet and an address of that family"))?;
    let listener = Listener::open(link, gateway.is_ipv4())?;
    let sender = wire::open(link, None)?;

    let mut misses = 0_u32;
    loop {
        // A probe that cannot be sent counts as unanswered.
        send(&sender, &query, SendFlags::DONTWAIT).ok();
        let until = Instant::now() + PROBE_INTERVAL;
        misses = misses.saturating_add(1);
        while let Ok(claim) = timeout_at(until, listener.next()).await {
            if claim?.0 == gateway {
                misses = 0;
            }
            if Instant::now() >= until {
                break;
            }
        }
        if misses == 0 || misses >= PROBE_MISSES {
            report(misses == 0);
        }
    }
}
