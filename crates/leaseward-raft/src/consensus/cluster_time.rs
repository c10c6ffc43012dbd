//! Cluster time: the timestamp that a leader puts on entries, so that reply retention depends on no wall clock.
//!
//! Invariant: a timestamp is never less than the newest one in this node's state, and never exceeds it by more than
//! the time elapsed since this node saw it. That time is measured by the boot clock, which cannot be set and runs
//! during a suspend. Cluster time therefore never runs backwards or jumps.
//!
//! It may lag: the time before a new leader's first entry may be lost, and replies are then kept that much longer.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use leaseward_state::ClusterMillis;
use tokio::sync::watch;

use crate::consensus::state_machine::Published;
use crate::rules::{Rule, broken};
use crate::runtime::clock::{self, ClockKind};

/// Reads cluster time on this node. Clones share it.
#[derive(Clone)]
pub(crate) struct ClusterTime {
    published: watch::Receiver<Published>,
    anchor: Arc<Mutex<Anchor>>,
}

/// A boot clock reading, with a lower bound on the cluster time at that moment.
#[derive(Debug, Clone, Copy, Default)]
struct Anchor {
    at: Duration,
    elapsed: Duration,
}

impl Anchor {
    /// Advances to `now`, or to the state's cluster time if that is later. Returns the cluster time.
    fn advance(&mut self, now: Duration, known: Duration) -> Duration {
        let gone_on = self.elapsed + now.saturating_sub(self.at);
        *self = Self { at: now.max(self.at), elapsed: gone_on.max(known) };
        self.elapsed
    }
}

impl ClusterTime {
    /// Returns a clock that continues from the state's cluster time.
    pub(crate) fn new(published: watch::Receiver<Published>) -> Self {
        let known = Duration::from_millis(published.borrow().state.elapsed().0);
        let anchor = Anchor { at: clock::read(ClockKind::Boot), elapsed: known };
        Self { published, anchor: Arc::new(Mutex::new(anchor)) }
    }

    /// Returns the cluster time of an entry that is proposed now.
    pub(crate) fn now(&self) -> ClusterMillis {
        if broken(Rule::ClusterTime) {
            return ClusterMillis(clock::wall_millis());
        }
        let known = Duration::from_millis(self.published.borrow().state.elapsed().0);
        let mut anchor = self.anchor.lock().expect("lock is not poisoned");
        ClusterMillis(anchor.advance(clock::read(ClockKind::Boot), known).as_millis() as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(of: u64) -> Duration {
        Duration::from_millis(of)
    }

    #[test]
    fn cluster_time_continues_from_the_newest_entry_and_never_jumps() {
        let mut anchor = Anchor { at: ms(1_000), elapsed: ms(50) };
        assert_eq!(anchor.advance(ms(1_010), ms(50)), ms(60), "advances with the local clock");
        assert_eq!(anchor.advance(ms(1_010), ms(60)), ms(60), "the state is not ahead");
        assert_eq!(anchor.advance(ms(1_020), ms(500)), ms(500), "another node led meanwhile");
        assert_eq!(anchor.advance(ms(1_030), ms(500)), ms(510));
        assert_eq!(anchor.advance(ms(900), ms(500)), ms(510), "never backwards");
        assert_eq!(anchor.advance(ms(1_031), ms(500)), ms(511), "no interval counts twice");
    }
}
