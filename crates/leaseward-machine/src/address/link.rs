//! Lists network interfaces and chooses one for a floating address.
//!
//! Precedence: the interface in the server spec, then the longest matching prefix in the settings, then the longest
//! matching prefix among the interfaces' own subnets.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;

use leaseward_os::netlink::{Netlink, find_attribute, u32_at};
use leaseward_state::network::{LinkFault, Route};
use leaseward_state::server::is_link_local;

use super::error::AddressError;
use super::frame::Mac;
use super::link_health::Observation;
use super::netlink::{AddressRequest, IFLA_INET_CONF, IPV4_DEVCONF_PROMOTE_SECONDARIES, ip_attribute};
use super::record::AddressId;

/// Attempts at a reading during which no other program changes a link or an address.
const READINGS_MAX: u32 = 10;

/// A network interface as the kernel last reported it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Link {
    pub(super) name: String,
    pub(super) index: u32,
    /// `None` for an interface without Ethernet neighbours: the loopback, a tunnel, and any without ARP.
    pub(super) mac: Option<Mac>,
    /// `None` if the interface is up and has a carrier.
    pub(super) fault: Option<LinkFault>,
    pub(super) is_loopback: bool,
    pub(super) forwards_ipv6: bool,
    /// Whether the other IPv4 addresses of a subnet stay when the first one goes.
    pub(super) promotes_secondaries: bool,
}

impl Link {
    /// Decodes an `ifinfomsg` with its attributes.
    fn parse(message: &[u8]) -> Option<Self> {
        const IFLA_INET6_CONF: u16 = 2;
        let (flags, attributes) = (u32_at(message, 8)?.cast_signed(), message.get(16..)?);
        let name = std::ffi::CStr::from_bytes_until_nul(find_attribute(attributes, libc::IFLA_IFNAME)?).ok()?;
        let is_on = |family: i32, settings: u16, position: u16| {
            let of_family = find_attribute(find_attribute(attributes, libc::IFLA_AF_SPEC)?, family as u16)?;
            Some(u32_at(find_attribute(of_family, settings)?, 4 * usize::from(position))? != 0)
        };

        let has_neighbours = flags & (libc::IFF_LOOPBACK | libc::IFF_NOARP) == 0;
        let mac = find_attribute(attributes, libc::IFLA_ADDRESS).and_then(|mac| mac.try_into().ok());
        // The kernel may take a second to clear IFF_RUNNING after IFF_LOWER_UP.
        let has_carrier = flags & libc::IFF_RUNNING != 0 && flags & libc::IFF_LOWER_UP != 0;
        let fault = match flags & libc::IFF_UP {
            0 => Some(LinkFault::Down),
            _ => (!has_carrier).then_some(LinkFault::NoCarrier),
        };
        Some(Self {
            name: name.to_string_lossy().into_owned(),
            index: u32_at(message, 4)?,
            mac: mac.filter(|_| has_neighbours).map(Mac),
            fault,
            is_loopback: flags & libc::IFF_LOOPBACK != 0,
            forwards_ipv6: is_on(libc::AF_INET6, IFLA_INET6_CONF, 0) == Some(true),
            promotes_secondaries: is_on(libc::AF_INET, IFLA_INET_CONF, IPV4_DEVCONF_PROMOTE_SECONDARIES - 1)
                == Some(true),
        })
    }

    /// Returns the hardware address, or all zeros if there is none.
    pub(super) fn mac_or_zero(&self) -> Mac {
        self.mac.unwrap_or(Mac([0; 6]))
    }
}

/// An address that an interface has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct AssignedAddress {
    ip: IpAddr,
    prefix: u8,
    interface: u32,
    scope: u8,
    expires: bool,
    is_floating: bool,
}

impl AssignedAddress {
    /// Decodes an `ifaddrmsg` with its attributes.
    fn parse(message: &[u8]) -> Option<Self> {
        let (head, attributes) = message.split_first_chunk::<8>()?;
        // On a point-to-point link, IFA_ADDRESS is the other end.
        let ip = ip_attribute(attributes, libc::IFA_LOCAL).or_else(|| ip_attribute(attributes, libc::IFA_ADDRESS))?;
        let expires = u32::from(head[2]) & libc::IFA_F_PERMANENT == 0;
        Some(Self { ip, prefix: head[1], interface: u32_at(head, 4)?, scope: head[3], expires, is_floating: false })
    }

    /// Returns whether the machine belongs to this address's subnet by itself. A /32 or /128 implies no subnet.
    fn is_own_subnet(&self) -> bool {
        !self.is_floating && self.prefix < host_prefix_len(self.ip)
    }

    fn contains(&self, ip: IpAddr) -> bool {
        is_in_subnet(ip, self.ip, self.prefix)
    }
}

/// A snapshot of this machine's interfaces and addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Links {
    /// By index.
    links: BTreeMap<u32, Link>,
    assigned: Vec<AssignedAddress>,
}

impl Links {
    /// Reads the snapshot from the kernel.
    pub(super) fn read(netlink: &mut Netlink) -> io::Result<Self> {
        let mut read = Self::default();
        for attempt in 1.. {
            read = Self::default();
            let add_link = |message: &[u8]| read.links.extend(Link::parse(message).map(|link| (link.index, link)));
            let dumped = netlink.request(libc::RTM_GETLINK, libc::NLM_F_DUMP, &[0; 16], add_link).and_then(|()| {
                let add_address = |message: &[u8]| read.assigned.extend(AssignedAddress::parse(message));
                netlink.request(libc::RTM_GETADDR, libc::NLM_F_DUMP, &[0; 8], add_address)
            });
            match dumped {
                Ok(()) => break,
                Err(error) if error.kind() == io::ErrorKind::Interrupted && attempt < READINGS_MAX => {}
                Err(error) => return Err(error),
            }
        }
        Ok(read)
    }

    /// Keeps these addresses from counting as the machine's own.
    pub(super) fn mark_floating(&mut self, floating: &BTreeSet<IpAddr>) {
        self.assigned.iter_mut().for_each(|assigned| assigned.is_floating = floating.contains(&assigned.ip));
    }

    pub(super) fn get(&self, name: &str) -> Option<&Link> {
        self.links.values().find(|link| link.name == name)
    }

    pub(super) fn has_mac(&self, mac: Mac) -> bool {
        self.links.values().any(|link| link.mac == Some(mac))
    }

    /// Returns whether the interfaces are the same, whatever addresses they have.
    pub(super) fn has_same_links(&self, other: &Self) -> bool {
        self.links == other.links
    }

    /// Returns the machine's own addresses that belong to a subnet.
    fn own_subnets(&self) -> impl Iterator<Item = Subnet> {
        let own = self.assigned.iter().filter(|assigned| assigned.is_own_subnet());
        own.filter_map(|it| Some(Subnet::new(it.ip, it.prefix, &self.links.get(&it.interface)?.name)))
    }

    /// Returns the own addresses of one family from which an interface reaches its neighbours.
    pub(super) fn sources(&self, interface: &str, is_ipv4: bool) -> Vec<Subnet> {
        self.own_subnets().filter(|own| own.interface == interface && own.network.is_ipv4() == is_ipv4).collect()
    }

    /// Returns each interface's state and subnets, without the link-local one that they all share.
    pub(super) fn observe(&self) -> BTreeMap<String, Observation> {
        let observe = |link: &Link| Observation { index: link.index, fault: link.fault, ..Observation::default() };
        let mut observations: BTreeMap<_, _> =
            self.links.values().map(|link| (link.name.clone(), observe(link))).collect();
        for own in self.own_subnets().filter(|own| own.network.is_ipv4() || !is_link_local(own.network)) {
            observations.entry(own.interface.clone()).or_default().subnets.push(own.route());
        }
        observations
    }

    fn matching<'a>(&'a self, id: &AddressId) -> impl Iterator<Item = (&'a Link, &'a AssignedAddress)> {
        let same = self.assigned.iter().filter(|assigned| assigned.ip == id.ip);
        let on_links = same.filter_map(|assigned| Some((self.links.get(&assigned.interface)?, assigned)));
        on_links.filter(|(link, _)| id.zone.as_ref().is_none_or(|zone| *zone == link.name))
    }

    /// Returns an interface that has the address, whoever has added it.
    pub(super) fn with_address(&self, id: &AddressId) -> Option<&Link> {
        self.matching(id).next().map(|(link, _)| link)
    }

    /// Returns the interfaces that have a recorded address, each with the prefix length there. If the address is
    /// permanent and has another subnet than `prefix`, another program has added it.
    pub(super) fn find_floating<'a>(&'a self, id: &AddressId, prefix: u8) -> std::vec::IntoIter<(&'a Link, u8)> {
        let is_ours = |it: &AssignedAddress| it.expires || [prefix, host_prefix_len(it.ip)].contains(&it.prefix);
        let ours = self.matching(id).filter(|(_, assigned)| is_ours(assigned));
        ours.map(|(link, assigned)| (link, assigned.prefix)).collect::<Vec<_>>().into_iter()
    }

    /// Returns whether one of the interface's own subnets contains `ip`.
    pub(super) fn in_subnet(&self, interface: &str, ip: IpAddr) -> bool {
        self.sources(interface, ip.is_ipv4()).iter().any(|own| own.contains(ip))
    }

    /// Returns the interface with the smallest subnet that contains a gateway. A floating address's subnet counts too.
    pub(super) fn leading_to(&self, gateway: IpAddr) -> Option<&Link> {
        let containing = self.assigned.iter().filter(|assigned| assigned.contains(gateway));
        self.links.get(&containing.max_by_key(|assigned| (assigned.prefix, assigned.is_floating))?.interface)
    }

    /// Decides how a floating address is added. Where the machine is in its subnet already, the machine's own packets
    /// keep their source address. The cluster's connections would otherwise break at each move.
    pub(super) fn request(&self, link: &Link, ip: IpAddr, prefix: u8) -> AddressRequest {
        let on_link = self.assigned.iter().filter(|it| it.interface == link.index && it.prefix <= prefix);
        let covering: Vec<_> = on_link.filter(|it| it.contains(ip)).collect();
        // An IPv4 address in an equal subnet is secondary. It brings the route only if it becomes the first.
        let is_covered = covering.iter().any(|it| it.is_own_subnet() && (ip.is_ipv6() || it.prefix < prefix));
        // On the loopback, the route would make every address of the subnet this machine's.
        let brings_route = prefix < host_prefix_len(ip) && !is_covered && !link.is_loopback;

        // The kernel refuses a second scope for one IPv4 subnet.
        let scope = covering.iter().find(|it| it.prefix == prefix).map_or(libc::RT_SCOPE_UNIVERSE, |it| it.scope);
        AddressRequest {
            ip,
            prefix,
            interface: link.index,
            scope,
            brings_route,
            is_preferred: ip.is_ipv4() || brings_route,
        }
    }

    /// Chooses the interface for `ip`.
    pub(super) fn choose(&self, ip: IpAddr, named: Option<&str>, settings: &[Subnet]) -> Result<&Link, AddressError> {
        let name = (named.map(str::to_owned).or_else(|| longest_prefix_interface(settings, ip)))
            .or_else(|| longest_prefix_interface(&Vec::from_iter(self.own_subnets()), ip));
        let Some(name) = name else {
            let why = "no local subnet contains the address; set `interface` or `machine.interfaces`".to_owned();
            return Err(AddressError::NoInterface { ip, why });
        };
        self.get(&name)
            .ok_or_else(|| AddressError::NoInterface { ip, why: format!("{name} does not exist on this machine") })
    }
}

/// A subnet and the interface that leads to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Subnet {
    network: IpAddr,
    prefix: u8,
    interface: String,
}

impl Subnet {
    /// Parses a subnet such as `10.0.0.0/24`.
    pub(crate) fn parse(text: &str, interface: &str) -> Option<Self> {
        let (network, prefix) = text.split_once('/')?;
        let (network, prefix): (IpAddr, u8) = (network.parse().ok()?, prefix.parse().ok()?);
        (prefix <= host_prefix_len(network)).then(|| Self { network, prefix, interface: interface.to_owned() })
    }

    pub(super) fn route(&self) -> Route {
        Route { network: self.network, prefix: self.prefix, interface: self.interface.clone(), lost: false }
    }

    pub(super) fn new(address: IpAddr, prefix: u8, interface: &str) -> Self {
        Self { network: address, prefix, interface: interface.to_owned() }
    }

    /// Returns the address with which the subnet was given.
    pub(super) fn address(&self) -> IpAddr {
        self.network
    }

    pub(crate) fn contains(&self, ip: IpAddr) -> bool {
        is_in_subnet(ip, self.network, self.prefix)
    }
}

fn is_in_subnet(ip: IpAddr, network: IpAddr, prefix: u8) -> bool {
    Route::first_address(ip, prefix) == Route::first_address(network, prefix)
}

/// Returns the interface of the longest prefix that contains `ip`. Among equal prefixes the first in `subnets` wins.
fn longest_prefix_interface(subnets: &[Subnet], ip: IpAddr) -> Option<String> {
    let containing = subnets.iter().filter(|subnet| subnet.contains(ip));
    Some(containing.rev().max_by_key(|subnet| subnet.prefix)?.interface.clone())
}

pub(super) fn host_prefix_len(ip: IpAddr) -> u8 {
    if ip.is_ipv4() { 32 } else { 128 }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a snapshot. The addresses with the host number 100 are floating.
    fn machine(addresses: &[(&str, &str)]) -> Links {
        let mut machine = Links::default();
        for (index, (name, address)) in (1..).zip(addresses) {
            let Subnet { network: ip, prefix, interface: name } = Subnet::parse(address, name).unwrap();
            let (interface, is_floating) = (machine.get(&name).map_or(index, |it| it.index), address.contains("100/"));
            machine
                .links
                .insert(interface, Link { is_loopback: name == "lo", name, index: interface, ..Link::default() });
            machine.assigned.push(AssignedAddress {
                ip,
                prefix,
                interface,
                scope: 0,
                expires: is_floating,
                is_floating,
            });
        }
        machine
    }

    fn chosen(machine: &Links, ip: &str, named: Option<&str>, settings: &[(&str, &str)]) -> String {
        let settings: Vec<Subnet> = settings.iter().map(|(net, name)| Subnet::parse(net, name).unwrap()).collect();
        machine.choose(ip.parse().unwrap(), named, &settings).map_or_else(|e| e.code().to_owned(), |l| l.name.clone())
    }

    #[test]
    fn interface_is_chosen_by_name_then_settings_then_subnet() {
        let machine = machine(&[("eth0", "10.0.0.5/8"), ("eth1", "10.9.0.5/24"), ("eth2", "fd09::5/64")]);
        assert_eq!(chosen(&machine, "10.9.0.100", None, &[]), "eth1");
        assert_eq!(chosen(&machine, "10.8.0.100", None, &[]), "eth0");
        assert_eq!(chosen(&machine, "fd09::100", None, &[]), "eth2");
        assert_eq!(chosen(&machine, "10.9.0.100", None, &[("10.0.0.0/8", "eth1"), ("10.9.0.0/16", "eth0")]), "eth0");
        assert_eq!(chosen(&machine, "10.9.0.100", None, &[("0.0.0.0/0", "eth0")]), "eth0");
        assert_eq!(chosen(&machine, "10.9.0.100", Some("eth2"), &[("10.9.0.0/16", "eth0")]), "eth2");
        assert_eq!(chosen(&machine, "10.9.0.100", Some("eth9"), &[]), "LW0351");
        assert_eq!(chosen(&machine, "192.0.2.1", None, &[]), "LW0351");
    }

    #[test]
    fn floating_address_selects_no_interface() {
        let machine = machine(&[("eth0", "10.9.0.100/24"), ("eth1", "10.9.0.7/32")]);
        assert_eq!(chosen(&machine, "10.9.0.7", None, &[]), "LW0351");
    }

    #[test]
    fn floating_address_is_a_source_only_in_a_subnet_that_the_machine_lacks() {
        let machine =
            machine(&[("lo", "127.0.0.1/8"), ("a", "10.9.0.1/16"), ("a", "fd09::1/64"), ("a", "fd07::100/64")]);
        for (interface, address, route_and_preference) in [
            ("a", "10.9.0.100/16", (true, true)),
            ("a", "10.9.0.100/24", (false, true)),
            ("a", "192.0.2.100/24", (true, true)),
            ("a", "fd09::100/64", (false, false)),
            ("a", "fd07::100/64", (true, true)),
            ("a", "fd07::100/128", (false, false)),
            ("lo", "192.0.2.100/24", (false, true)),
        ] {
            let Subnet { network, prefix, .. } = Subnet::parse(address, interface).unwrap();
            let request = machine.request(machine.get(interface).unwrap(), network, prefix);
            assert_eq!((request.brings_route, request.is_preferred), route_and_preference, "{address}");
        }
    }

    #[test]
    fn invalid_subnet_is_rejected() {
        for text in ["10.0.0.0", "10.0.0.0/33", "fd09::/129", "net/8", "10.0.0.0/-1"] {
            assert_eq!(Subnet::parse(text, "eth0"), None, "{text}");
        }
    }
}
