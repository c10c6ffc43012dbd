//! What agents report about the networks that floating addresses use.
//!
//! Invariants:
//! - A machine that never reports has no problems.
//! - A report ends with the session that made it.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde::{Deserialize, Serialize};

use crate::server::{FloatingAddress, ServerSpec};

/// What is wrong with an interface. Stored by position, so it grows only at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LinkFault {
    /// It does not exist.
    Missing,
    /// It is administratively down.
    Down,
    /// It has no carrier.
    NoCarrier,
    /// It lost its own address in the subnet.
    NoSubnet,
    /// Its gateway does not answer.
    NoGateway,
    /// It fails repeatedly.
    Flapping,
    /// It works again, but its hold-down time has not passed.
    Recovering,
    /// Its neighbours no longer answer.
    Silent,
    /// No neighbour has answered since the test began.
    Unanswered,
    /// It has no ARP or neighbour discovery, or the agent may not use them.
    Untestable,
    /// No fault: a neighbour answers. This shows that the silence on another machine is that machine's own.
    Answered,
}

/// How a fault affects placement, from least to most.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Servers stay, but other machines are preferred.
    Unproven,
    /// Some clients may get through. Servers leave, and start here only as a last resort.
    Impaired,
    /// No client gets through. Servers leave, and none starts here.
    Unusable,
}

impl LinkFault {
    /// Returns how the fault affects placement.
    #[must_use]
    pub fn severity(self) -> Severity {
        match self {
            Self::Missing | Self::Down | Self::NoCarrier => Severity::Unusable,
            Self::NoSubnet | Self::NoGateway | Self::Flapping | Self::Silent | Self::Unanswered => Severity::Impaired,
            Self::Recovering | Self::Untestable | Self::Answered => Severity::Unproven,
        }
    }

    /// Returns whether the test of the neighbours has found it. The link may work, and merely have no neighbour.
    #[must_use]
    pub fn is_test_result(self) -> bool {
        matches!(self, Self::Silent | Self::Unanswered | Self::Untestable | Self::Answered)
    }
}

/// An interface and its fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FaultyLink<'a> {
    /// The interface's name.
    pub interface: &'a str,
    /// The fault.
    pub fault: LinkFault,
}

impl fmt::Display for FaultyLink<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let fault = match self.fault {
            LinkFault::Missing => "does not exist",
            LinkFault::Down => "is down",
            LinkFault::NoCarrier => "has no carrier",
            LinkFault::NoSubnet => "lost its own address in the subnet",
            LinkFault::NoGateway => "cannot reach its gateway",
            LinkFault::Flapping => "is flapping",
            LinkFault::Recovering => "has just recovered",
            LinkFault::Silent => "no longer reaches any neighbour",
            LinkFault::Unanswered => "has not reached any neighbour",
            LinkFault::Untestable => "cannot probe its neighbours",
            LinkFault::Answered => "reaches its neighbours",
        };
        write!(f, "{} {fault}", self.interface)
    }
}

/// A subnet and the interface that its floating addresses use.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Route {
    /// Any address in the subnet.
    pub network: IpAddr,
    /// The prefix length.
    pub prefix: u8,
    /// The interface's name.
    pub interface: String,
    /// Whether the interface has lost its own address in the subnet.
    pub lost: bool,
}

impl Route {
    /// Returns the first address of the subnet `ip/prefix`; `None` if the prefix is too long.
    #[must_use]
    pub fn first_address(ip: IpAddr, prefix: u8) -> Option<IpAddr> {
        let mask = |bits: u8| Some(u128::MAX.unbounded_shl(bits.checked_sub(prefix)?.into()));
        Some(match ip {
            IpAddr::V4(ip) => Ipv4Addr::from_bits(ip.to_bits() & mask(32)? as u32).into(),
            IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() & mask(128)?).into(),
        })
    }

    /// Returns whether the subnet contains `ip`.
    #[must_use]
    pub fn contains(&self, ip: IpAddr) -> bool {
        Self::first_address(ip, self.prefix)
            .is_some_and(|it| Some(it) == Self::first_address(self.network, self.prefix))
    }
}

/// A floating address that a machine may get, so that its agent tests the address's link.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpectedAddress {
    /// The address.
    pub ip: IpAddr,
    /// The interface; by subnet if none.
    pub interface: Option<String>,
    /// A gateway in its subnet, from the server's routes.
    pub gateway: Option<IpAddr>,
}

/// The network problems of one machine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkReport {
    /// The faulty interfaces and the tested ones, by name.
    pub faults: BTreeMap<String, LinkFault>,
    /// The affected subnets and those that overlap them. The first match decides an address's interface.
    pub routes: Vec<Route>,
    /// Problems that need an operator but do not affect placement, such as address conflicts.
    pub alerts: Vec<String>,
}

impl NetworkReport {
    /// Returns the faults of the interfaces that a server's routes name. Only the links of addresses are tested.
    pub(crate) fn route_faults<'a>(&'a self, spec: &ServerSpec) -> impl Iterator<Item = FaultyLink<'a>> {
        let faults = spec.routes.iter().filter_map(|route| self.faults.get_key_value(route.interface.as_ref()?));
        let links = faults.map(|(interface, fault)| FaultyLink { interface, fault: *fault });
        links.filter(|link| !link.fault.is_test_result())
    }

    pub(crate) fn fault_of(&self, address: &FloatingAddress) -> Option<FaultyLink<'_>> {
        let ip = address.ip.parse().ok()?;
        let routes = || self.routes.iter().filter(move |route| route.contains(ip));
        let name = address.interface.as_ref().or_else(|| Some(&routes().next()?.interface))?;
        let lost = routes().find(|route| route.lost && route.interface == *name);
        let lost = lost.map(|route| FaultyLink { interface: &route.interface, fault: LinkFault::NoSubnet });
        let link = self.faults.get_key_value(name).map(|(interface, fault)| FaultyLink { interface, fault: *fault });
        link.into_iter().chain(lost).max_by_key(|link| (!link.fault.is_test_result(), link.fault.severity()))
    }
}
