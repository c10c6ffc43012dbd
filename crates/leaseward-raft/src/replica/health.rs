//! [`Health`]: whether this node is starting, quarantined, diverged or out of disk space.

pub(super) mod divergence;
pub(super) mod marker;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use leaseward_state::Code;
use rustix::fs::StatVfs;
use tokio::sync::watch;
use tracing::{error, info};

use crate::consensus::state_digest::DigestHistory;
use crate::limits::FREE_INODES_MIN;
use crate::net::wire::NodeStatus;
use crate::replica::blobs::Content;
use crate::replica::health::marker::Divergence;
use crate::replica::local::LocalNode;
use crate::replica::view::NodeView;

/// Whether this node may serve.
pub(crate) struct Health {
    quarantined: Mutex<Option<String>>,
    divergence: watch::Sender<Option<Divergence>>,
    digests: DigestHistory,
    disk_full: AtomicBool,
    core_started: watch::Sender<bool>,
    content: Arc<Content>,
    view: Arc<NodeView>,
    node: Arc<LocalNode>,
}

impl Health {
    pub(super) fn new(
        node: Arc<LocalNode>,
        view: Arc<NodeView>,
        content: Arc<Content>,
        digests: DigestHistory,
        divergence: Option<Divergence>,
    ) -> Self {
        let (quarantined, disk_full, core_started) = Default::default();
        let divergence = watch::Sender::new(divergence);
        Self { quarantined, divergence, digests, disk_full, core_started, content, view, node }
    }

    pub(crate) fn status(&self) -> NodeStatus {
        let published = self.view.current();
        let mut status = NodeStatus {
            node: self.node.id(),
            name: self.node.settings().name.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            term: 0,
            leader: None,
            last_index: 0,
            applied_index: published.applied.position.map_or(0, |position| position.index),
            revision: published.state.revision(),
            snapshot_index: 0,
            quarantined: self.quarantined(),
            membership: published.applied.membership.membership.clone(),
            log_syncs: 0,
            feature_level: self.node.settings().feature_level,
            // A node without a content store lacks no content.
            content_complete: self.content.complete_to().unwrap_or_else(|| published.state.revision()),
        };
        if let Some(core) = self.view.core() {
            let metrics = core.log.metrics();
            let metrics = metrics.borrow();
            status.term = metrics.current_term;
            status.leader = metrics.current_leader;
            status.last_index = metrics.last_log_index.unwrap_or_default();
            status.snapshot_index = metrics.snapshot.map_or(0, |at| at.index);
            status.membership = metrics.membership_config.membership().into();
            status.log_syncs = self.view.log_store().writer().stats().syncs.load(Ordering::Relaxed);
        }
        status
    }

    pub(super) fn mark_started(&self) {
        self.core_started.send_replace(true);
    }

    /// Waits until the consensus core runs. Cancel safe.
    pub(crate) async fn started(&self) {
        self.core_started.subscribe().wait_for(|started| *started).await.ok();
    }

    /// Waits until the consensus core runs, or the node is quarantined. Cancel safe.
    pub(crate) async fn started_or_quarantined(&self) {
        self.core_started.subscribe().wait_for(|started| *started || self.quarantined().is_some()).await.ok();
    }

    pub(crate) fn quarantine(&self, why: String) {
        error!(
            why,
            "{}: this node is quarantined. Move its data directory away and restart it with `cluster.replace = \
             true`: it joins under a new ID and copies all data from its peers",
            Code::Quarantined
        );
        self.set_quarantined(Some(why));
        // Wake the tasks that wait for the core, which will not start.
        self.core_started.send_modify(|_| ());
    }

    /// Sets or clears the reason why this node refuses clients.
    pub(crate) fn set_quarantined(&self, why: Option<String>) {
        *self.quarantined.lock().expect("lock is not poisoned") = why;
    }

    /// Returns why this node is quarantined or removed, if it is.
    pub(crate) fn quarantined(&self) -> Option<String> {
        let stopped = || self.view.core()?.log.health()?.stopped().map(|(code, why)| format!("{why} ({code})"));
        self.divergence().or_else(stopped).or_else(|| self.quarantined.lock().expect("lock is not poisoned").clone())
    }

    /// Returns the result of the last [`Health::check_disk`].
    pub(crate) fn is_disk_full(&self) -> bool {
        self.disk_full.load(Ordering::Relaxed)
    }

    fn free_bytes(&self) -> Option<u64> {
        rustix::fs::statvfs(&self.node.settings().data).ok().as_ref().map(usable_bytes)
    }

    /// Returns whether a snapshot of this size leaves the free space that the log needs.
    pub(crate) fn has_room_for(&self, last_bytes: u64) -> bool {
        self.free_bytes().is_none_or(|free| free >= last_bytes + self.node.settings().free_bytes_min)
    }

    pub(crate) fn check_disk(&self) {
        let Some(free) = self.free_bytes() else { return };
        let full = free < self.node.settings().free_bytes_min;
        if self.disk_full.swap(full, Ordering::Relaxed) != full {
            if full {
                error!(dir = %self.node.settings().data.display(), "{}: the disk is nearly full; refusing proposals", Code::DiskFull);
            } else {
                info!("the disk has enough free space again");
            }
        }
    }
}

/// Returns the free bytes of a file system, or zero if it is nearly out of inodes. Some have no inode limit.
fn usable_bytes(stat: &StatVfs) -> u64 {
    if stat.f_files > 0 && stat.f_favail < FREE_INODES_MIN { 0 } else { stat.f_bavail * stat.f_frsize }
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
}
