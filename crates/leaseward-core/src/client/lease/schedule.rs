//! Decides when held leases are checked and renewed, and which renewals share a request.
//!
//! Invariants:
//! - Time advances by the fastest of the holder's clocks, so no deadline is late after a suspend or a step.
//! - A renewal may be sent early to join a batch, but never waits for one, or for the response to another.
//! - The TTLs in a batch differ by less than a factor of two.
//! - Unless the wall clock steps, a tick visits only the leases that are due or have a status subscription.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::hold::LeaseHold;
use crate::client::clock::Moment;
use crate::client::keepalive::retry_pause;
use crate::limits::{CLOCK_STEP_CHECK, CLOCK_STEP_MIN, RENEWAL_BATCH_MAX};

/// The IDs of holds, by deadline.
type Queue = BTreeSet<(Duration, u64)>;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Lane {
    /// Leases whose TTLs have this binary logarithm.
    Shared(u32),
    /// The same, before their first renewal. A node that has not applied a session yet fails the whole request.
    New(u32),
    /// Leases from a refused request. A node refuses a whole request for one session, so each gets its own.
    Alone,
}

impl Lane {
    fn for_hold(hold: &LeaseHold) -> Self {
        let lane = if hold.was_renewed() { Self::Shared } else { Self::New };
        lane(hold.timing.ttl.as_millis().ilog2())
    }
}

struct Entry {
    hold: Arc<LeaseHold>,
    check_at: Duration,
    /// `None` while a renewal is in flight.
    renewal: Option<(Lane, Duration)>,
}

pub(super) struct Schedule {
    now: Moment,
    /// The time at `now`, on the scale of all deadlines here.
    time: Duration,
    /// What the wall clock has gained since all leases were last checked for a step.
    wall_gain: Duration,
    entries: BTreeMap<u64, Entry>,
    checks: Queue,
    lanes: BTreeMap<Lane, Queue>,
    subscribed: BTreeSet<u64>,
    publish_at: Duration,
}

impl Schedule {
    pub(super) fn new(now: Moment) -> Self {
        Self {
            now,
            time: Duration::ZERO,
            wall_gain: Duration::ZERO,
            entries: BTreeMap::new(),
            checks: Queue::new(),
            lanes: BTreeMap::new(),
            subscribed: BTreeSet::new(),
            publish_at: Duration::ZERO,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(super) fn holds(&self) -> Vec<Arc<LeaseHold>> {
        self.entries.values().map(|entry| Arc::clone(&entry.hold)).collect()
    }

    /// Advances the time, and ends the leases that have expired.
    pub(super) fn advance(&mut self, now: Moment) {
        let before = std::mem::replace(&mut self.now, now);
        self.time += before.until(&now);
        self.wall_gain += before.wall_gain(&now);
        if self.wall_gain > CLOCK_STEP_MIN / 2 {
            self.wall_gain = Duration::ZERO;
            for hold in self.holds() {
                hold.defer_step(&before);
                self.update(hold);
            }
        }
        if self.publish_at <= self.time {
            self.publish_at = self.time + CLOCK_STEP_CHECK;
            self.subscribed.iter().for_each(|id| self.entries[id].hold.defer_step(&now));
        }
        while let Some(&(at, id)) = self.checks.first()
            && at <= self.time
        {
            let hold = Arc::clone(&self.entries[&id].hold);
            self.update(hold);
        }
    }

    /// Adds a lease, recomputes its deadlines, or removes it if it is lost.
    pub(super) fn update(&mut self, hold: Arc<LeaseHold>) {
        let lane = match self.remove(hold.id) {
            Some(entry) => entry.renewal.map(|(lane, _)| lane),
            None => Some(Lane::for_hold(&hold)),
        };
        self.insert(hold, lane, Duration::ZERO);
    }

    /// Schedules the next renewal of a lease whose request has ended.
    pub(super) fn finish(&mut self, hold: Arc<LeaseHold>, was_refused: bool) {
        self.remove(hold.id);
        let lane = if was_refused { Lane::Alone } else { Lane::for_hold(&hold) };
        let pause = retry_pause(hold.period());
        self.insert(hold, Some(lane), pause);
    }

    fn insert(&mut self, hold: Arc<LeaseHold>, lane: Option<Lane>, pause: Duration) {
        let Some(check_in) = hold.check_in(&self.now) else { return };
        let (id, check_at) = (hold.id, self.time + check_in);
        self.checks.insert((check_at, id));
        let renewal = lane.map(|lane| (lane, self.time + hold.renew_in(&self.now).max(pause)));
        if let Some((lane, at)) = renewal {
            self.lanes.entry(lane).or_default().insert((at, id));
        }
        if hold.is_subscribed() {
            hold.defer_step(&self.now);
            self.subscribed.insert(id);
        }
        self.entries.insert(id, Entry { hold, check_at, renewal });
    }

    fn remove(&mut self, id: u64) -> Option<Entry> {
        let entry = self.entries.remove(&id)?;
        self.checks.remove(&(entry.check_at, id));
        self.subscribed.remove(&id);
        if let Some((lane, at)) = entry.renewal {
            self.lanes.entry(lane).or_default().remove(&(at, id));
        }
        Some(entry)
    }

    /// Takes a lease whose renewal is due, with those that follow it in its lane.
    pub(super) fn next_batch(&mut self) -> Option<Vec<Arc<LeaseHold>>> {
        let time = self.time;
        let (lane, queue) = self.lanes.iter_mut().find(|(_, queue)| queue.first().is_some_and(|due| due.0 <= time))?;
        let size = if *lane == Lane::Alone { 1 } else { RENEWAL_BATCH_MAX };
        // More than half a period, so that any two batches merge if they fit in one.
        let horizon = time + self.entries[&queue.first()?.1].hold.period() * 3 / 4;
        let mut batch = Vec::new();
        while let Some(&(at, id)) = queue.first()
            && at <= horizon
            && batch.len() < size
        {
            queue.pop_first();
            let entry = self.entries.get_mut(&id).expect("a queued lease has an entry");
            entry.renewal = None;
            batch.push(Arc::clone(&entry.hold));
        }
        Some(batch)
    }

    /// Returns the time until the next deadline, which is at most [`CLOCK_STEP_CHECK`].
    pub(super) fn idle_for(&self) -> Duration {
        let deadlines = self.lanes.values().chain([&self.checks]).filter_map(Queue::first).map(|due| due.0);
        deadlines.fold(self.publish_at, Duration::min).saturating_sub(self.time)
    }
}
