//! Gives a floating address with a prefix the route to its subnet. The address itself stays a /32 or /128.
//!
//! Invariants:
//! - A route needs no cleanup. The kernel removes an IPv4 route with its source address, and an IPv6 route expires.
//! - An interface that has the subnet by itself gets no route, so the machine's own traffic keeps its source address.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::error::failed;
use super::link::Links;
use super::{AddressError, Addresses, blocking, netlink};
use crate::os::clock::BootInstant;

impl Addresses {
    pub(crate) fn set_prefixes(&self, prefixes: BTreeMap<IpAddr, u8>) {
        self.state().prefixes = prefixes;
    }

    /// Adds or renews the routes of assigned addresses. A link that goes down loses them, so every renewal calls this.
    pub(super) async fn route(&self, ips: Vec<IpAddr>, until: BootInstant) -> Result<(), AddressError> {
        let prefixes: Vec<_> = ips.into_iter().filter_map(|ip| Some((ip, *self.state().prefixes.get(&ip)?))).collect();
        if prefixes.is_empty() {
            return Ok(());
        }
        let seconds = u32::try_from(until.saturating_since(BootInstant::now()).as_secs() + 1).unwrap_or(u32::MAX - 1);
        let add_all = move || {
            let links = Links::read()?;
            let mut result = Ok(());
            for (ip, prefix) in prefixes {
                let unrouted =
                    links.with_host_prefix(ip).into_iter().filter(|link| !links.covers(&link.name, ip, prefix));
                for link in unrouted {
                    result = result.and(netlink::add_route(ip, prefix, link.index, seconds));
                }
            }
            result
        };
        blocking(add_all).await.map_err(failed("add the route to a floating address's subnet"))
    }
}
