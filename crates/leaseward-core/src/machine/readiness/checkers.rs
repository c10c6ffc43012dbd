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

use crate::limits::{CHECKER_GONE, PROBES_TO_FALL, PROBES_TO_RISE};

/// The source of a probe. An HTTP probe and an agent check from the same host count separately.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Checker {
    Agent(IpAddr),
    /// The set that it probes, or `None` for the whole machine.
    Http(IpAddr, Option<SetName>),
}

impl Checker {
    /// Returns how many consecutive equal replies stop its traffic, and how many restore it.
    fn acts_after(&self) -> (u32, u32) {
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
        self.0.retain(|_, history| history.at.elapsed() < CHECKER_GONE);
        let before = self.0.get(&checker);
        let times =
            before.filter(|history| history.drain == drain).map_or(1, |history| history.times.saturating_add(1));
        let has_drained = drain || before.is_some_and(|history| history.has_drained);
        self.0.insert(checker, ProbeHistory { at: Instant::now(), drain, times, has_drained });
    }

    fn probing(&self) -> impl Iterator<Item = (&Checker, &ProbeHistory)> {
        self.0.iter().filter(|(_, history)| history.at.elapsed() < CHECKER_GONE)
    }

    /// Returns whether all load balancers that see this set's drain have stopped their traffic. Returns false before
    /// the first probe, because a load balancer that has not probed yet may still send requests.
    pub(super) fn stay_away(&self, set: &SetName) -> bool {
        let hears = |checker: &Checker| !matches!(checker, Checker::Http(_, Some(other)) if other != set);
        let mut hearing = self.probing().filter(|(checker, _)| hears(checker)).peekable();
        hearing.peek().is_some() && hearing.all(Self::stays_away)
    }

    /// Returns whether every probing load balancer has stopped its traffic.
    pub(super) fn all_stay_away(&self) -> bool {
        self.probing().all(Self::stays_away)
    }

    fn stays_away((checker, history): (&Checker, &ProbeHistory)) -> bool {
        history.drain && history.times >= checker.acts_after().0
    }

    /// Returns the set, or `None` for the machine, of each drained load balancer that has not restored its traffic.
    pub(super) fn not_back(&self) -> Vec<Option<SetName>> {
        let away = self.probing().filter(|(checker, history)| {
            history.has_drained && (history.drain || history.times < checker.acts_after().1)
        });
        let about = |checker: &Checker| match checker {
            Checker::Agent(_) => None,
            Checker::Http(_, set) => set.clone(),
        };
        away.map(|(checker, _)| about(checker)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn load_balancer_reacts_after_consecutive_replies_also_for_one_set() {
        let [app, other] = ["app", "other"].map(|name| SetName::new(name).unwrap());
        let of = |set: Option<&SetName>| Checker::Http([10, 0, 0, 1].into(), set.cloned());
        for about in [None, Some(&app)] {
            let mut checkers = Checkers::default();
            checkers.record(of(Some(&other)), false);
            assert!(!checkers.stay_away(&app), "nobody has asked who would hear of it");
            let mut probe_result = |drain| {
                checkers.record(of(about), drain);
                (checkers.stay_away(&app), checkers.not_back().is_empty())
            };
            let (serves, unsure, away) = ((false, true), (false, false), (true, false));
            assert_eq!([false, true, true, true].map(&mut probe_result), [serves, unsure, unsure, away]);
            assert_eq!([false, false, true].map(&mut probe_result), [unsure, serves, unsure]);
            tokio::time::advance(CHECKER_GONE).await;
            assert!(checkers.not_back().is_empty());
        }
    }
}
