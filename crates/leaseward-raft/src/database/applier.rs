//! Applies committed entries in order, whether they come from the database, the leader or this node's own writes.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use leaseward_os::spawn;
use leaseward_postgres::DatabaseError;
use tokio::sync::watch;

use crate::codec::{
    Kind, {self},
};
use crate::consensus::state_machine::{Published, StateMachine, joined, may_take_long};
use crate::limits::{APPEND_BYTES_MAX, RECORD_BYTES_MAX};
use crate::storage::store::AppliedPosition;
use crate::stored::{Entry, LogPosition, Payload};
use crate::types::{BatchReplies, Metrics};

const ENTRY: Kind = Kind { name: "database log entry", code: 0x60, version: 1, max: RECORD_BYTES_MAX };

/// Entries kept for followers, in bytes. A follower that is further behind reads the database.
const RECENT_BYTES: usize = 1 << 20;

pub(super) fn encode(entry: &Entry) -> Vec<u8> {
    codec::seal(ENTRY, &codec::encode(entry))
}

pub(super) fn decode(bytes: &[u8]) -> Result<Entry, DatabaseError> {
    let entry = codec::open(ENTRY, bytes).and_then(|bytes| codec::decode(ENTRY.name, bytes));
    entry.map_err(|error| DatabaseError::Setup(format!("cannot read the log in the database: {error}")))
}

#[derive(Default)]
struct RecentEntries {
    /// Consecutive entries, each with the position before it and its size.
    entries: VecDeque<(LogPosition, Entry, usize)>,
    bytes: usize,
}

pub(super) struct Applier {
    machine: tokio::sync::Mutex<Option<StateMachine>>,
    published: watch::Receiver<Published>,
    metrics: watch::Sender<Metrics>,
    recent: Mutex<RecentEntries>,
    /// The last entry that this node ever applied. After a restart, the state may be behind it.
    pub(super) mark: watch::Sender<Option<LogPosition>>,
}

impl Applier {
    pub(super) fn new(
        machine: StateMachine,
        published: watch::Receiver<Published>,
        metrics: watch::Sender<Metrics>,
        mark: Option<LogPosition>,
    ) -> Self {
        let (machine, mark) = (tokio::sync::Mutex::new(Some(machine)), watch::Sender::new(mark));
        let applier = Self { machine, published, metrics, recent: Mutex::default(), mark };
        applier.report();
        applier
    }

    pub(super) fn applied(&self) -> Option<LogPosition> {
        self.published.borrow().applied.position
    }

    pub(super) fn index(&self) -> u64 {
        self.applied().map_or(0, |at| at.index)
    }

    pub(super) fn last_committed(&self) -> Option<LogPosition> {
        *self.mark.borrow()
    }

    /// Applies those of `entries`, which follow `previous`, that continue this node's log. Returns their replies.
    /// Cancel safe: slow entries get a task of their own, and the others are applied in one poll.
    pub(super) async fn apply(
        self: &Arc<Self>,
        previous: Option<LogPosition>,
        entries: Vec<Entry>,
    ) -> Vec<BatchReplies> {
        if !entries.iter().any(|entry| self.is_slow(entry)) {
            return self.apply_in_order(previous, entries, true).await;
        }
        let applier = Arc::clone(self);
        joined(spawn(async move { applier.apply_in_order(previous, entries, false).await })).await
    }

    fn is_slow(&self, entry: &Entry) -> bool {
        matches!(&entry.payload, Payload::Commands { requests, .. } if may_take_long(&self.published.borrow().state, requests))
    }

    async fn apply_in_order(
        &self,
        mut previous: Option<LogPosition>,
        entries: Vec<Entry>,
        is_inline: bool,
    ) -> Vec<BatchReplies> {
        let mut machine = self.machine.lock().await;
        let (Some(machine), Some(mut last)) = (machine.as_mut(), self.applied()) else { return Vec::new() };
        let (last_committed, mut next) = (self.last_committed(), Vec::new());
        for entry in entries {
            let at = entry.position;
            // Going past the mark on another branch would destroy the evidence of a loss.
            let contradicts = last_committed.is_some_and(|committed| committed.index == at.index && committed != at);
            if previous.replace(at) == Some(last) && at.index == last.index + 1 && !contradicts {
                self.cache(std::mem::replace(&mut last, at), &entry);
                next.push(entry);
            }
        }

        if next.is_empty() {
            return Vec::new();
        }
        machine.applies_inline = is_inline;
        let replies = machine.apply_all(next).await;
        self.report();
        replies
    }

    /// Replaces the state with a snapshot's, if that is newer.
    pub(super) async fn install(&self, state: leaseward_state::State, applied: AppliedPosition) {
        let mut machine = self.machine.lock().await;
        if let Some(machine) = machine.as_mut().filter(|_| applied.position.is_some_and(|at| at.index > self.index())) {
            *self.recent.lock().expect("lock is not poisoned") = RecentEntries::default();
            machine.replace(state, applied).await;
            self.report();
        }
    }

    fn cache(&self, previous: LogPosition, entry: &Entry) {
        let mut recent = self.recent.lock().expect("lock is not poisoned");
        while recent.bytes > RECENT_BYTES
            && let Some((_, _, size)) = recent.entries.pop_front()
        {
            recent.bytes -= size;
        }
        let size = codec::encoded_len(entry);
        recent.bytes += size;
        recent.entries.push_back((previous, entry.clone(), size));
    }

    /// Returns some of the entries after a position, if they are in memory.
    pub(super) fn after(&self, position: LogPosition) -> Vec<Entry> {
        let recent = self.recent.lock().expect("lock is not poisoned");
        let Ok(first) = recent.entries.binary_search_by_key(&position, |(previous, ..)| *previous) else {
            return Vec::new();
        };
        let mut bytes = 0;
        let fitting = recent.entries.range(first..).take_while(|(_, _, size)| {
            bytes += size;
            bytes == *size || bytes <= APPEND_BYTES_MAX
        });
        fitting.map(|(_, entry, _)| entry.clone()).collect()
    }

    fn report(&self) {
        let AppliedPosition { position, membership } = self.published.borrow().applied.clone();
        let index = position.map(|at| at.index);
        if index > self.last_committed().map(|at| at.index) {
            self.mark.send_replace(position);
        }
        self.metrics.send_modify(|metrics| {
            (metrics.last_log_index, metrics.last_applied) = (index, position.map(Into::into));
            metrics.membership_config = Arc::new(membership.into());
        });
    }

    pub(super) async fn is_open(&self) -> bool {
        self.machine.lock().await.is_some()
    }

    /// Returns whether it was open.
    pub(super) async fn close(&self) -> bool {
        self.machine.lock().await.take().is_some()
    }
}
