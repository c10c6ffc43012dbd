//! Netlink requests for an address, its lifetime and its route, and a subscription to link events.
//!
//! The messages are encoded here because only four are needed and a netlink crate brings about thirty dependencies. A
//! call blocks for tens of microseconds, or longer while another process reconfigures the network.
//!
//! Invariants:
//! - Addresses are /32 or /128, so they depend on no other address. Removing a subnet's primary address makes the
//!   kernel remove all others in that subnet.
//! - Every address has a lifetime, so it expires without the agent.

use std::io;
use std::net::IpAddr;
use std::os::fd::{AsRawFd, OwnedFd};

use nix::errno::Errno;
use nix::sys::socket::{
    AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, recv, sendto, socket,
};
use tokio::io::unix::AsyncFd;

use crate::os::kernel;

const HEADER: usize = 16;

/// Above the metrics that the kernel and network managers use, so that the machine's own routes win.
const ROUTE_METRIC: u32 = 4_096;

/// Not every C library defines it.
const RTA_EXPIRES: u16 = 23;

/// A subscription to changes of links and addresses.
pub(super) struct Changes(AsyncFd<OwnedFd>);

impl Changes {
    pub(super) fn subscribe() -> io::Result<Self> {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let socket = socket(AddressFamily::Netlink, SockType::Raw, flags, SockProtocol::NetlinkRoute)?;
        let groups = libc::RTMGRP_LINK | libc::RTMGRP_IPV4_IFADDR | libc::RTMGRP_IPV6_IFADDR;
        bind(socket.as_raw_fd(), &NetlinkAddr::new(0, groups as u32))?;
        kernel::watch(socket).map(Self)
    }

    /// Waits for a change, and discards all queued events. Cancel safe.
    pub(super) async fn next(&self) -> io::Result<()> {
        let mut ready = self.0.readable().await?;
        loop {
            match recv(self.0.as_raw_fd(), &mut [0; HEADER], MsgFlags::empty()) {
                Ok(_) | Err(Errno::ENOBUFS | Errno::EINTR) => {}
                Err(Errno::EAGAIN) => break,
                Err(error) => return Err(error.into()),
            }
        }
        ready.clear_ready();
        Ok(())
    }
}

/// Adds an address for `seconds`.
///
/// # Errors
/// `EEXIST` if the interface has it already.
pub(super) fn add(ip: IpAddr, interface: u32, seconds: u32) -> io::Result<()> {
    send_request(&request(libc::RTM_NEWADDR, libc::NLM_F_CREATE | libc::NLM_F_EXCL, ip, interface, seconds))
}

/// Sets the lifetime of an assigned address to `seconds` from now.
pub(super) fn extend(ip: IpAddr, interface: u32, seconds: u32) -> io::Result<()> {
    send_request(&request(libc::RTM_NEWADDR, libc::NLM_F_REPLACE, ip, interface, seconds))
}

/// Removes an address, if it is there.
pub(super) fn remove(ip: IpAddr, interface: u32) -> io::Result<()> {
    match send_request(&request(libc::RTM_DELADDR, 0, ip, interface, 0)) {
        Err(error) if matches!(error.raw_os_error(), Some(libc::EADDRNOTAVAIL | libc::ENODEV)) => Ok(()),
        done => done,
    }
}

/// Adds the route to the subnet `ip/prefix` on an interface that has `ip`. An IPv6 route lasts for `seconds` from now.
pub(super) fn add_route(ip: IpAddr, prefix: u8, interface: u32, seconds: u32) -> io::Result<()> {
    let (family, octets) = family_and_octets(ip);
    let mask = |index: usize| (0xff00_u16 >> usize::from(prefix).saturating_sub(index * 8).min(8)) as u8;
    let network: Vec<u8> = octets.iter().enumerate().map(|(index, octet)| octet & mask(index)).collect();

    let mut body = vec![family as u8, prefix, 0, 0];
    body.extend([libc::RT_TABLE_MAIN, libc::RTPROT_STATIC, libc::RT_SCOPE_LINK, libc::RTN_UNICAST, 0, 0, 0, 0]);
    body.extend(attribute(libc::RTA_DST, &network));
    body.extend(attribute(libc::RTA_OIF, &interface.to_ne_bytes()));
    body.extend(attribute(libc::RTA_PRIORITY, &ROUTE_METRIC.to_ne_bytes()));
    body.extend(match ip {
        IpAddr::V4(_) => attribute(libc::RTA_PREFSRC, &octets),
        IpAddr::V6(_) => attribute(RTA_EXPIRES, &seconds.to_ne_bytes()),
    });

    // With `EEXIST` the kernel has renewed the route. A link that is down is reported by the monitor.
    match send_request(&message(libc::RTM_NEWROUTE, libc::NLM_F_CREATE | libc::NLM_F_APPEND, body)) {
        Err(error) if matches!(error.raw_os_error(), Some(libc::EEXIST | libc::ENETDOWN)) => Ok(()),
        done => done,
    }
}

fn family_and_octets(ip: IpAddr) -> (i32, Vec<u8>) {
    match ip {
        IpAddr::V4(ip) => (libc::AF_INET, ip.octets().to_vec()),
        IpAddr::V6(ip) => (libc::AF_INET6, ip.octets().to_vec()),
    }
}

fn request(kind: u16, flags: i32, ip: IpAddr, interface: u32, seconds: u32) -> Vec<u8> {
    let (family, octets) = family_and_octets(ip);
    // The kernel's duplicate address detection takes two seconds, and the claim has already probed.
    let address_flags = if ip.is_ipv6() { libc::IFA_F_NODAD } else { 0 };
    let mut body = vec![family as u8, octets.len() as u8 * 8, address_flags as u8, libc::RT_SCOPE_UNIVERSE];
    body.extend(interface.to_ne_bytes());
    body.extend(attribute(libc::IFA_LOCAL, &octets));
    body.extend(attribute(libc::IFA_ADDRESS, &octets));
    if kind == libc::RTM_NEWADDR {
        // A preferred lifetime of 0 keeps local programs from choosing it as their source address by accident.
        let lifetime = [0, seconds, 0, 0].map(u32::to_ne_bytes).concat();
        body.extend(attribute(libc::IFA_CACHEINFO, &lifetime));
    }
    message(kind, flags, body)
}

fn message(kind: u16, flags: i32, body: Vec<u8>) -> Vec<u8> {
    let flags = (libc::NLM_F_REQUEST | libc::NLM_F_ACK | flags) as u16;
    let mut message = ((HEADER + body.len()) as u32).to_ne_bytes().to_vec();
    message.extend(kind.to_ne_bytes());
    message.extend(flags.to_ne_bytes());
    // Sequence and port: one request per socket needs neither.
    message.extend([0; 8]);
    message.extend(body);
    message
}

/// Encodes an attribute. Every value is a multiple of four bytes long, so none needs padding.
fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let length = (4 + value.len()) as u16;
    [&length.to_ne_bytes(), &kind.to_ne_bytes(), value].concat()
}

fn send_request(request: &[u8]) -> io::Result<()> {
    let flags = SockFlag::SOCK_CLOEXEC;
    let socket = socket(AddressFamily::Netlink, SockType::Raw, flags, SockProtocol::NetlinkRoute)?;
    sendto(socket.as_raw_fd(), request, &NetlinkAddr::new(0, 0), MsgFlags::empty())?;
    let mut response = [0; 512];
    // The kernel queues its response before `sendto` returns.
    let length = recv(socket.as_raw_fd(), &mut response, MsgFlags::MSG_DONTWAIT)?;
    parse_ack(&response[..length])
}

pub(crate) fn parse_ack(response: &[u8]) -> io::Result<()> {
    let kind = response.get(4..6).map(|bytes| u16::from_ne_bytes([bytes[0], bytes[1]]));
    let errno = response.get(HEADER..HEADER + 4).and_then(|bytes| bytes.try_into().ok()).map(i32::from_ne_bytes);
    match (kind.map(i32::from), errno) {
        (Some(libc::NLMSG_ERROR), Some(0)) => Ok(()),
        (Some(libc::NLMSG_ERROR), Some(errno)) => Err(Errno::from_raw(errno.saturating_neg()).into()),
        _ => Err(io::Error::new(io::ErrorKind::InvalidData, "unexpected netlink response")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_carries_a_host_prefix_and_a_lifetime() {
        let request = request(libc::RTM_NEWADDR, libc::NLM_F_REPLACE, "10.9.0.100".parse().unwrap(), 7, 3);
        assert_eq!(request.len(), 60);
        assert_eq!(request[..4], 60_u32.to_ne_bytes());
        assert_eq!(request[16..20], [2, 32, 0, 0]);
        assert_eq!(request[20..24], 7_u32.to_ne_bytes());
        assert_eq!(request[28..32], [10, 9, 0, 100]);
        assert_eq!(request[48..52], 3_u32.to_ne_bytes());
    }

    #[test]
    fn netlink_acknowledgement_is_parsed() {
        let response = |errno: i32| {
            let mut response = vec![0; HEADER + 4];
            response[4..6].copy_from_slice(&2_u16.to_ne_bytes());
            response[HEADER..].copy_from_slice(&errno.to_ne_bytes());
            response
        };
        assert!(parse_ack(&response(0)).is_ok());
        assert_eq!(parse_ack(&response(-libc::EEXIST)).unwrap_err().raw_os_error(), Some(libc::EEXIST));
        assert!(parse_ack(&[]).is_err());
        assert!(parse_ack(&response(i32::MIN)).is_err());
    }
}
