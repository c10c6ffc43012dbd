//! [`Health`]: whether this node is starting, quarantined, diverged, superseded, or has trouble with its disk.

pub(crate) mod credentials;
mod disk;
pub(super) mod divergence;
pub(crate) mod marker;
pub(super) mod rivals;
pub(crate) mod space;
pub(super) mod superseded;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use leaseward_postgres::exemption;
use leaseward_state::Code;
use leaseward_state::machine::NodeHealth;
use tokio::sync::watch;
use tracing::error;

use crate::consensus::outgoing_snapshots::Outgoing;
use crate::consensus::state_digest::DigestHistory;
use crate::limits::DISK_STALLED_AFTER;
use crate::net::wire::NodeStatus;
use crate::replica::blobs::Content;
pub(crate) use crate::replica::health::disk::DiskWatch;
use crate::replica::health::marker::Divergence;
use crate::replica::health::superseded::EarlierCallers;
use crate::replica::local::LocalNode;
use crate::replica::view::NodeView;
use crate::storage::cache::Cache;

/// Whether this node may serve.
pub(crate) struct Health {
    quarantined: Mutex<Option<String>>,
    divergence: watch::Sender<Option<Divergence>>,
    /// Set while a recovered node checks that it is the only one.
    pub(super) is_deciding: AtomicBool,
    digests: DigestHistory,
    disk: DiskWatch,
    /// What the layers above report about their own work.
    reported: Mutex<NodeHealth>,
    pub(crate) earlier_callers: EarlierCallers,
    pub(crate) credentials: credentials::CredentialLog,
    pub(crate) outgoing: Outgoing,
    /// Why the leader's latest snapshot could not be stored.
    pub(crate) incoming_failure: Mutex<Option<String>>,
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
        cache: Option<Cache>,
    ) -> Self {
        let (quarantined, core_started, reported, earlier_callers, outgoing, incoming_failure) = Default::default();
        let disk = DiskWatch::new(node.settings().data.clone(), node.settings().free_bytes_min, cache);
        let divergence = watch::Sender::new(divergence);
        Self {
            quarantined,
            divergence,
            is_deciding: AtomicBool::new(false),
            digests,
            disk,
            reported,
            earlier_callers,
            credentials: credentials::CredentialLog::default(),
            outgoing,
            incoming_failure,
            core_started,
            content,
            view,
            node,
        }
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
            // A core that has just started has not reported its membership yet.
            if metrics.membership_config.nodes().next().is_some() {
                status.membership = metrics.membership_config.membership().into();
            }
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
        match self.superseded_by() {
            Some(_) => error!("{why}"),
            None => error!(
                why,
                "{}: this node is quarantined. Stop it, and {}: it gets a new ID, and copies all data from its peers",
                Code::Quarantined,
                self.node.settings().hosting().rejoin()
            ),
        }
        self.set_quarantined(Some(why));
        // Wake the tasks that wait for the core, which will not start.
        self.core_started.send_modify(|_| ());
    }

    /// Sets or clears the reason why this node refuses clients.
    pub(crate) fn set_quarantined(&self, reason: Option<String>) {
        *self.quarantined.lock().expect("lock is not poisoned") = reason;
    }

    /// Returns why this node is quarantined or removed, if it is.
    pub(crate) fn quarantined(&self) -> Option<String> {
        let stopped = || self.view.core()?.log.health()?.stopped().map(|(code, reason)| format!("{reason} ({code})"));
        self.divergence().or_else(stopped).or_else(|| self.quarantined.lock().expect("lock is not poisoned").clone())
    }

    /// As [`Health::quarantined`], without a suspected divergence or a fault of the database, which can pass.
    pub(super) fn exclusion(&self) -> Option<String> {
        let halted = self.divergence().filter(|_| self.is_halted());
        halted.or_else(|| self.quarantined.lock().expect("lock is not poisoned").clone())
    }

    pub(crate) fn reported(&self) -> MutexGuard<'_, NodeHealth> {
        self.reported.lock().expect("lock is not poisoned")
    }

    /// Returns what only this node can know.
    pub(crate) fn local(&self) -> NodeHealth {
        NodeHealth {
            slow_disk: self.slow_disk(),
            is_disk_stalled: self.stalled_disk().is_some(),
            low_disk: self.disk.space().warning(),
            unauthenticated_database: self.node.database().and_then(exemption),
            used_tokens: self.credentials.used(),
            failed_transfers: self.outgoing.failures(),
            transfers: self.outgoing.progress(),
            reached: self.node.links().round_trips().into_keys().collect(),
            election_ms: Some(self.view.election_time().as_millis() as u64),
            is_witness: Some(self.node.settings().standing == crate::types::VotingEligibility::Witness),
            ..self.reported().clone()
        }
    }

    pub(crate) fn disk(&self) -> &DiskWatch {
        &self.disk
    }

    /// Returns the result of the last [`DiskWatch::check`].
    pub(crate) fn is_disk_full(&self) -> bool {
        self.disk.is_full()
    }

    pub(crate) fn stalled_disk(&self) -> Option<String> {
        let log = self.view.log_store();
        let waited = self.disk.probe_wait_time().max(log.waits_for_disk());
        (waited >= DISK_STALLED_AFTER).then(|| format!("a write has waited for {} s", waited.as_secs()))
    }

    /// Describes how the disk is slow or stalled, if it is.
    pub(crate) fn slow_disk(&self) -> Option<String> {
        let slow = || self.view.log_store().writer().sync_times.slow();
        self.stalled_disk().or_else(|| slow().map(|took| format!("a sync takes {} ms", took.as_millis())))
    }
}
