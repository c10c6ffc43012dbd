//! The routes in a server spec.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use leaseward_state::server::FloatingRoute;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::model::Problem;
use crate::problem::invalid;

/// A route that exists only on the machine where the server runs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, expecting = "a route as { to = \"default\", via = \"192.0.2.1\" }")]
pub struct RouteFile {
    /// The destination: `default`, an address, or a subnet such as `10.1.0.0/16`.
    #[schema(example = "default")]
    pub(crate) to: String,
    /// The gateway. Without one, the destination is on the interface's link.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) via: Option<String>,
    /// The network interface. Default: the one with the gateway's subnet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) interface: Option<String>,
    /// The floating address from which the machine's own packets come. Default: for IPv4, the one on the interface.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) source: Option<String>,
    /// The number of the routing table. Default: the main table.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) table: Option<u32>,
    /// The lowest metric wins. Default: 0 for IPv4, and 1 for IPv6.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) metric: Option<u32>,
}

impl RouteFile {
    pub(super) fn to_route(&self) -> Result<FloatingRoute, Box<Problem>> {
        let address = |key: &str, text: &Option<String>| {
            let bad = |text| invalid(format!("`routes.{key}` must be an IP address without a prefix, not \"{text}\""));
            text.as_ref().map(|text| text.parse::<IpAddr>().map_err(|_| bad(text))).transpose()
        };
        let (via, source) = (address("via", &self.via)?, address("source", &self.source)?);

        let destination = match self.to.split_once('/') {
            _ if self.to == "default" => match via.or(source) {
                Some(IpAddr::V6(_)) => Some((Ipv6Addr::UNSPECIFIED.into(), 0)),
                _ => Some((Ipv4Addr::UNSPECIFIED.into(), 0)),
            },
            Some((ip, prefix)) => ip.parse().ok().zip(prefix.parse().ok()),
            None => self.to.parse().ok().map(|ip| (ip, bits(ip))),
        };
        let (to, prefix) = destination.filter(|(ip, prefix)| *prefix <= bits(*ip)).ok_or_else(|| {
            let to = &self.to;
            invalid(format!(
                "`routes.to` must be \"default\", an address or a subnet such as 10.1.0.0/16, not \"{to}\""
            ))
        })?;
        let Self { table, metric, .. } = *self;
        Ok(FloatingRoute { to, prefix, via, interface: self.interface.clone(), source, table, metric })
    }

    pub(super) fn from_route(route: &FloatingRoute) -> Self {
        let FloatingRoute { to, prefix, via, interface, source, table, metric } = route.clone();
        let is_default = prefix == 0 && (to.is_ipv4() || via.or(source).is_some());
        let to = if is_default { "default".to_owned() } else { format!("{to}/{prefix}") };
        let text = |ip: Option<IpAddr>| ip.map(|ip| ip.to_string());
        Self { to, via: text(via), interface, source: text(source), table, metric }
    }
}

fn bits(ip: IpAddr) -> u8 {
    if ip.is_ipv4() { 32 } else { 128 }
}

#[cfg(test)]
mod tests {
    use crate::model::ServerFile;

    fn read(route: &str) -> Result<String, String> {
        let text = format!("vips = [{{ ip = '192.0.2.50/24' }}, {{ ip = 'fd00::50' }}]\nroutes = [{{ {route} }}]");
        let spec = ServerFile::from_toml(&text).and_then(|file| file.to_spec()).map_err(|bad| format!("{bad:?}"))?;
        assert_eq!(ServerFile::from_spec("gw", &spec).to_spec().unwrap(), spec, "{route}");
        Ok(spec.routes[0].to_string())
    }

    #[test]
    fn route_is_read_and_written_back() {
        for (route, expected) in [
            ("to = 'default', via = '192.0.2.1'", "0.0.0.0/0 via 192.0.2.1"),
            ("to = 'default', via = 'fe80::1', interface = 'wan'", "::/0 via fe80::1"),
            ("to = '::/0', interface = 'wg0'", "::/0"),
            ("to = '10.1.2.3', interface = 'wan', source = '192.0.2.50', table = 1000, metric = 7", "10.1.2.3/32"),
        ] {
            assert_eq!(read(route), Ok(format!("route to {expected}")));
        }
    }

    #[test]
    fn route_that_no_agent_could_add_is_refused_with_the_fix() {
        for (route, fix) in [
            ("to = 'defualt', via = '192.0.2.1'", "an address or a subnet"),
            ("to = '10.0.0.0/33', via = '192.0.2.1'", "an address or a subnet"),
            ("to = '10.0.0.1/8', via = '192.0.2.1'", "host bits"),
            ("to = 'default', via = '192.0.2.1/24'", "without a prefix"),
            ("to = 'fd01::/64', via = '192.0.2.1'", "all be IPv6"),
            ("to = 'default', via = '0.0.0.0'", "omit it"),
            ("to = 'default', via = 'fe80::1'", "set `interface`"),
            ("to = '10.0.0.0/8'", "set `interface`"),
            ("to = '10.0.0.0/8', interface = ''", "the name of a network interface"),
            ("to = 'default', via = '192.0.2.1', table = 255", "belong to the kernel"),
            ("to = 'default', via = '192.0.2.1', source = '192.0.2.9'", "one of the server's"),
        ] {
            assert!(read(route).is_err_and(|error| error.contains(fix)), "{route}: {:?}", read(route));
        }
    }
}
