//! Sends probes, announcements and tickle ACKs on raw sockets.
//!
//! Invariant: a probe has no side effects on any host, and is cancel safe.

use std::io;
use std::net::{IpAddr, SocketAddr, SocketAddrV6};
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::OnceLock;

use leaseward_os::spawn_blocking;
use leaseward_state::server::Connection;
use nix::sys::socket::MsgFlags;
use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, ipproto, recv, send, sendto, socket_with,
};
use tokio::io::unix::AsyncFd;
use tokio::time::{Instant, timeout_at};

use super::frame::{self, Mac};
use super::link::Link;
use super::segment;
use crate::limits::{ADDRESS_PROBE_WAIT, ADDRESS_PROBES, PROBE_FRAME_BYTES_MAX};
use crate::os::kernel;

/// One socket that sends the frames of all addresses, because closing a packet socket takes tens of milliseconds.
#[derive(Debug, Default)]
pub(super) struct Sender(OnceLock<OwnedFd>);

impl Sender {
    /// Sends an Ethernet frame, without blocking.
    pub(super) fn send(&self, link: &Link, frame: &[u8]) -> io::Result<()> {
        let socket = match self.0.get() {
            Some(socket) => socket,
            None => packet_socket().map(|opened| self.0.get_or_init(|| opened))?,
        };
        let to = kernel::link_address(link.index, u16::from_be_bytes([frame[12], frame[13]]));
        Ok(nix::sys::socket::sendto(socket.as_raw_fd(), frame, &to, MsgFlags::MSG_DONTWAIT).map(drop)?)
    }
}

/// Probes for `ip` on this link. Returns the first host that responds, or `None` after 90 ms. A link without neighbours
/// returns `None` at once.
pub(super) async fn holder(link: &Link, ip: IpAddr) -> io::Result<Option<Mac>> {
    let Some(local_mac) = link.mac else { return Ok(None) };
    let socket = kernel::watch(listen(link, if ip.is_ipv4() { libc::ETH_P_ARP } else { libc::ETH_P_IPV6 })?)?;
    let holder = probe(&socket, local_mac, ip).await;
    // Closing a packet socket blocks for tens of milliseconds.
    let socket = socket.into_inner();
    spawn_blocking(move || drop(socket));
    holder
}

async fn probe(socket: &AsyncFd<OwnedFd>, local_mac: Mac, ip: IpAddr) -> io::Result<Option<Mac>> {
    let mut frame = [0; PROBE_FRAME_BYTES_MAX];
    for _ in 0..ADDRESS_PROBES {
        send(socket.get_ref(), &frame::probe(local_mac, ip), SendFlags::DONTWAIT)?;
        let until = Instant::now() + ADDRESS_PROBE_WAIT;
        while let Ok(ready) = timeout_at(until, socket.readable()).await {
            let mut ready = ready?;
            match recv(socket.get_ref(), &mut frame[..], RecvFlags::DONTWAIT) {
                Ok((_, length)) => match frame::holder(&frame[..length.min(frame.len())], ip) {
                    Some(mac) if mac != local_mac => return Ok(Some(mac)),
                    _ => {}
                },
                Err(rustix::io::Errno::WOULDBLOCK) => ready.clear_ready(),
                Err(error) => return Err(error.into()),
            }
        }
    }
    Ok(None)
}

/// Sends a tickle ACK to each client of a former owner of an address on this link. An unreachable client is skipped.
pub(super) fn tickle(link: &Link, connections: &[Connection]) -> io::Result<()> {
    let Some(first) = connections.first() else { return Ok(()) };
    let family = if first.local.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let socket = socket_with(family, SocketType::RAW, SocketFlags::CLOEXEC, Some(ipproto::RAW))?;
    for Connection { local, peer } in connections {
        let Some(packet) = segment::tickle(*local, *peer) else { continue };
        // A raw socket needs the port to be 0. The kernel uses the interface only for a link-local client.
        let to: SocketAddr = match peer.ip() {
            IpAddr::V4(ip) => (ip, 0).into(),
            IpAddr::V6(ip) => SocketAddrV6::new(ip, 0, 0, link.index).into(),
        };
        sendto(&socket, &packet, SendFlags::DONTWAIT, &to).ok();
    }
    Ok(())
}

/// Opens a socket for the frames of one EtherType on a link.
pub(super) fn listen(link: &Link, protocol: i32) -> io::Result<OwnedFd> {
    // The socket has no protocol until it is bound, so it receives nothing from other links, and binding does not block.
    let socket = packet_socket()?;
    nix::sys::socket::bind(socket.as_raw_fd(), &kernel::link_address(link.index, protocol as u16))?;
    Ok(socket)
}

fn packet_socket() -> io::Result<OwnedFd> {
    Ok(socket_with(AddressFamily::PACKET, SocketType::RAW, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK, None)?)
}
