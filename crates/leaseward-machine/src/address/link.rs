//! Lists network interfaces and chooses one for a floating address.
//!
//! Precedence: the interface in the server spec, then the longest matching prefix in the settings, then the longest
//! matching prefix among the interfaces' own subnets.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;

use leaseward_state::network::{LinkFault, Route};
use nix::ifaddrs::getifaddrs;
use nix::net::if_::InterfaceFlags;
use nix::sys::socket::{LinkAddr, SockaddrStorage};

use super::error::AddressError;
use super::frame::Mac;
use super::link_health::Observation;

/// A network interface as the kernel last reported it.
#[derive(Debug, Clone)]
pub(super) struct Link {
    pub(super) name: String,
    pub(super) index: u32,
    /// The link-layer address that packet sockets bind to.
    pub(super) link_addr: LinkAddr,
    /// `None` for an interface without neighbours: the loopback, and any without ARP.
    pub(super) mac: Option<Mac>,
    /// `None` if the interface is up and has a carrier.
    pub(super) fault: Option<LinkFault>,
}

impl Link {
    /// Returns the hardware address, or all zeros if there is none.
    pub(super) fn mac_or_zero(&self) -> Mac {
        self.mac.unwrap_or(Mac([0; 6]))
    }
}

/// An address that an interface has.
#[derive(Debug, Clone, PartialEq, Eq)]
struct AssignedAddress {
    ip: IpAddr,
    prefix: u8,
    interface: String,
}

impl AssignedAddress {
    /// Returns whether this is a /32 or /128, as every floating address is. Such an address implies no subnet.
    fn is_host_prefix(&self) -> bool {
        self.prefix == host_prefix_len(self.ip)
    }
}

/// A snapshot of this machine's interfaces and addresses.
#[derive(Debug, Default)]
pub(super) struct Links {
    links: BTreeMap<String, Link>,
    assigned: Vec<AssignedAddress>,
}

impl Links {
    /// Reads the snapshot from the kernel.
    pub(super) fn read() -> io::Result<Self> {
        let mut read = Self::default();
        for entry in getifaddrs()? {
            // Strip an address label, as in `eth0:1`.
            let interface = entry.interface_name.split(':').next().unwrap_or_default().to_owned();
            if let Some(link_addr) = entry.address.as_ref().and_then(SockaddrStorage::as_link_addr) {
                let is_noarp = entry.flags.intersects(InterfaceFlags::IFF_LOOPBACK | InterfaceFlags::IFF_NOARP);
                let mac = link_addr.addr().filter(|_| !is_noarp && link_addr.halen() == 6).map(Mac);
                let index = u32::try_from(link_addr.ifindex()).unwrap_or_default();
                // The kernel may take a second to clear IFF_RUNNING after IFF_LOWER_UP.
                let has_carrier = entry.flags.contains(InterfaceFlags::IFF_RUNNING | InterfaceFlags::IFF_LOWER_UP);
                let fault = match entry.flags.contains(InterfaceFlags::IFF_UP) {
                    true => (!has_carrier).then_some(LinkFault::NoCarrier),
                    false => Some(LinkFault::Down),
                };
                read.links
                    .insert(interface.clone(), Link { name: interface, index, link_addr: *link_addr, mac, fault });
            } else if let Some(ip) = entry.address.as_ref().and_then(ip_of) {
                let prefix = entry.netmask.as_ref().and_then(ip_of).map_or(128, prefix_len);
                read.assigned.push(AssignedAddress { ip, prefix, interface });
            }
        }
        Ok(read)
    }

    pub(super) fn get(&self, name: &str) -> Option<&Link> {
        self.links.get(name)
    }

    pub(super) fn has_mac(&self, mac: Mac) -> bool {
        self.links.values().any(|link| link.mac == Some(mac))
    }

    /// Returns the address from which an interface reaches a neighbour. It is never a floating address.
    pub(super) fn source(&self, interface: &str, to: IpAddr) -> Option<IpAddr> {
        let candidates =
            self.assigned.iter().filter(|assigned| assigned.interface == interface && !assigned.is_host_prefix());
        Some(
            candidates
                .filter(|assigned| assigned.ip.is_ipv4() == to.is_ipv4())
                .min_by_key(|assigned| !Subnet::from_assigned(assigned).contains(to))?
                .ip,
        )
    }

    /// Returns each interface's state and subnets, without the link-local one that they all share.
    pub(super) fn observe(&self) -> BTreeMap<String, Observation> {
        let observe = |link: &Link| Observation { index: link.index, fault: link.fault, ..Observation::default() };
        let mut observations: BTreeMap<_, _> =
            self.links.iter().map(|(name, link)| (name.clone(), observe(link))).collect();
        for assigned in self.assigned.iter().filter(|assigned| !assigned.is_host_prefix()) {
            if !matches!(assigned.ip, IpAddr::V6(ip) if ip.is_unicast_link_local())
                && let Some(link) = observations.get_mut(&assigned.interface)
            {
                link.subnets.push(Subnet::from_assigned(assigned).route());
            }
        }
        observations
    }

    /// Returns the interfaces that have `ip`, whatever its prefix.
    pub(super) fn with_address(&self, ip: IpAddr) -> Vec<&Link> {
        self.links_where(|assigned| assigned.ip == ip)
    }

    /// Returns the interfaces that have `ip` as /32 or /128, which is how Leaseward adds it.
    pub(super) fn with_host_prefix(&self, ip: IpAddr) -> Vec<&Link> {
        self.links_where(|assigned| assigned.ip == ip && assigned.is_host_prefix())
    }

    fn links_where(&self, predicate: impl Fn(&AssignedAddress) -> bool) -> Vec<&Link> {
        let names = self.assigned.iter().filter(|assigned| predicate(assigned)).map(|assigned| &assigned.interface);
        names.filter_map(|name| self.links.get(name)).collect()
    }

    /// Returns whether a subnet of `interface` contains `ip`.
    pub(super) fn in_subnet(&self, interface: &str, ip: IpAddr) -> bool {
        // The shorter prefix keeps a floating address from counting as its own subnet.
        self.covers(interface, ip, host_prefix_len(ip) - 1)
    }

    /// Returns whether a subnet of `interface` contains all of the subnet `ip/prefix`.
    pub(super) fn covers(&self, interface: &str, ip: IpAddr, prefix: u8) -> bool {
        let containing =
            self.links_where(|assigned| assigned.prefix <= prefix && Subnet::from_assigned(assigned).contains(ip));
        containing.iter().any(|link| link.name == interface)
    }

    /// Chooses the interface for `ip`.
    pub(super) fn choose(&self, ip: IpAddr, named: Option<&str>, settings: &[Subnet]) -> Result<&Link, AddressError> {
        let name = named.map(str::to_owned).or_else(|| longest_prefix_interface(settings, ip)).or_else(|| {
            let subnet_addresses = self.assigned.iter().filter(|assigned| !assigned.is_host_prefix());
            let subnets: Vec<Subnet> = subnet_addresses.map(Subnet::from_assigned).collect();
            longest_prefix_interface(&subnets, ip)
        });
        let Some(name) = name else {
            let why = "no local subnet contains the address; set `interface` or `machine.interfaces`".to_owned();
            return Err(AddressError::NoInterface { ip, why });
        };
        self.links
            .get(&name)
            .ok_or(AddressError::NoInterface { ip, why: format!("{name} does not exist on this machine") })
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

    fn from_assigned(assigned: &AssignedAddress) -> Self {
        Self { network: assigned.ip, prefix: assigned.prefix, interface: assigned.interface.clone() }
    }

    pub(crate) fn contains(&self, ip: IpAddr) -> bool {
        let head = |ip| to_u128(ip).checked_shr(u32::from(host_prefix_len(ip) - self.prefix)).unwrap_or(0);
        self.network.is_ipv4() == ip.is_ipv4() && head(self.network) == head(ip)
    }
}

/// Returns the interface of the longest prefix that contains `ip`. Among equal prefixes the first in `subnets` wins.
fn longest_prefix_interface(subnets: &[Subnet], ip: IpAddr) -> Option<String> {
    let containing = subnets.iter().filter(|subnet| subnet.contains(ip));
    Some(containing.rev().max_by_key(|subnet| subnet.prefix)?.interface.clone())
}

fn ip_of(address: &SockaddrStorage) -> Option<IpAddr> {
    let v4 = address.as_sockaddr_in().map(|address| IpAddr::V4(address.ip()));
    v4.or_else(|| address.as_sockaddr_in6().map(|address| IpAddr::V6(address.ip())))
}

fn to_u128(ip: IpAddr) -> u128 {
    match ip {
        IpAddr::V4(ip) => u128::from(ip.to_bits()),
        IpAddr::V6(ip) => ip.to_bits(),
    }
}

fn prefix_len(mask: IpAddr) -> u8 {
    to_u128(mask).count_ones() as u8
}

pub(super) fn host_prefix_len(ip: IpAddr) -> u8 {
    if ip.is_ipv4() { 32 } else { 128 }
}

#[cfg(test)]
mod tests {
    use nix::sys::socket::SockaddrLike;

    use super::*;

    /// Builds a snapshot in which every interface has the loopback's link-layer address.
    fn machine(addresses: &[(&str, &str)]) -> Links {
        let lo = Links::read().unwrap().links.remove("lo").unwrap();
        assert!(lo.link_addr.len() > 0 && lo.mac.is_none());
        let mut machine = Links::default();
        for (interface, address) in addresses {
            let Subnet { network: ip, prefix, interface } = Subnet::parse(address, interface).unwrap();
            machine.links.insert(interface.clone(), Link { name: interface.clone(), ..lo.clone() });
            machine.assigned.push(AssignedAddress { ip, prefix, interface });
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
        let machine = machine(&[("eth0", "10.9.0.100/32")]);
        assert_eq!(chosen(&machine, "10.9.0.100", None, &[]), "LW0351");
    }

    #[test]
    fn invalid_subnet_is_rejected() {
        for text in ["10.0.0.0", "10.0.0.0/33", "fd09::/129", "net/8", "10.0.0.0/-1"] {
            assert_eq!(Subnet::parse(text, "eth0"), None, "{text}");
        }
    }
}
