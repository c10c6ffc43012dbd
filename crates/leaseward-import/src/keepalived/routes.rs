//! Turns the lines of `virtual_routes` into a server's `routes`.
//!
//! A line has the syntax of `ip route add`. A route that a spec cannot express is left out and reported, because the same
//! route without one of its options may send packets elsewhere.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use leaseward_state::server::is_link_local;

use super::gaps;
use crate::limits::ROUTES_MAX;
use crate::report::{Directives, Gap, Id};
use crate::spec::{Cidr, Route, Server, floating_ip, is_interface};

/// The kernel's number for the table `main`, which is the default.
const MAIN_TABLE: u32 = 254;

/// Reads `[src ADDRESS] [to] SUBNET [via ADDRESS] [dev NAME] [OPTION...]`, in any order.
pub(super) fn read(words: &[String]) -> Result<Route, Gap> {
    let (mut to, mut via, mut interface, mut source, mut table, mut metric) = (None, None, None, None, None, None);
    let (mut is_tracked, mut has_protocol, mut has_link_scope) = (true, false, false);
    // Whether each part that has a family is IPv6.
    let mut families = Vec::new();

    let mut words = words.iter().map(String::as_str).peekable();
    while let Some(word) = words.next() {
        if matches!(word, "via" | "gw") {
            families.extend(words.next_if(|word| matches!(*word, "inet" | "inet6")).map(|family| family == "inet6"));
        }
        let mut value = || words.next().ok_or(gaps::BAD_ROUTE);
        match word {
            "via" | "gw" => via = Some(host(value()?)?),
            "src" => source = Some(host(value()?)?),
            "dev" | "oif" => interface = Some(value()?.to_owned()),
            "table" => table = table_number(value()?)?,
            "metric" | "priority" | "preference" => metric = Some(value()?.parse().or(Err(gaps::BAD_ROUTE))?),
            "scope" => match value()? {
                "global" | "universe" | "0" => {}
                "link" | "253" => has_link_scope = true,
                _ => return Err(gaps::ROUTE_OPTION),
            },
            "protocol" => has_protocol = value().is_ok(),
            "no_track" => is_tracked = false,
            "inet" | "inet6" => families.push(word == "inet6"),
            "to" | "unicast" | "prepend" => {}
            "default" | "any" | "all" if to.is_none() => to = Some(None),
            "default6" if to.is_none() => to = Some(Some(subnet("::/0")?)),
            _ if to.is_none() && word.contains(['.', ':']) => to = Some(Some(subnet(word)?)),
            _ => return Err(gaps::ROUTE_OPTION),
        }
    }

    // keepalived replaces the protocol of a route that it tracks.
    if has_protocol && !is_tracked {
        return Err(gaps::ROUTE_OPTION);
    }
    let to = to.ok_or(gaps::BAD_ROUTE)?;
    families.extend([to.map(|to| to.ip), via, source].iter().flatten().map(IpAddr::is_ipv6));
    let is_ipv6 = families.contains(&true);
    let has_interface = interface.as_deref().map_or(via.is_some_and(|via| !is_link_local(via)), is_interface);
    if !has_interface || families.contains(&!is_ipv6) || has_link_scope && via.is_some_and(|via| via.is_ipv4()) {
        return Err(gaps::BAD_ROUTE);
    }

    let any = if is_ipv6 { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
    let to = to.unwrap_or(Cidr { ip: any, prefix: Some(0) });
    Ok(Route { to, via, interface, source, table, metric })
}

/// Reads a gateway or a source. keepalived ignores its prefix.
fn host(text: &str) -> Result<IpAddr, Gap> {
    text.split('/').next().and_then(floating_ip).ok_or(gaps::BAD_ROUTE)
}

/// Reads a destination. As the kernel does, it clears the host bits of an IPv6 subnet, and refuses those of an IPv4 one.
fn subnet(text: &str) -> Result<Cidr, Gap> {
    let (ip, prefix) = text.split_once('/').map_or((text, None), |(ip, prefix)| (ip, Some(prefix)));
    let ip: IpAddr = ip.parse().or(Err(gaps::BAD_ROUTE))?;
    let bits = if ip.is_ipv4() { 32 } else { 128 };
    let prefix = prefix.map_or(Some(bits), |text| text.parse().ok().filter(|prefix| *prefix <= bits));
    let prefix: u8 = prefix.ok_or(gaps::BAD_ROUTE)?;
    let ip = match ip {
        IpAddr::V4(v4) if v4.to_bits().unbounded_shl(prefix.into()) != 0 => return Err(gaps::BAD_ROUTE),
        IpAddr::V4(_) => ip,
        IpAddr::V6(v6) => Ipv6Addr::from_bits(v6.to_bits() & !u128::MAX.unbounded_shr(prefix.into())).into(),
    };
    Ok(Cidr { ip, prefix: (prefix < bits).then_some(prefix) })
}

/// Returns the number of a table other than `main`. Other names are defined in a file of each machine.
fn table_number(text: &str) -> Result<Option<u32>, Gap> {
    let number = match text {
        "main" | "unspec" | "0" => MAIN_TABLE,
        "default" => 253,
        "local" | "255" => return Err(gaps::ROUTE_OPTION),
        _ => text.parse().or(Err(gaps::ROUTE_TABLE))?,
    };
    Ok((number != MAIN_TABLE).then_some(number))
}

/// Returns those of one machine's routes that `server` can have, each once. The server must have its addresses.
pub(super) fn usable<'a>(
    lines: impl Iterator<Item = &'a (Id, Route)>,
    server: &Server,
    directives: &mut Directives,
) -> Vec<(Id, Route)> {
    let addresses = || server.vips.iter().map(|vip| vip.ip.ip);
    let mut routes: Vec<(Id, Route)> = Vec::new();
    for (id, route) in lines {
        directives.translated(*id, "`routes`");
        if !addresses().any(|ip| ip.is_ipv6() == route.to.ip.is_ipv6()) {
            directives.needs_work(*id, gaps::ROUTE_WITHOUT_ADDRESS);
            continue;
        }

        let source = route.source.filter(|source| addresses().any(|ip| ip == *source));
        if source != route.source {
            directives.needs_work(*id, gaps::ROUTE_SOURCE);
        }
        let route = Route { source, ..route.clone() };

        let slot = |route: &Route| (route.to, route.table, route.metric);
        match routes.iter().find(|(_, earlier)| slot(earlier) == slot(&route)) {
            Some((_, earlier)) if *earlier == route => {}
            Some(_) => directives.needs_work(*id, gaps::SAME_ROUTE),
            None if routes.len() == ROUTES_MAX => directives.needs_work(*id, gaps::TOO_MANY_ROUTES),
            None => routes.push((*id, route)),
        }
    }
    routes
}
