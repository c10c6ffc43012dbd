//! Netlink requests for addresses, routes and neighbours, and a subscription to link events. See rtnetlink(7).
//!
//! Invariants:
//! - Every address has a lifetime, so it expires without the agent.
//! - A route carries [`PROTOCOL`], and is added beside an equal one. So no request replaces or removes another
//!   program's route.

use std::io;
use std::net::IpAddr;
use std::os::fd::{AsRawFd, OwnedFd};

use leaseward_os::netlink::{Netlink, attribute, find_attribute, u32_at};
use leaseward_state::server::FloatingRoute;
use nix::errno::Errno;
use nix::sys::socket::{AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, recv, socket};
use tokio::io::unix::AsyncFd;

use crate::os::kernel;

/// The metric of the route to a floating address's subnet. It is above those that the kernel and network managers use,
/// so that the machine's own routes win.
const SUBNET_METRIC: u32 = 4_096;

/// The origin of a floating route, which `ip route` shows as `proto 76`.
const PROTOCOL: u8 = 76;

// Not every C library defines these.
const RTA_EXPIRES: u16 = 23;
const IFA_RT_PRIORITY: u16 = 9;
pub(super) const IFLA_INET_CONF: u16 = 1;
pub(super) const IPV4_DEVCONF_PROMOTE_SECONDARIES: u16 = 20;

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
            match recv(self.0.as_raw_fd(), &mut [0], MsgFlags::empty()) {
                Ok(_) | Err(Errno::ENOBUFS | Errno::EINTR) => {}
                Err(Errno::EAGAIN) => break,
                Err(error) => return Err(error.into()),
            }
        }
        ready.clear_ready();
        Ok(())
    }
}

/// How an address is put on an interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct AddressRequest {
    pub(super) ip: IpAddr,
    pub(super) prefix: u8,
    pub(super) interface: u32,
    pub(super) scope: u8,
    /// Whether the kernel adds the route to its subnet.
    pub(super) brings_route: bool,
    /// Whether the kernel may choose an IPv6 address as the source of this machine's own packets.
    pub(super) is_preferred: bool,
}

/// Adds an address for `seconds`, or gives an assigned one that lifetime.
///
/// # Errors
/// `EEXIST` if it should be new, but the interface has it already.
pub(super) fn assign(netlink: &mut Netlink, address: &AddressRequest, is_new: bool, seconds: u32) -> io::Result<()> {
    let AddressRequest { ip, prefix, interface, scope, brings_route, is_preferred } = *address;
    // The kernel's duplicate address detection takes two seconds, and the claim has already probed.
    let flags =
        if ip.is_ipv6() { libc::IFA_F_NODAD } else { 0 } | if brings_route { 0 } else { libc::IFA_F_NOPREFIXROUTE };
    let lifetimes = [if is_preferred { seconds } else { 0 }, seconds, 0, 0].map(u32::to_ne_bytes);

    let mut body = address_message(ip, prefix, interface, scope);
    body.extend(attribute(libc::IFA_FLAGS, &flags.to_ne_bytes()));
    body.extend(attribute(IFA_RT_PRIORITY, &SUBNET_METRIC.to_ne_bytes()));
    body.extend(attribute(libc::IFA_CACHEINFO, lifetimes.as_flattened()));
    let mode = if is_new { libc::NLM_F_CREATE | libc::NLM_F_EXCL } else { libc::NLM_F_REPLACE };
    netlink.request(libc::RTM_NEWADDR, mode, &body, |_| ())
}

/// Removes an address, if it is there.
pub(super) fn remove(netlink: &mut Netlink, ip: IpAddr, prefix: u8, interface: u32) -> io::Result<()> {
    let removed = netlink.request(libc::RTM_DELADDR, 0, &address_message(ip, prefix, interface, 0), |_| ());
    unless(&[libc::EADDRNOTAVAIL, libc::ENODEV], removed)
}

/// Makes an interface keep the other IPv4 addresses of a subnet when the first one goes. Unlike a write to
/// `/proc/sys`, this also works in a container.
pub(super) fn promote_secondaries(netlink: &mut Netlink, interface: u32) -> io::Result<()> {
    let setting = attribute(IFLA_INET_CONF, &attribute(IPV4_DEVCONF_PROMOTE_SECONDARIES, &1_u32.to_ne_bytes()));
    let settings = attribute(libc::IFLA_AF_SPEC, &attribute(libc::AF_INET as u16, &setting));
    netlink.request(libc::RTM_SETLINK, 0, &[&[0; 4][..], &interface.to_ne_bytes(), &[0; 8], &settings].concat(), |_| ())
}

/// Adds a route, unless it is there. An IPv6 route then lasts for `seconds` from now.
pub(super) fn add_route(netlink: &mut Netlink, route: &FloatingRoute, interface: u32, seconds: u32) -> io::Result<()> {
    let mut body = route_message(route, interface);
    if route.to.is_ipv6() {
        body.extend(attribute(RTA_EXPIRES, &seconds.to_ne_bytes()));
    }
    unless(&[libc::EEXIST], netlink.request(libc::RTM_NEWROUTE, libc::NLM_F_CREATE, &body, |_| ()))
}

/// Removes a route that [`add_route`] has added, if it is there.
pub(super) fn remove_route(netlink: &mut Netlink, route: &FloatingRoute, interface: u32) -> io::Result<()> {
    let removed = netlink.request(libc::RTM_DELROUTE, 0, &route_message(route, interface), |_| ());
    unless(&[libc::ESRCH, libc::ENODEV], removed)
}

/// Returns the gateway of an interface's default route.
pub(super) fn default_gateway(netlink: &mut Netlink, interface: u32, is_ipv4: bool) -> Option<IpAddr> {
    // A router may have a million routes, so one is looked up. These addresses are reserved for documentation.
    let far: IpAddr = if is_ipv4 { [203, 0, 113, 1].into() } else { [0x3fff, 0, 0, 0, 0, 0, 0, 1].into() };
    let mut body = vec![family(far), 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    body.extend(attribute(libc::RTA_DST, &octets(far)));
    body.extend(attribute(libc::RTA_OIF, &interface.to_ne_bytes()));

    let mut gateway = None;
    let note = |route: &[u8]| gateway = route.get(12..).and_then(|all| ip_attribute(all, libc::RTA_GATEWAY));
    netlink.request(libc::RTM_GETROUTE, 0, &body, note).ok().and(gateway)
}

/// Returns the neighbours on an interface that have answered the kernel, the most recent ones first.
pub(super) fn known_neighbours(netlink: &mut Netlink, interface: u32, is_ipv4: bool) -> Vec<IpAddr> {
    let mut body = vec![0; 12];
    body[0] = if is_ipv4 { libc::AF_INET } else { libc::AF_INET6 } as u8;
    let mut found = Vec::new();
    let note = |neighbour: &[u8]| {
        let Some((head, attributes)) = neighbour.split_first_chunk::<12>() else { return };
        let state = u16::from_ne_bytes([head[8], head[9]]);
        let has_answered = state & (libc::NUD_REACHABLE | libc::NUD_STALE | libc::NUD_DELAY) != 0;
        if has_answered && u32_at(head, 4) == Some(interface) {
            found.extend(ip_attribute(attributes, libc::NDA_DST).map(|ip| (state == libc::NUD_STALE, ip)));
        }
    };
    // An incomplete list serves too.
    netlink.request(libc::RTM_GETNEIGH, libc::NLM_F_DUMP, &body, note).ok();
    found.sort_unstable();
    found.into_iter().map(|(_, ip)| ip).collect()
}

pub(super) fn ip_attribute(attributes: &[u8], kind: u16) -> Option<IpAddr> {
    let value = find_attribute(attributes, kind)?;
    <[u8; 4]>::try_from(value).map(IpAddr::from).or_else(|_| <[u8; 16]>::try_from(value).map(IpAddr::from)).ok()
}

fn address_message(ip: IpAddr, prefix: u8, interface: u32, scope: u8) -> Vec<u8> {
    let (local, address) = (attribute(libc::IFA_LOCAL, &octets(ip)), attribute(libc::IFA_ADDRESS, &octets(ip)));
    [&[family(ip), prefix, 0, scope][..], &interface.to_ne_bytes(), &local, &address].concat()
}

fn route_message(route: &FloatingRoute, interface: u32) -> Vec<u8> {
    let scope = if route.via.is_some() { libc::RT_SCOPE_UNIVERSE } else { libc::RT_SCOPE_LINK };
    let mut body = vec![family(route.to), route.prefix, 0, 0, 0, PROTOCOL, scope, libc::RTN_UNICAST, 0, 0, 0, 0];
    for (kind, ip) in
        [(libc::RTA_DST, Some(route.to)), (libc::RTA_GATEWAY, route.via), (libc::RTA_PREFSRC, route.source)]
    {
        body.extend(ip.into_iter().flat_map(|ip| attribute(kind, &octets(ip))));
    }

    // For IPv6, 0 stands for 1024. The kernel would merge such a route with one that the machine has by itself.
    let metric = route.metric.unwrap_or(0).max(route.to.is_ipv6().into());
    let table = route.table.unwrap_or(libc::RT_TABLE_MAIN.into());
    for (kind, number) in [(libc::RTA_OIF, interface), (libc::RTA_PRIORITY, metric), (libc::RTA_TABLE, table)] {
        body.extend(attribute(kind, &number.to_ne_bytes()));
    }
    body
}

fn family(ip: IpAddr) -> u8 {
    (if ip.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 }) as u8
}

fn octets(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    }
}

/// Counts the errors that mean "already done" as success.
fn unless(done: &[i32], result: io::Result<()>) -> io::Result<()> {
    result.or_else(
        |error| if error.raw_os_error().is_some_and(|errno| done.contains(&errno)) { Ok(()) } else { Err(error) },
    )
}
