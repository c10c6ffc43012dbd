//! Combines concurrent network faults on each host's link.
//!
//! Healing one fault leaves the others in effect.

use std::collections::{BTreeMap, BTreeSet};

use crate::hosts::filter::Filter;
use crate::hosts::network::Network;

/// The faults of one host's link.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct LinkFault {
    /// The packets that it drops.
    pub(super) filter: Filter,
    /// The maximum send rate, in kilobits a second.
    pub(super) kilobits: Option<u32>,
}

impl LinkFault {
    /// Returns both at a time.
    fn and(mut self, other: &Self) -> Self {
        self.filter.blocked_sources.extend(&other.filter.blocked_sources);
        self.filter.matching.extend(other.filter.matching.iter().cloned());
        self.filter.loss_percent = self.filter.loss_percent.max(other.filter.loss_percent);
        self.kilobits = self.kilobits.into_iter().chain(other.kilobits).min();
        self
    }
}

/// The links of all hosts, and each fault's effect on them.
#[derive(Debug, Default)]
pub(super) struct LinkFaults {
    by_fault: BTreeMap<u64, Vec<(&'static str, LinkFault)>>,
    next: u64,
}

impl LinkFaults {
    /// Adds a fault. Returns the ID with which to heal it.
    pub(super) fn add(&mut self, part: Vec<(&'static str, LinkFault)>, network: &Network) -> u64 {
        let id = self.next;
        self.next += 1;
        let changed = part.iter().map(|(host, _)| *host).collect();
        self.by_fault.insert(id, part);
        self.set(&changed, network);
        id
    }

    /// Heals a fault.
    pub(super) fn remove(&mut self, id: u64, network: &Network) {
        let part = self.by_fault.remove(&id).unwrap_or_default();
        self.set(&part.iter().map(|(host, _)| *host).collect(), network);
    }

    fn set(&self, hosts: &BTreeSet<&'static str>, network: &Network) {
        for host in hosts {
            let link_fault = self.for_host(host);
            network.set_filter(host, &link_fault.filter);
            network.set_rate(host, link_fault.kilobits);
        }
    }

    /// Returns the combined faults of a host's link.
    fn for_host(&self, host: &str) -> LinkFault {
        let parts = self.by_fault.values().flatten().filter(|(name, _)| *name == host);
        parts.fold(LinkFault::default(), |all, (_, part)| all.and(part))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_faults_combine_and_heal_independently() {
        let drop_from = |to: &str, loss_percent, kilobits| {
            let blocked_sources = [to.parse().expect("an address")].into();
            ("h1", LinkFault { filter: Filter { blocked_sources, loss_percent, ..Filter::default() }, kilobits })
        };
        let mut links = LinkFaults::default();
        links.by_fault.insert(0, vec![drop_from("10.0.0.1", 0, Some(1_000))]);
        links.by_fault.insert(1, vec![drop_from("10.0.0.2", 7, Some(40)), ("h2", LinkFault::default())]);
        let both = links.for_host("h1");
        assert_eq!((both.filter.blocked_sources.len(), both.filter.loss_percent, both.kilobits), (2, 7, Some(40)));
        assert_eq!(links.for_host("h2"), LinkFault::default());
        links.by_fault.remove(&1);
        assert_eq!(links.for_host("h1"), drop_from("10.0.0.1", 0, Some(1_000)).1);
    }
}
