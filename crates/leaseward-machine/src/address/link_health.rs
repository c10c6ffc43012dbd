//! Turns snapshots of the interfaces into a network report that changes rarely. Pure.
//!
//! Invariants:
//! - A fault counts once it has lasted for [`DEBOUNCE`], and is cleared [`HOLD_DOWN`] after its end.
//! - A subnet is remembered when its address vanishes, so that floating addresses still map to the failed interface.
//! - An interface that appears later without a subnet, as a container's does, is ignored until it is needed.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use leaseward_state::limits::NETWORK_ENTRIES_MAX;
use leaseward_state::network::{LinkFault, NetworkReport, Route};

/// Ignores glitches, such as a bond that changes its active port.
const DEBOUNCE: Duration = Duration::from_millis(100);

/// Covers the time in which the ports of a restarted switch come up.
const HOLD_DOWN: Duration = Duration::from_secs(5);

/// A link is flapping after this many failures without a full hold-down between them.
const FLAPS_MAX: u32 = 4;

/// A deleted interface that was never needed is evicted after this time.
const EVICT_AFTER: Duration = Duration::from_secs(600);

/// One interface at one moment.
#[derive(Debug, Clone, Default)]
pub(super) struct Observation {
    pub(super) index: u32,
    pub(super) fault: Option<LinkFault>,
    pub(super) subnets: Vec<Route>,
    /// Whether the settings name it or it holds a floating address.
    pub(super) needed: bool,
}

impl Observation {
    pub(super) fn missing() -> Self {
        Self { fault: Some(LinkFault::Missing), ..Self::default() }
    }
}

#[derive(Default)]
struct TrackedLink {
    observation: Observation,
    /// When it last failed or recovered.
    since: Duration,
    failures: u32,
    reported: Option<LinkFault>,
}

impl TrackedLink {
    fn update(&mut self, mut observation: Observation, now: Duration) {
        if observation.fault.is_some() != self.observation.fault.is_some() {
            self.since = now;
            self.failures = self.failures.saturating_add(observation.fault.is_some().into());
        }

        // A new subnet of the same family is a renumbering, not a loss.
        self.observation
            .subnets
            .retain(|old| observation.subnets.iter().all(|new| new.network.is_ipv4() != old.network.is_ipv4()));
        observation.subnets.extend(self.observation.subnets.drain(..).map(|old| Route { lost: true, ..old }));
        observation.needed |= self.observation.needed;
        self.observation = observation;

        let (age, is_flapping) = (now.saturating_sub(self.since), self.failures >= FLAPS_MAX);
        match self.observation.fault {
            None if age >= HOLD_DOWN => (self.reported, self.failures) = (None, 0),
            _ if is_flapping && age < HOLD_DOWN => self.reported = Some(LinkFault::Flapping),
            None => self.reported = self.reported.and(Some(LinkFault::Recovering)),
            fault if age >= DEBOUNCE => self.reported = fault,
            Some(_) => {}
        }
    }
}

/// The recent history of this machine's interfaces.
#[derive(Default)]
pub(super) struct LinkHealth {
    links: BTreeMap<String, TrackedLink>,
    started: bool,
}

impl LinkHealth {
    pub(super) fn update(&mut self, mut observations: BTreeMap<String, Observation>, now: Duration) {
        self.links.retain(|name, link| {
            link.update(observations.remove(name).unwrap_or_else(Observation::missing), now);
            let is_retained = !link.observation.subnets.is_empty() && now < link.since + EVICT_AFTER;
            link.observation.fault != Some(LinkFault::Missing) || link.observation.needed || is_retained
        });
        for (name, observation) in observations {
            if observation.needed
                || !observation.subnets.is_empty()
                || (!self.started && observation.fault != Some(LinkFault::Down))
            {
                self.links
                    .insert(name, TrackedLink { reported: observation.fault, observation, since: now, failures: 0 });
            }
        }
        self.started = true;
    }

    /// Forgets the subnets of floating addresses. Another program, such as keepalived, may have had them here.
    pub(super) fn forget(&mut self, floating: &BTreeSet<IpAddr>) {
        for link in self.links.values_mut() {
            link.observation.subnets.retain(|subnet| !floating.contains(&subnet.network));
        }
    }

    /// Returns when the report may next change without a new observation.
    pub(super) fn next_change(&self, now: Duration) -> Option<Duration> {
        let unsettled = self.links.values().filter(|link| link.failures > 0 || link.reported.is_some());
        let times = unsettled.flat_map(|link| [DEBOUNCE, HOLD_DOWN, EVICT_AFTER].map(|after| link.since + after));
        times.filter(|at| *at > now).min()
    }

    /// Returns the report. The routes in `explicit_routes` take precedence over the interfaces' own subnets. An
    /// interface without a fault is listed with the result of its test, if it has one.
    pub(super) fn report(&self, explicit_routes: Vec<Route>, results: BTreeMap<String, LinkFault>) -> NetworkReport {
        let mut links: Vec<_> = self.links.iter().collect();
        links.sort_by_key(|(_, link)| link.observation.index);
        let mut subnet_routes: Vec<_> = links.iter().flat_map(|(_, link)| link.observation.subnets.clone()).collect();
        subnet_routes.sort_by_key(|route| (Reverse(route.prefix), route.lost));

        let faults = links.iter().filter_map(|(name, link)| Some(((*name).clone(), link.reported?)));
        let faults = BTreeMap::from_iter(results.into_iter().chain(faults));
        let faults: BTreeMap<_, _> = faults.into_iter().take(NETWORK_ENTRIES_MAX).collect();

        let all_routes = [explicit_routes, subnet_routes].concat();
        let faulty: Vec<_> =
            all_routes.iter().filter(|route| route.lost || faults.contains_key(&route.interface)).collect();
        let is_affected =
            |route: &&Route| faulty.iter().any(|bad| bad.contains(route.network) || route.contains(bad.network));
        let routes = all_routes.iter().filter(is_affected).take(NETWORK_ENTRIES_MAX).cloned().collect();
        NetworkReport { faults, routes, alerts: Vec::new() }
    }
}

#[cfg(test)]
mod tests {
    use LinkFault::{Flapping, Missing, NoCarrier, Recovering};

    use super::*;

    fn link(name: &str, fault: Option<LinkFault>, prefix: Option<u8>) -> (String, Observation) {
        let route = |prefix| Route { network: [10, 1, 0, 1].into(), prefix, interface: name.into(), lost: false };
        (name.into(), Observation { fault, subnets: prefix.into_iter().map(route).collect(), ..Observation::default() })
    }

    fn reported(health: &mut LinkHealth, ms: u64, is_up: bool) -> Option<LinkFault> {
        health.update([link("eth1", (!is_up).then_some(NoCarrier), Some(24))].into(), Duration::from_millis(ms));
        health.report(Vec::new(), BTreeMap::new()).faults.get("eth1").copied()
    }

    #[test]
    fn glitch_is_ignored_and_recovery_is_held_down() {
        let health = &mut LinkHealth::default();
        for (ms, is_up) in [(0, true), (10, false), (90, true), (200, false)] {
            assert_eq!(reported(health, ms, is_up), None);
        }
        assert_eq!(health.next_change(Duration::from_millis(200)), Some(Duration::from_millis(300)));
        assert_eq!(reported(health, 300, false), Some(NoCarrier));
        assert_eq!(reported(health, 400, true), Some(Recovering));
        assert_eq!(reported(health, 5_399, true), Some(Recovering));
        assert_eq!(reported(health, 5_400, true), None);
        assert_eq!(health.next_change(Duration::from_millis(5_400)), None);
    }

    #[test]
    fn flapping_link_is_reported_once() {
        let health = &mut LinkHealth::default();
        let reports: Vec<_> = (0..100).map(|step| reported(health, step * 150, step % 4 < 2)).collect();
        assert!(reports[14..].iter().all(|fault| *fault == Some(Flapping)), "{reports:?}");
        assert_eq!(reported(health, 30_000, false), Some(NoCarrier));
    }

    #[test]
    fn floating_address_that_another_program_removes_is_no_loss() {
        let mut health = LinkHealth::default();
        health.update([link("eth1", None, Some(24))].into(), Duration::ZERO);
        health.update([link("eth1", None, None)].into(), Duration::from_secs(1));
        assert!(health.report(Vec::new(), BTreeMap::new()).routes[0].lost);
        health.forget(&[[10, 1, 0, 1].into()].into());
        assert_eq!(health.report(Vec::new(), BTreeMap::new()), NetworkReport::default());
    }

    #[test]
    fn deleted_interface_keeps_its_subnet_and_container_links_are_ignored() {
        let (mut health, narrow) = (LinkHealth::default(), link("eth0", None, Some(28)));
        health.update([narrow.clone(), link("eth1", None, Some(24))].into(), Duration::ZERO);
        let mut at = |seconds| {
            health.update([narrow.clone(), link("veth", Some(NoCarrier), None)].into(), Duration::from_secs(seconds));
            health.report(Vec::new(), BTreeMap::new())
        };
        at(1);
        let report = at(2);
        assert_eq!(report.faults, [("eth1".into(), Missing)].into());
        assert_eq!(report.routes.iter().map(|route| &route.interface).collect::<Vec<_>>(), ["eth0", "eth1"]);
        assert_eq!(at(700), NetworkReport::default());
    }
}
