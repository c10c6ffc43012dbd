//! Sends probes, announcements and tickle ACKs on raw sockets.
//!
//! Invariant: a probe has no side effects on any host, and is cancel safe.

use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use leaseward_os::spawn_blocking;
use nix::sys::socket::{SockaddrIn, SockaddrIn6};
use rustix::net::{
    AddressFamily, Protocol, RecvFlags, SendFlags, SocketFlags, SocketType, eth, ipproto, recv, send, socket_with,
};
use tokio::io::unix::AsyncFd;
use tokio::time::{Instant, timeout_at};

use super::frame::{
    Mac, {self},
};
use super::link::Link;
use super::{Connection, segment};
use crate::limits::{ADDRESS_PROBE_WAIT, ADDRESS_PROBES, PROBE_FRAME_BYTES_MAX};
use crate::os::kernel;

/// Probes for `ip` on this link. Returns the first host that responds, or `None` after 90 ms. A link without neighbours
/// returns `None` at once.
pub(super) async fn holder(link: &Link, ip: IpAddr) -> io::Result<Option<Mac>> {
    let Some(local_mac) = link.mac else { return Ok(None) };
    let protocol = if ip.is_ipv4() { eth::ARP } else { eth::IPV6 };
    // Binding and closing a packet socket each block for tens of milliseconds.
    let link = link.clone();
    let socket = kernel::watch(super::blocking(move || open(&link, Some(protocol))).await?)?;
    let holder = probe(&socket, local_mac, ip).await;
    let socket = socket.into_inner();
    spawn_blocking(move || drop(socket));
    holder
}

async fn probe(socket: &AsyncFd<OwnedFd>, local_mac: Mac, ip: IpAddr) -> io::Result<Option<Mac>> {
    let mut frame = [0; PROBE_FRAME_BYTES_MAX];
    // Discard the frames that the socket received from other interfaces before it was bound.
    while recv(socket.get_ref(), &mut frame[..], RecvFlags::DONTWAIT).is_ok() {}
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

/// Announces once that this link now has `ip`.
pub(super) fn announce(link: &Link, ip: IpAddr) -> io::Result<()> {
    let Some(local_mac) = link.mac else { return Ok(()) };
    let socket = open(link, None)?;
    for frame in frame::announcements(local_mac, ip) {
        send(&socket, &frame, SendFlags::DONTWAIT)?;
    }
    Ok(())
}

/// Sends a tickle ACK to each client of a former owner. An unreachable client is skipped.
pub(super) fn tickle(connections: &[Connection]) -> io::Result<()> {
    for is_ipv4 in [true, false] {
        let mut family_connections = connections.iter().filter(|(local, _)| local.is_ipv4() == is_ipv4).peekable();
        if family_connections.peek().is_none() {
            continue;
        }
        let family = if is_ipv4 { AddressFamily::INET } else { AddressFamily::INET6 };
        let socket = socket_with(family, SocketType::RAW, SocketFlags::CLOEXEC, Some(ipproto::RAW))?;
        for (local, peer) in family_connections {
            let Some(packet) = segment::tickle(*local, *peer) else { continue };
            // A raw socket needs the port to be 0.
            let _ = match peer.ip() {
                IpAddr::V4(ip) => send_to(&socket, &packet, &SockaddrIn::from(std::net::SocketAddrV4::new(ip, 0))),
                IpAddr::V6(ip) => {
                    send_to(&socket, &packet, &SockaddrIn6::from(std::net::SocketAddrV6::new(ip, 0, 0, 0)))
                }
            };
        }
    }
    Ok(())
}

fn send_to(socket: &OwnedFd, packet: &[u8], to: &dyn nix::sys::socket::SockaddrLike) -> nix::Result<usize> {
    nix::sys::socket::sendto(socket.as_raw_fd(), packet, to, nix::sys::socket::MsgFlags::MSG_DONTWAIT)
}

/// Opens a packet socket on a link. Without a protocol, the socket only sends.
pub(super) fn open(link: &Link, protocol: Option<Protocol>) -> io::Result<OwnedFd> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = socket_with(AddressFamily::PACKET, SocketType::RAW, flags, protocol)?;
    nix::sys::socket::bind(socket.as_fd().as_raw_fd(), &link.link_addr)?;
    Ok(socket)
}
