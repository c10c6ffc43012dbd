//! Cluster time: the timestamp that a leader puts on entries, so that no duration depends on a wall clock.
//!
//! Invariant: a timestamp is never less than the newest one in this node's state, and never exceeds it by more than
//! the time elapsed since this node saw it. That time is measured by the boot clock, which cannot be set and runs
//! during a suspend. Cluster time therefore never runs backwards or jumps.
//!
//! It may lag: a node does not know how much time passed between the last entry and its own start.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use leaseward_state::{ClusterMillis, Term};
use tokio::sync::watch;

use crate::consensus::state_machine::Published;
use crate::limits::CLUSTER_TIME_INTERVAL;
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
    fn advance(&mut self, now: Duration, logged: Duration) -> Duration {
        let advanced = self.elapsed + now.saturating_sub(self.at);
        *self = Self { at: now.max(self.at), elapsed: advanced.max(logged) };
        self.elapsed
    }
}

impl ClusterTime {
    /// Returns a clock that continues from the state's cluster time.
    pub(crate) fn new(published: watch::Receiver<Published>) -> Self {
        let logged = Duration::from_millis(published.borrow().state.elapsed().0);
        let anchor = Anchor { at: clock::read(ClockKind::Boot), elapsed: logged };
        Self { published, anchor: Arc::new(Mutex::new(anchor)) }
    }

    /// Restarts the count from each stamp of another leader, until the node stops. Otherwise this node would add the
    /// time that such a leader has missed when it takes over, and cut short every period that began meanwhile.
    pub(crate) async fn follow(mut self, leadership: watch::Receiver<Option<Term>>) {
        let (mut previous_term, mut previous_logged) = (None, self.published.borrow().state.elapsed());
        while self.published.changed().await.is_ok() {
            let logged = self.published.borrow_and_update().state.elapsed();
            let term = *leadership.borrow();
            if logged != previous_logged && (term.is_none() || term != previous_term) {
                let anchor = Anchor { at: clock::read(ClockKind::Boot), elapsed: Duration::from_millis(logged.0) };
                *self.anchor.lock().expect("lock is not poisoned") = anchor;
            }
            (previous_term, previous_logged) = (term, logged);
            tokio::time::sleep(CLUSTER_TIME_INTERVAL).await;
        }
    }

    /// Returns the cluster time of an entry that is proposed now.
    pub(crate) fn now(&self) -> ClusterMillis {
        if broken(Rule::ClusterTime) {
            return ClusterMillis(clock::wall_millis());
        }
        let logged = Duration::from_millis(self.published.borrow().state.elapsed().0);
        let mut anchor = self.anchor.lock().expect("lock is not poisoned");
        ClusterMillis(anchor.advance(clock::read(ClockKind::Boot), logged).as_millis() as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[tokio::test(start_paused = true)]
    async fn follower_does_not_add_time_that_its_leader_missed() {
        use leaseward_state::{Command, Entry, Revision, UnixMillis};

        const DAY: u64 = 86_400_000;
        let (publish, published) = watch::channel(Published::default());
        let time = ClusterTime::new(published);
        time.anchor.lock().unwrap().elapsed = ms(DAY);
        tokio::spawn(time.clone().follow(watch::channel(None).1));
        tokio::time::sleep(ms(1)).await;
        let (term, at, elapsed) = (Term(1), UnixMillis(0), ClusterMillis(5));
        let entry = Entry { revision: Revision(1), term, at, elapsed, request: Command::EndPauses { term }.into() };
        publish.send_modify(|published| drop(Arc::make_mut(&mut published.state).apply(&entry)));
        tokio::time::sleep(ms(1)).await;
        assert!((5..DAY).contains(&time.now().0));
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
