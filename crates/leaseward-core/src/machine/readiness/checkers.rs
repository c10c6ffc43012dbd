//! Infers from probe responses whether each load balancer still sends traffic.
//!
//! Invariants:
//! - A load balancer is not assumed to react sooner than it would with default settings.
//! - One that stops probing is not waited for.
//!
//! Load balancers that send the same probe from the same address count as one.

use std::collections::BTreeMap;
use std::net::IpAddr;

use leaseward_state::SetName;
use tokio::time::Instant;

use crate::limits::{LOAD_BALANCER_TIMEOUT, PROBES_TO_FALL, PROBES_TO_RISE};

/// The source of a probe. An HTTP probe and an agent check from the same host count separately.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Checker {
    Agent(IpAddr),
    /// The set that it probes, or `None` for the whole machine.
    Http(IpAddr, Option<SetName>),
}

impl Checker {
    /// Returns how many consecutive equal replies stop its traffic, and how many restore it.
    fn thresholds(&self) -> (u32, u32) {
        match self {
            Self::Agent(_) => (1, 1),
            Self::Http(..) => (PROBES_TO_FALL, PROBES_TO_RISE),
        }
    }
}

#[derive(Debug)]
struct ProbeHistory {
    at: Instant,
    /// The last reply, and how many times in a row it was sent.
    drain: bool,
    times: u32,
    /// Whether any reply was `drain`.
    has_drained: bool,
}

/// The load balancers that have probed recently.
#[derive(Debug, Default)]
pub(super) struct Checkers(BTreeMap<Checker, ProbeHistory>);

impl Checkers {
    pub(super) fn record(&mut self, checker: Checker, drain: bool) {
        self.0.retain(|_, history| history.at.elapsed() < LOAD_BALANCER_TIMEOUT);
        let before = self.0.get(&checker);
        let times =
            before.filter(|history| history.drain == drain).map_or(1, |history| history.times.saturating_add(1));
        let has_drained = drain || before.is_some_and(|history| history.has_drained);
        self.0.insert(checker, ProbeHistory { at: Instant::now(), drain, times, has_drained });
    }

    fn probing(&self) -> impl Iterator<Item = (&Checker, &ProbeHistory)> {
        self.0.iter().filter(|(_, history)| history.at.elapsed() < LOAD_BALANCER_TIMEOUT)
    }

    /// Returns whether all load balancers that see this set's drain have stopped their traffic. Returns false before
    /// the first probe, because a load balancer that has not probed yet may still send requests.
    pub(super) fn have_stopped_for(&self, set: &SetName) -> bool {
        let sees_drain = |checker: &Checker| !matches!(checker, Checker::Http(_, Some(other)) if other != set);
        let mut affected = self.probing().filter(|(checker, _)| sees_drain(checker)).peekable();
        affected.peek().is_some() && affected.all(Self::has_stopped)
    }

    /// Returns whether every probing load balancer has stopped its traffic.
    pub(super) fn have_all_stopped(&self) -> bool {
        self.probing().all(Self::has_stopped)
    }

    fn has_stopped((checker, history): (&Checker, &ProbeHistory)) -> bool {
        let (replies_to_stop, _) = checker.thresholds();
        history.drain && history.times >= replies_to_stop
    }

    /// Returns the set, or `None` for the machine, of each drained load balancer that has not restored its traffic.
    pub(super) fn not_restored(&self) -> Vec<Option<SetName>> {
        let drained = self.probing().filter(|(checker, history)| {
            let (_, replies_to_restore) = checker.thresholds();
            history.has_drained && (history.drain || history.times < replies_to_restore)
        });
        let probed_set = |checker: &Checker| match checker {
            Checker::Agent(_) => None,
            Checker::Http(_, set) => set.clone(),
        };
        drained.map(|(checker, _)| probed_set(checker)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn load_balancer_reacts_after_consecutive_replies_also_for_one_set() {
        let [app, other] = ["app", "other"].map(|name| SetName::new(name).unwrap());
        let http_checker = |set: Option<&SetName>| Checker::Http([10, 0, 0, 1].into(), set.cloned());
        for probed_set in [None, Some(&app)] {
            let mut checkers = Checkers::default();
            checkers.record(http_checker(Some(&other)), false);
            assert!(!checkers.have_stopped_for(&app), "no load balancer has probed this set");
            let mut probe_result = |drain| {
                checkers.record(http_checker(probed_set), drain);
                (checkers.have_stopped_for(&app), checkers.not_restored().is_empty())
            };
            let (serves, in_transition, drained) = ((false, true), (false, false), (true, false));
            assert_eq!(
                [false, true, true, true].map(&mut probe_result),
                [serves, in_transition, in_transition, drained]
            );
            assert_eq!([false, false, true].map(&mut probe_result), [in_transition, serves, in_transition]);
            tokio::time::advance(LOAD_BALANCER_TIMEOUT).await;
            assert!(checkers.not_restored().is_empty());
        }
    }
}
