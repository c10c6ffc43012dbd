//! Estimates the size of the next snapshot, and frees disk space for it.

use std::sync::{Arc, Weak};
use std::time::Duration;

use leaseward_os::TaskSet;
use leaseward_state::Command;
use leaseward_state::kv::KvCommand;
use tokio::time::{Instant, sleep};

use crate::replica::forward::Forwarder;
use crate::replica::health::DiskWatch;
use crate::replica::health::space::Space;
use crate::replica::view::NodeView;
use crate::runtime::background;
use crate::storage::cache::key_bytes;
use crate::storage::snapshot;

/// The least time between two measurements of the state, and between two attempts to free space behind one snapshot.
const INTERVAL: Duration = Duration::from_secs(2);

const SWEEP_PAUSE: Duration = Duration::from_millis(500);

/// Measuring takes at most one part in this many of the time.
const MEASURE_SHARE: u32 = 20;

#[derive(Default)]
pub(super) struct SpaceReclaimer {
    measurement: Option<Measurement>,
    /// The index of the snapshot behind which space was last freed, and when.
    freed: Option<(u64, Instant)>,
    /// The running request to sweep the history of keys.
    sweep: TaskSet<()>,
}

struct Measurement {
    snapshot_bytes: u64,
    key_bytes: u64,
    valid_until: Instant,
}

impl SpaceReclaimer {
    /// Updates and returns the node's space, given the newest snapshot's index and size, and the log's size after it.
    pub(super) async fn check(
        &mut self,
        view: &NodeView,
        disk: &DiskWatch,
        index: u64,
        snapshot: u64,
        behind: u64,
    ) -> Space {
        // The state grows by about as much as the log. Only a small disk needs a better estimate.
        let mut next_snapshot = snapshot + behind;
        let is_near = Space { next_snapshot, ..disk.space() }.is_tight();
        if is_near {
            next_snapshot = self.measure(view).await.unwrap_or(next_snapshot);
        }
        let space = disk.update(|space| *space = Space { snapshot, behind, next_snapshot, ..*space });

        let Some(cache) = disk.cache() else { return space };
        cache.note_snapshot(index);
        if space.has_room_for_store() {
            cache.resume();
        } else if space.is_tight() && self.freed.is_none_or(|(last, at)| last != index || at.elapsed() > INTERVAL) {
            background::blocking(move || cache.free_space()).await.ok();
            self.freed = Some((index, Instant::now()));
        }
        space
    }

    /// Has the history of keys swept, in the background. Deleted keys stay in the state until then, and the writes that
    /// would sweep them may be refused.
    pub(super) fn sweep_keys(&mut self, view: &NodeView, forwarder: &Weak<Forwarder>) {
        while self.sweep.try_join_next().is_some() {}
        if self.sweep.is_empty()
            && view.current().state.has_keys_to_sweep()
            && let Some(forwarder) = forwarder.upgrade()
        {
            self.sweep.spawn(async move {
                forwarder.propose(Command::from(KvCommand::Sweep).into(), true).await.ok();
                drop(forwarder);
                sleep(SWEEP_PAUSE).await;
            });
        }
    }

    /// Returns the size of a snapshot of the current state. Between measurements, it follows the size of the keys.
    async fn measure(&mut self, view: &NodeView) -> Option<u64> {
        if self.measurement.as_ref().is_none_or(|last| last.valid_until < Instant::now()) {
            let (state, began) = (Arc::clone(&view.current().state), Instant::now());
            let key_bytes = key_bytes(&state);
            let snapshot_bytes = background::blocking(move || snapshot::size_of(&state)).await.ok()?;
            let valid_until = Instant::now() + INTERVAL.max(MEASURE_SHARE * began.elapsed());
            self.measurement = Some(Measurement { snapshot_bytes, key_bytes, valid_until });
        }
        let last = self.measurement.as_ref()?;
        Some((last.snapshot_bytes + key_bytes(&view.current().state)).saturating_sub(last.key_bytes))
    }
}
