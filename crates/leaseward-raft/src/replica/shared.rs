//! The state that the tasks and request handlers of one node share.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::thread::JoinHandle;
use std::time::Duration;

use leaseward_state::{Revision, State, Term};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::consensus::confirm::Confirmer;
use crate::consensus::election::LeaderContact;
use crate::consensus::freshness::Freshness;
use crate::consensus::log_store::LogStore;
use crate::consensus::outgoing_snapshots::Outgoing;
use crate::consensus::peer_acks::PeerTracker;
use crate::consensus::proposer::Batcher;
use crate::consensus::sessions::Sessions;
use crate::consensus::state_digest::DigestHistory;
use crate::consensus::state_machine::Published;
use crate::consensus::wakeups::{Subscription, Topic, Wakeups};
use crate::net::BytesReceived;
use crate::net::links::Links;
use crate::net::wire::NodeStatus;
use crate::replica::agent_queries::AgentQueries;
use crate::replica::blobs::{Blobs, PublishCheck};
use crate::replica::certificates::plaintext::PlaintextUse;
use crate::replica::divergence::marker::Divergence;
use crate::replica::log::Log;
use crate::replica::stop::Failure;
use crate::settings::Settings;
use crate::storage::identity::{DataDir, Identity};
use crate::storage::snapshot::Snapshots;
use crate::tls::Tls;
use crate::types::{NodeId, NodeInfo};

pub(crate) struct Shared {
    pub(crate) settings: Settings,
    pub(crate) identity: Identity,
    pub(crate) instance: u128,
    pub(crate) links: Links,
    pub(crate) tls: Option<Tls>,
    pub(crate) database: Option<crate::Database>,
    pub(crate) plaintext: Mutex<PlaintextUse>,
    pub(crate) memory: Arc<PeerTracker>,
    pub(crate) heard: Arc<LeaderContact>,
    pub(crate) fresh: Arc<Freshness>,
    pub(crate) snapshots: Snapshots,
    pub(crate) outgoing: Outgoing,
    pub(crate) blobs: OnceLock<Arc<dyn Blobs>>,
    /// The revision up to which the content of config versions is here.
    pub(crate) content_complete: std::sync::atomic::AtomicU64,
    pub(crate) core: OnceLock<Core>,
    pub(crate) quarantined: Mutex<Option<String>>,
    pub(crate) divergence: watch::Sender<Option<Divergence>>,
    pub(crate) digests: DigestHistory,
    pub(super) wakeups: Wakeups,
    /// The log on this node's disk. With a database, it stays empty.
    pub(crate) log: LogStore,
    /// The operator's choice, if there is one.
    pub(crate) trusts_local_users: OnceLock<bool>,
    pub(crate) publish_check: OnceLock<Weak<dyn PublishCheck>>,
    pub(crate) disk_full: AtomicBool,
    pub(crate) bulk_heard: Mutex<BTreeMap<NodeId, BytesReceived>>,
    pub(crate) sequence: std::sync::atomic::AtomicU64,
    /// What people ask machines that speak with this node.
    pub(crate) questions: AgentQueries,
    pub(super) published: watch::Receiver<Published>,
    pub(crate) core_started: watch::Sender<bool>,
    /// Everything that runs for this node; it ends with the handle.
    pub(super) tasks: Mutex<JoinSet<()>>,
    pub(super) keeper: Mutex<Option<JoinHandle<()>>>,
    pub(super) failure: Failure,
    pub(super) stopping: tokio::sync::Mutex<()>,
    /// Kept for its lock on the directory.
    pub(super) data: Mutex<Option<DataDir>>,
}

pub(crate) struct Core {
    pub(crate) log: Log,
    pub(crate) confirmer: Confirmer,
    pub(crate) batcher: Batcher,
    pub(crate) sessions: Sessions,
    pub(crate) renewals: crate::replica::forward::RenewalQueue,
    pub(crate) reign: watch::Receiver<Option<Term>>,
    pub(crate) changing: tokio::sync::Mutex<()>,
}

impl Shared {
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.lock().expect("lock is not poisoned").spawn(task);
    }

    pub(crate) fn info(&self) -> NodeInfo {
        self.settings.node_info()
    }

    pub(crate) fn status(&self) -> NodeStatus {
        let published = self.published.borrow();
        let mut status = NodeStatus {
            node: self.identity.node,
            name: self.settings.name.clone(),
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
            feature_level: self.settings.feature_level,
            content_complete: match self.blobs.get() {
                Some(_) => Revision(self.content_complete.load(Ordering::Relaxed)),
                // Whoever keeps no content lacks none.
                None => published.state.revision(),
            },
        };
        if let Some(core) = self.core.get() {
            let metrics = core.log.metrics();
            let metrics = metrics.borrow();
            status.term = metrics.current_term;
            status.leader = metrics.current_leader;
            status.last_index = metrics.last_log_index.unwrap_or_default();
            status.snapshot_index = metrics.snapshot.map_or(0, |at| at.index);
            status.membership = metrics.membership_config.membership().into();
            status.log_syncs = self.log.writer().stats().syncs.load(Ordering::Relaxed);
        }
        status
    }

    pub(crate) fn published(&self) -> watch::Receiver<Published> {
        self.published.clone()
    }

    pub(crate) fn subscribe(&self, topics: impl Into<Vec<Topic>>) -> Subscription {
        self.wakeups.subscribe(self.published(), topics.into())
    }

    pub(crate) fn state(&self) -> Arc<State> {
        Arc::clone(&self.published.borrow().state)
    }

    pub(crate) fn heard_leader_ago(&self) -> Option<Duration> {
        let core = self.core.get()?;
        let metrics = core.log.metrics();
        let metrics = metrics.borrow();
        if metrics.current_leader == Some(self.identity.node) {
            return metrics.millis_since_quorum_ack.map(Duration::from_millis);
        }
        self.heard.ago()
    }

    pub(crate) fn state_age(&self) -> Option<Duration> {
        let leader = self.core.get()?.log.metrics().borrow().current_leader;
        // A new leader has no quorum acknowledgement yet, so its age as a follower applies.
        let followed = self.heard_leader_ago().filter(|_| leader == Some(self.identity.node));
        if followed.is_some() {
            return followed;
        }
        self.fresh.as_of(self.applied()).map(|at| at.elapsed())
    }

    /// Returns the last entry that is in the state here.
    pub(crate) fn applied(&self) -> u64 {
        self.published().borrow().applied.position.map_or(0, |at| at.index)
    }
}
