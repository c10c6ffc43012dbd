//! Compaction moves the oldest revision that clients may read. The sweep then frees the records behind it.
//!
//! Invariants:
//! - The sweep stays behind the settled revision, so that a node can still derive the result of a recent transaction.
//! - A command sweeps a number of records that is bounded by its own size, and more than it adds.

use crate::feature::KEY_SWEEPS;
use crate::kv::KvStore;
use crate::kv::error::KvError;
use crate::limits::keys::{
    RECORD_OVERHEAD_BYTES, SETTLED_AFTER_BYTES, SETTLED_AFTER_MS, SWEPT_PER_COMMAND, SWEPT_PER_REQUEST,
};
use crate::policy::history::HistoryLimits;
use crate::policy::query::history_limits;
use crate::state::State;

pub(super) fn compact(store: &mut KvStore, revision: i64) -> Result<(), KvError> {
    if revision <= store.head.compacted.unwrap_or(-1) {
        return Err(KvError::Compacted(store.compacted()));
    }
    store.check_revision(revision)?;
    store.head.edit().compacted = Some(revision);
    Ok(())
}

/// Runs after every command, of any capability.
pub(super) fn follow(state: &mut State) {
    let now = state.elapsed();
    let limits = history_limits(state);
    let store = &mut state.kv;
    let revision = store.revision();
    let (settling, since) = store.head.settling;
    if revision == 1 || store.head.import.is_some() {
        return;
    }

    if store.head.settled < revision
        && (now.0.saturating_sub(since.0) >= SETTLED_AFTER_MS || store.head.written >= SETTLED_AFTER_BYTES)
    {
        let head = store.head.edit();
        (head.settled, head.settling, head.written) = (settling, (revision, now), 0);
    }

    let oldest = revision - limits.revisions.cast_signed();
    if oldest > store.compacted() {
        store.head.edit().compacted = Some(oldest);
    }
    sweep(store, limits, SWEPT_PER_COMMAND);
}

/// Runs after a transaction has put this many bytes. Each put may later cause a tombstone, so it pays for two records.
pub(super) fn sweep_after_write(store: &mut KvStore, limits: HistoryLimits, written: u64) {
    store.head.edit().written += written;
    sweep(store, limits, 2 * written / RECORD_OVERHEAD_BYTES);
}

impl State {
    /// Returns whether `KvCommand::Sweep` would free some history of keys, now or once that history has settled.
    #[must_use]
    pub fn has_keys_to_sweep(&self) -> bool {
        let (store, old_bytes) = (&self.kv, self.kv.history.index().old_bytes);
        let is_compacted = old_bytes > 0 && store.head.swept.0 < store.compacted();
        (is_compacted || old_bytes > history_limits(self).bytes)
            && store.head.import.is_none()
            && self.feature_level() >= KEY_SWEEPS
    }
}

pub(super) fn sweep_on_request(state: &mut State) {
    let (limits, store) = (history_limits(state), &mut state.kv);
    // The current revision is never compacted. If it deleted many keys, only a newer one lets their values go.
    if store.history.index().old_bytes > limits.bytes && store.head.swept.0 == store.revision() {
        store.head.edit().changes += 1;
    }
    sweep(store, limits, SWEPT_PER_REQUEST);
}

/// While the history is too large, this also moves the compaction point.
fn sweep(store: &mut KvStore, limits: HistoryLimits, records: u64) {
    for _ in 0..records {
        let is_too_large = store.history.index().old_bytes > limits.bytes;
        let end = (store.head.settled + 1).min(if is_too_large { store.revision() } else { store.compacted() });
        if store.head.swept.0 >= end {
            return;
        }
        let head = store.head.edit();
        let Some(position) = store.history.sweep(head.swept, end) else {
            head.swept = (end, 0);
            head.compacted = head.compacted.max(Some(end));
            return;
        };
        head.swept = (position.0, position.1 + 1);
        head.compacted = head.compacted.max(Some(position.0 + 1));
    }
}
