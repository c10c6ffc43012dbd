//! What agents report about the networks that floating addresses use.
//!
//! Invariants:
//! - A report lists only problems, so a machine that never reports has none.
//! - A report ends with the session that made it.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::server::{FloatingAddress, HookStep, ServerSpec};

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
            Self::NoSubnet | Self::NoGateway | Self::Flapping => Severity::Impaired,
            Self::Recovering => Severity::Unproven,
        }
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
    /// Returns whether the subnet contains `ip`.
    #[must_use]
    pub fn contains(&self, ip: IpAddr) -> bool {
        let common = match (self.network, ip) {
            (IpAddr::V4(a), IpAddr::V4(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
            (IpAddr::V6(a), IpAddr::V6(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
            _ => return false,
        };
        common >= self.prefix.into()
    }
}

/// The network problems of one machine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkReport {
    /// The faulty interfaces, by name.
    pub faults: BTreeMap<String, LinkFault>,
    /// The affected subnets and those that overlap them. The first match decides an address's interface.
    pub routes: Vec<Route>,
    /// Problems that need an operator but do not affect placement, such as address conflicts.
    pub alerts: Vec<String>,
}

impl NetworkReport {
    /// Returns the faults that affect a server. An `address_add` hook manages its own interfaces, so none affects it.
    pub fn faults_of<'a>(&'a self, spec: &ServerSpec) -> impl Iterator<Item = FaultyLink<'a>> {
        let managed = spec.addresses.iter().filter(|_| !spec.hooks.contains_key(&HookStep::AddressAdd));
        managed.filter_map(|address| self.fault_of(address))
    }

    fn fault_of(&self, address: &FloatingAddress) -> Option<FaultyLink<'_>> {
        let ip = address.ip.parse().ok()?;
        let routes = || self.routes.iter().filter(move |route| route.contains(ip));
        let name = address.interface.as_ref().or_else(|| Some(&routes().next()?.interface))?;
        let lost = routes().find(|route| route.lost && route.interface == *name);
        let lost = lost.map(|route| FaultyLink { interface: &route.interface, fault: LinkFault::NoSubnet });
        let link = self.faults.get_key_value(name).map(|(interface, fault)| FaultyLink { interface, fault: *fault });
        link.into_iter().chain(lost).max_by_key(|link| link.fault.severity())
    }
}
