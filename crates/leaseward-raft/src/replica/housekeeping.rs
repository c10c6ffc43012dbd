//! Periodic maintenance: watches the consensus core, takes and verifies snapshots, purges the log and checks free disk space.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use leaseward_state::Code;
use rustix::fs::StatVfs;
use tokio::task::JoinHandle;
use tokio::time::{Instant, interval};
use tracing::{error, info, warn};

use crate::limits::{
    ENTRIES_KEPT, FREE_INODES_MIN, HELD_FOR_SNAPSHOTS, REMEMBER_EACH, SNAPSHOT_VERIFY_EACH, STEPS_ASIDE_EACH,
};
use crate::replica::log::RaftLog;
use crate::replica::shared::{Core, Shared};
use crate::runtime::background;
use crate::types::{NodeId, Raft};

/// Reports a fatal error when the consensus core is gone: its metrics would still say that all is well.
pub(crate) async fn watchdog(raft: Raft, fatal: crate::settings::Fatal) {
    let mut ticks = interval(Duration::from_secs(1));
    loop {
        ticks.tick().await;
        if let Err(gone) = raft.with_raft_state(|_| ()).await {
            if !matches!(gone, openraft::error::Fatal::Stopped) {
                fatal(&format!("the consensus core failed: {gone}"));
            }
            return;
        }
    }
}

/// Snapshots by size, free space, what is known of the others.
pub(crate) async fn run(weak: Weak<Shared>) {
    let mut ticks = interval(Duration::from_millis(200));
    let mut snapshot_index = None;
    // What the log holds behind the snapshot, what was there at the start too: a node that is started again often
    // makes snapshots all the same.
    let mut behind = 0;
    let mut counted = 0;
    let mut last_bytes = 0;
    // Up to where the log may go, and is gone.
    let (mut superfluous, mut purged) = (0, 0);
    let mut remember = PeerAckPersister::default();
    let mut stepped_aside = None;
    let mut verified = Instant::now();
    loop {
        ticks.tick().await;
        let Some(shared) = weak.upgrade() else { return };
        let Some(core) = shared.core.get().filter(|_| !shared.is_halted()) else { return };
        shared.look_at_disk();
        let is_stuck = shared.disk_full.load(Ordering::Relaxed) && core.reign.borrow().is_some();
        let is_time = |(at, task): &(Instant, JoinHandle<()>)| task.is_finished() && at.elapsed() > STEPS_ASIDE_EACH;
        if is_stuck && stepped_aside.as_ref().is_none_or(is_time) {
            stepped_aside = Some((Instant::now(), tokio::spawn(step_aside(Arc::clone(&shared)))));
        }
        // A database's log is compacted by its leader.
        let Some(RaftLog { raft, log, .. }) = core.log.raft() else { continue };
        let snapshot = raft.metrics().borrow().snapshot.map_or(0, |at| at.index);
        let appended = log.appended_bytes();
        behind += appended - counted;
        counted = appended;
        if snapshot_index != Some(snapshot) {
            snapshot_index = Some(snapshot);
            behind = log.bytes_after(snapshot);
            last_bytes = shared.snapshots.newest_head().ok().flatten().map_or(0, |(file, _)| file.size);
            let too_large = log.index_before(shared.settings.log_bytes_kept).unwrap_or(0);
            superfluous = too_large.max(snapshot.saturating_sub(ENTRIES_KEPT)).min(snapshot);
        }
        if superfluous > purged {
            let positions = shared.positions(core);
            let needed = shared.outgoing.needs_after(&shared.caught_up(core), &positions);
            let needed = needed.filter(|_| !shared.disk_full.load(Ordering::Relaxed)).map(|needed| {
                // Whoever is further behind is served better by another snapshot, and the disk is not full for its sake.
                let most = HELD_FOR_SNAPSHOTS * last_bytes.max(shared.settings.log_bytes_kept);
                needed.max(log.index_before(most).unwrap_or(0))
            });
            let upto = needed.unwrap_or(u64::MAX).min(superfluous);
            if upto > purged {
                purged = upto;
                raft.trigger().purge_log(upto).await.ok();
            }
        }
        let least = shared.settings.snapshot_after_bytes;
        if is_due(behind, least, last_bytes, |more| shared.has_room_for(last_bytes + more)) {
            behind = 0;
            raft.trigger().snapshot().await.ok();
        }
        if verified.elapsed() > SNAPSHOT_VERIFY_EACH
            || verified.elapsed() > Duration::from_secs(1) && shared.outgoing.take_suspicion()
        {
            rebuild_if_damaged(&shared, raft, snapshot).await;
            verified = Instant::now();
        }
        remember.now_and_then(&shared, core, raft).await;
    }
}

/// Writes a new snapshot from memory if the one at `index` is unusable. New nodes need it, and so may the next start.
async fn rebuild_if_damaged(shared: &Shared, raft: &Raft, index: u64) {
    let snapshots = shared.snapshots.clone();
    if index > 0
        && let Ok(Err(error)) = background::blocking(move || snapshots.verify_newest(index)).await
    {
        warn!(%error, "{}: writing a new snapshot from memory; check this node's disk", Code::CorruptData);
        raft.trigger().snapshot().await.ok();
    }
}

/// A leader whose disk is nearly full takes no proposals, not even its own: nobody's session would end, and no server be placed. So
/// somebody leads whose disk has room, if there is one.
async fn step_aside(shared: Arc<Shared>) {
    if let Ok(to) = shared.hand_over(|| shared.disk_full.load(Ordering::Relaxed)).await {
        info!(to, "transferred leadership because this node's disk is nearly full");
    }
}

/// Returns whether the next snapshot is due, `behind` so many bytes of log. Of a large state they are more: writing it must not cost
/// more than the log itself, and reading it takes a while, too. But it is made while there is room: without it the log never gets
/// shorter again. `has_room`: for one like the last, and so much more log.
fn is_due(behind: u64, least: u64, last_bytes: u64, has_room: impl Fn(u64) -> bool) -> bool {
    let due = least.max(last_bytes / 2);
    behind > least && has_room(0) && (behind > due || !has_room(due - behind))
}

/// Periodically persists the peers' acknowledged indexes and sends them to the voters, if they have changed.
#[derive(Default)]
struct PeerAckPersister {
    at: Option<Instant>,
    told: Vec<(NodeId, u64)>,
}

impl PeerAckPersister {
    async fn now_and_then(&mut self, shared: &Arc<Shared>, core: &Core, raft: &Raft) {
        if self.at.is_some_and(|at| at.elapsed() < REMEMBER_EACH) {
            return;
        }
        self.at = Some(Instant::now());
        let acknowledged = shared.memory.as_leader(raft);
        if !acknowledged.is_empty() && acknowledged != self.told && core.confirmer.confirm().await.is_some() {
            // The round carried it to the others.
            self.told = acknowledged;
        }
        let memory = Arc::clone(&shared.memory);
        let kept = background::blocking(move || memory.keep()).await;
        if let Ok(Err(error)) = kept {
            warn!(%error, "cannot persist the peers' acknowledged log indexes");
        }
    }
}

/// Returns the free bytes of a file system; none where hardly another file can be made. Some count no inodes at all.
fn usable_bytes(stat: &StatVfs) -> u64 {
    if stat.f_files > 0 && stat.f_favail < FREE_INODES_MIN { 0 } else { stat.f_bavail * stat.f_frsize }
}

impl Shared {
    fn free_bytes(&self) -> Option<u64> {
        rustix::fs::statvfs(&self.settings.data).ok().as_ref().map(usable_bytes)
    }

    /// A snapshot must leave to the log what that needs: it is made when there is room for one like the last beside it.
    fn has_room_for(&self, last_bytes: u64) -> bool {
        self.free_bytes().is_none_or(|free| free >= last_bytes + self.settings.free_bytes_min)
    }

    fn look_at_disk(&self) {
        let Some(free) = self.free_bytes() else { return };
        let full = free < self.settings.free_bytes_min;
        if self.disk_full.swap(full, Ordering::Relaxed) != full {
            if full {
                error!(dir = %self.settings.data.display(), "{}: the disk is nearly full; refusing proposals", Code::DiskFull);
            } else {
                info!("the disk has enough free space again");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_without_inodes_is_full() {
        let usable = |f_files, f_favail| {
            usable_bytes(&StatVfs {
                f_files,
                f_favail,
                f_bavail: 10,
                f_frsize: 10,
                ..rustix::fs::statvfs("/").unwrap()
            })
        };
        assert_eq!([usable(1_000, 500), usable(1_000, 1), usable(0, 0)], [100, 0, 100]);
    }

    #[test]
    fn a_large_state_is_written_less_often() {
        for (last_bytes, due) in [(0, 16), (20, 16), (200, 100)] {
            assert!(!is_due(due, 16, last_bytes, |_| true), "{last_bytes}");
            assert!(is_due(due + 1, 16, last_bytes, |_| true), "{last_bytes}");
        }
    }

    #[test]
    fn it_is_written_sooner_where_waiting_would_leave_no_room_and_not_where_there_is_none() {
        let free = |free| move |more| more <= free;
        assert!(!is_due(40, 16, 200, free(60)), "there will be room when 100 are behind");
        assert!(is_due(40, 16, 200, free(59)));
        assert!(!is_due(16, 16, 200, free(59)), "hardly anything is behind");
        assert!(!is_due(1_000, 16, 200, |_| false));
    }
}
