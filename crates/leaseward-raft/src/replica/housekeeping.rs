//! Periodic maintenance: watches the consensus core, takes and verifies snapshots, purges the log and checks free disk
//! space.

mod space_reclaimer;

use std::sync::{Arc, Weak};
use std::time::Duration;

use leaseward_state::Code;
use tokio::time::{Instant, interval};
use tracing::warn;

use self::space_reclaimer::SpaceReclaimer;
use crate::consensus::Raft;
use crate::consensus::outgoing_snapshots::Outgoing;
use crate::limits::{ENTRIES_KEPT, HELD_FOR_SNAPSHOTS, PEER_ACKS_INTERVAL, SNAPSHOT_VERIFY_INTERVAL};
use crate::net::prefetch;
use crate::replica::forward::Forwarder;
use crate::replica::health::Health;
use crate::replica::leader_transfer::LeaderTransfer;
use crate::replica::local::LocalNode;
use crate::replica::log::RaftLog;
use crate::replica::membership::Members;
use crate::replica::view::{Core, NodeView};
use crate::runtime::background;
use crate::storage::snapshot::Snapshots;
use crate::types::NodeId;

/// The time after which a snapshot that has not appeared is requested again.
const TRIGGER_INTERVAL: Duration = Duration::from_secs(5);

/// Reports a fatal error when the consensus core has failed, because its metrics would still look healthy.
pub(crate) async fn watchdog(raft: Raft, fatal: crate::settings::Fatal) {
    let mut ticks = interval(Duration::from_secs(1));
    loop {
        ticks.tick().await;
        if let Err(error) = raft.with_raft_state(|_| ()).await {
            if !matches!(error, openraft::errors::Fatal::Stopped) {
                fatal(&format!("the consensus core failed: {error}"));
            }
            return;
        }
    }
}

/// Runs until the node is dropped or halts.
pub(crate) async fn run(
    node: Weak<LocalNode>,
    view: Weak<NodeView>,
    health: Weak<Health>,
    members: Weak<Members>,
    forwarder: Weak<Forwarder>,
    snapshots: Snapshots,
    outgoing: Outgoing,
) {
    let mut ticks = interval(Duration::from_millis(200));
    let mut snapshot_index = None;
    // The bytes of log after the snapshot. Those of earlier runs count, so that a node that restarts often still takes
    // snapshots.
    let mut behind = 0;
    let mut counted = 0;
    let mut triggered: Option<Instant> = None;
    let mut snapshot_bytes = 0;
    // The indexes up to which the log may be purged, and has been.
    let (mut purgeable, mut purged) = (0, 0);
    let mut persister = PeerAckPersister::default();
    let mut leader_transfer = LeaderTransfer::default();
    let mut space_reclaimer = SpaceReclaimer::default();
    // The start has read only the head of the snapshot, so the first verification is due soon.
    let (mut verified, mut is_verified) = (Instant::now(), false);

    loop {
        ticks.tick().await;
        let parts = (node.upgrade(), view.upgrade(), health.upgrade(), members.upgrade());
        let (Some(node), Some(view), Some(health), Some(members)) = parts else { return };
        let Some(core) = view.core().filter(|_| !health.is_halted()) else { return };

        health.disk().check().await;
        // Followers may first connect to each other when the leader is lost.
        for peer in view.published().borrow().applied.membership.membership.nodes.values() {
            prefetch(node.links().connector(), &peer.peer_address);
        }
        leader_transfer.check(&view, &health, &members);

        // A database's log is compacted by its leader.
        let Some(RaftLog { raft, log, .. }) = core.log.raft() else { continue };
        let snapshot = raft.metrics().borrow().snapshot.map_or(0, |at| at.index);
        let appended = log.appended_bytes();
        behind += appended - counted;
        counted = appended;
        if snapshot_index != Some(snapshot) {
            snapshot_index = Some(snapshot);
            (behind, triggered) = (log.bytes_after(snapshot), None);
            let files = snapshots.clone();
            let newest = background::blocking(move || files.newest_head().ok().flatten()).await;
            snapshot_bytes = newest.ok().flatten().map_or(0, |(file, _)| file.size);
            let too_large = log.index_before(node.settings().log_bytes_kept).unwrap_or(0);
            purgeable = too_large.max(snapshot.saturating_sub(ENTRIES_KEPT)).min(snapshot);
        }

        let space = space_reclaimer.check(&view, health.disk(), snapshot, snapshot_bytes, behind).await;
        if space.is_tight() {
            purgeable = snapshot;
            space_reclaimer.sweep_keys(&view, &forwarder);
        }

        if purgeable > purged {
            let positions = view.positions(core);
            let needed = outgoing.retain_after(&view.caught_up(core), &positions);
            let needed = needed.filter(|_| !space.is_short()).map(|needed| {
                // A follower that lags further needs a new snapshot, and must not fill the disk.
                let max_bytes = HELD_FOR_SNAPSHOTS * snapshot_bytes.max(node.settings().log_bytes_kept);
                needed.max(log.index_before(max_bytes).unwrap_or(0))
            });
            let purge_index = needed.unwrap_or(u64::MAX).min(purgeable);
            if purge_index > purged {
                purged = purge_index;
                raft.trigger().purge_log(purge_index).await.ok();
                outgoing.purged.send_replace(Some(purge_index));
            }
        }

        // The core ignores the trigger while it writes a snapshot.
        if triggered.is_none_or(|at| at.elapsed() > TRIGGER_INTERVAL)
            && space.is_snapshot_due(node.settings().snapshot_after_bytes)
        {
            triggered = Some(Instant::now());
            raft.trigger().snapshot().await.ok();
        }

        if verified.elapsed() > SNAPSHOT_VERIFY_INTERVAL
            || verified.elapsed() > Duration::from_secs(1) && (!is_verified || outgoing.take_suspicion())
        {
            rebuild_if_damaged(snapshots.clone(), raft, snapshot).await;
            (verified, is_verified) = (Instant::now(), true);
        }
        persister.persist_if_due(&view, core, raft).await;
    }
}

/// Writes a new snapshot from memory if the one at `index` is unusable. New nodes need it, and so may the next start.
async fn rebuild_if_damaged(snapshots: Snapshots, raft: &Raft, index: u64) {
    if index > 0
        && let Ok(Err(error)) = background::blocking(move || snapshots.verify_newest(index)).await
    {
        warn!(%error, "{}: writing a new snapshot from memory; check this node's disk", Code::CorruptData);
        raft.trigger().snapshot().await.ok();
    }
}

/// Periodically persists the peers' acknowledged indexes and sends them to the voters, if they have changed.
#[derive(Default)]
struct PeerAckPersister {
    at: Option<Instant>,
    sent: Vec<(NodeId, u64)>,
}

impl PeerAckPersister {
    async fn persist_if_due(&mut self, view: &NodeView, core: &Core, raft: &Raft) {
        if self.at.is_some_and(|at| at.elapsed() < PEER_ACKS_INTERVAL) {
            return;
        }
        self.at = Some(Instant::now());
        let acknowledged = view.peer_acks().as_leader(raft);
        if !acknowledged.is_empty() && acknowledged != self.sent && core.confirmer.confirm().await.is_some() {
            // The confirmation round sent the indexes to the voters.
            self.sent = acknowledged;
        }
        let peer_acks = Arc::clone(view.peer_acks());
        let persisted = background::blocking(move || peer_acks.keep()).await;
        if let Ok(Err(error)) = persisted {
            warn!(%error, "cannot persist the peers' acknowledged log indexes");
        }
    }
}
