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

/// Who asks: what watches a load balancer's host by HTTP is not its agent check.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Checker {
    Agent(IpAddr),
    /// About the machine, or about one set.
    Http(IpAddr, Option<SetName>),
}

impl Checker {
    /// Returns after how many equal answers in a row it sends no more requests, and after how many it does again.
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
    /// What it was told last, and how often in a row.
    drain: bool,
    times: u32,
    /// Whether it was ever told to drain.
    has_drained: bool,
}

/// Those who have asked lately.
#[derive(Debug, Default)]
pub(super) struct Checkers(BTreeMap<Checker, ProbeHistory>);

impl Checkers {
    pub(super) fn told(&mut self, checker: Checker, drain: bool) {
        self.0.retain(|_, heard| heard.at.elapsed() < CHECKER_GONE);
        let before = self.0.get(&checker);
        let times = before.filter(|heard| heard.drain == drain).map_or(1, |heard| heard.times.saturating_add(1));
        let has_drained = drain || before.is_some_and(|heard| heard.has_drained);
        self.0.insert(checker, ProbeHistory { at: Instant::now(), drain, times, has_drained });
    }

    fn asking(&self) -> impl Iterator<Item = (&Checker, &ProbeHistory)> {
        self.0.iter().filter(|(_, heard)| heard.at.elapsed() < CHECKER_GONE)
    }

    /// Returns whether all stay away that hear of it when the machine leaves for a set. One that has not asked yet may send requests all
    /// the same: until somebody has, nobody knows.
    pub(super) fn stay_away(&self, set: &SetName) -> bool {
        let hears = |checker: &Checker| !matches!(checker, Checker::Http(_, Some(other)) if other != set);
        let mut hearing = self.asking().filter(|(checker, _)| hears(checker)).peekable();
        hearing.peek().is_some() && hearing.all(Self::stays_away)
    }

    /// Returns whether nobody who asks sends requests any more.
    pub(super) fn all_stay_away(&self) -> bool {
        self.asking().all(Self::stays_away)
    }

    fn stays_away((checker, heard): (&Checker, &ProbeHistory)) -> bool {
        heard.drain && heard.times >= checker.acts_after().0
    }

    /// Returns what those ask about that were told to drain and send no requests yet: a set, or the machine.
    pub(super) fn not_back(&self) -> Vec<Option<SetName>> {
        let away = self
            .asking()
            .filter(|(checker, heard)| heard.has_drained && (heard.drain || heard.times < checker.acts_after().1));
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
    async fn a_probe_acts_after_several_equal_answers_also_one_that_asks_about_the_set_alone() {
        let [app, other] = ["app", "other"].map(|name| SetName::new(name).unwrap());
        let of = |set: Option<&SetName>| Checker::Http([10, 0, 0, 1].into(), set.cloned());
        for about in [None, Some(&app)] {
            let mut checkers = Checkers::default();
            checkers.told(of(Some(&other)), false);
            assert!(!checkers.stay_away(&app), "nobody has asked who would hear of it");
            let mut tell = |drain| {
                checkers.told(of(about), drain);
                (checkers.stay_away(&app), checkers.not_back().is_empty())
            };
            let (serves, unsure, away) = ((false, true), (false, false), (true, false));
            assert_eq!([false, true, true, true].map(&mut tell), [serves, unsure, unsure, away]);
            assert_eq!([false, false, true].map(&mut tell), [unsure, serves, unsure]);
            tokio::time::advance(CHECKER_GONE).await;
            assert!(checkers.not_back().is_empty());
        }
    }
}
