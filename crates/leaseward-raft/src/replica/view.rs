//! [`NodeView`]: what this node knows of the replicated state, the leader and its peers. It may lag behind the leader.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use leaseward_state::{State, Term};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::consensus::cluster_time::ClusterTime;
use crate::consensus::confirm::Confirmer;
use crate::consensus::election::{LeaderContact, quorum_ack_age};
use crate::consensus::freshness::Freshness;
use crate::consensus::log_store::LogStore;
use crate::consensus::peer_acks::PeerTracker;
use crate::consensus::proposer::Batcher;
use crate::consensus::sessions::Sessions;
use crate::consensus::state_machine::Published;
use crate::consensus::wakeups::{Subscription, Topic, Wakeups};
use crate::limits::APPEND_ENTRIES_MAX;
use crate::net::wire::MemberChange;
use crate::replica::local::LocalNode;
use crate::replica::log::Log;
use crate::replica::open::OpenedStores;
use crate::stored::Membership;
use crate::types::{NodeId, NodeInfo};

/// A learner is caught up when it lacks at most this many entries. With a distant, busy leader it always lacks some.
const CAUGHT_UP: u64 = APPEND_ENTRIES_MAX;

/// The limit on the size of those entries. With more, commits would wait for the learner once it votes.
const CAUGHT_UP_BYTES: u64 = 4 << 20;

/// A working leader applies its log within this time of its election.
const LEADER_READY_TIMEOUT: Duration = Duration::from_secs(2);

/// Those of the longer timeout, the pre-vote, the vote, the first commit, and a forwarded renewal with its round.
const ELECTION_ROUND_TRIPS: u32 = 6;

/// The handles of the running consensus core.
pub(crate) struct Core {
    pub(super) log: Log,
    pub(super) confirmer: Confirmer,
    pub(super) batcher: Batcher,
    pub(super) time: ClusterTime,
    pub(super) sessions: Sessions,
    /// The term in which this node leads, once it has applied the entries of earlier terms.
    pub(super) leadership: watch::Receiver<Option<Term>>,
}

pub(crate) struct NodeView {
    peer_acks: Arc<PeerTracker>,
    leader_contact: Arc<LeaderContact>,
    freshness: Arc<Freshness>,
    core: OnceLock<Core>,
    wakeups: Wakeups,
    log_store: LogStore,
    membership_at_start: Membership,
    published: watch::Receiver<Published>,
    node: Arc<LocalNode>,
}

impl NodeView {
    pub(super) fn new(
        node: Arc<LocalNode>,
        opened: &OpenedStores,
        published: watch::Receiver<Published>,
        peer_acks: Arc<PeerTracker>,
    ) -> Self {
        let (wakeups, log_store) = (opened.machine.wakeups(), opened.log.clone());
        let (leader_contact, freshness, core) = Default::default();
        let membership_at_start = opened.membership.clone();
        Self { peer_acks, leader_contact, freshness, core, wakeups, log_store, membership_at_start, published, node }
    }

    /// Returns the consensus core, which starts after the startup check has passed.
    pub(crate) fn core(&self) -> Option<&Core> {
        self.core.get()
    }

    /// Returns false if the node already has a core.
    pub(super) fn set_core(&self, core: Core) -> bool {
        self.core.set(core).is_ok()
    }

    pub(crate) fn peer_acks(&self) -> &Arc<PeerTracker> {
        &self.peer_acks
    }

    pub(crate) fn leader_contact(&self) -> &Arc<LeaderContact> {
        &self.leader_contact
    }

    pub(crate) fn freshness(&self) -> &Arc<Freshness> {
        &self.freshness
    }

    /// Returns the log on this node's disk. With a database, it stays empty.
    pub(crate) fn log_store(&self) -> &LogStore {
        &self.log_store
    }

    /// Borrows the published state. The state machine cannot publish while the borrow lasts.
    pub(crate) fn current(&self) -> watch::Ref<'_, Published> {
        self.published.borrow()
    }

    pub(crate) fn published(&self) -> watch::Receiver<Published> {
        self.published.clone()
    }

    pub(crate) fn subscribe(&self, topics: impl Into<Vec<Topic>>) -> Subscription {
        self.wakeups.subscribe(self.published(), topics.into())
    }

    pub(crate) fn state(&self) -> Arc<State> {
        Arc::clone(&self.current().state)
    }

    pub(crate) fn leader_contact_age(&self) -> Option<Duration> {
        let core = self.core()?;
        let metrics = core.log.metrics();
        let metrics = metrics.borrow();
        if metrics.current_leader == Some(self.node.id()) {
            return match core.log {
                Log::Raft(_) => quorum_ack_age(&metrics),
                Log::Database(_) => metrics.replication.is_some().then_some(Duration::ZERO),
            };
        }
        self.leader_contact().ago()
    }

    pub(crate) fn state_age(&self) -> Option<Duration> {
        let leader = self.core()?.log.metrics().borrow().current_leader;
        // A new leader has no quorum acknowledgement yet, so its age as a follower applies.
        let followed = self.leader_contact_age().filter(|_| leader == Some(self.node.id()));
        if followed.is_some() {
            return followed;
        }
        self.freshness().as_of(self.applied()).map(|at| at.elapsed())
    }

    pub(crate) fn is_leaderless(&self) -> bool {
        // A leader that has lost its database reports no age until its statement times out.
        let confirmed = self.node.database().and_then(|_| self.freshness().as_of(self.applied()));
        let age = confirmed.map(|at| at.elapsed()).or_else(|| self.state_age());
        age.is_none_or(|age| {
            age > 3 * self.node.settings().timing.election_max + self.node.links().longest_round_trip()
        })
    }

    /// Returns the longest time from the loss of the leader until the next one serves renewals, without a split vote.
    pub(crate) fn election_time(&self) -> Duration {
        let voters = self.membership().voters.into_iter().flatten().collect::<BTreeSet<_>>();
        let round_trips = self.node.links().round_trips().into_iter().filter(|(id, _)| voters.contains(id));
        let longest = round_trips.map(|(_, round_trip)| round_trip).max().unwrap_or_default();
        self.node.settings().timing.election_max + ELECTION_ROUND_TRIPS * longest
    }

    /// Refuses to remove a node whose machine runs servers, unless another node of that name keeps the machine.
    pub(crate) fn check_removal(&self, change: &MemberChange) -> Result<(), leaseward_state::Refusal> {
        let (MemberChange::Remove(id) | MemberChange::Replace { old: id, .. }) = change else { return Ok(()) };
        let mut others = self.membership().nodes;
        let removed = others.remove(id).filter(|node| others.values().all(|other| other.name != node.name));
        removed.map_or(Ok(()), |node| self.state().check_vacant(&node.name))
    }

    /// Returns the index of the last applied entry.
    pub(crate) fn applied(&self) -> u64 {
        self.current().applied.position.map_or(0, |at| at.index)
    }

    pub(crate) fn feature_level(&self) -> u32 {
        self.current().state.feature_level()
    }

    /// Returns whether the state is too old to be served: see `membership/raise.rs`.
    pub(crate) fn awaits_raise(&self) -> bool {
        self.node.settings().awaits_raise(&self.current().state)
    }

    /// Returns the newest membership, committed or not. Before the core starts, it is the last applied one.
    pub(crate) fn membership(&self) -> Membership {
        match self.core() {
            Some(core) => core.log.metrics().borrow().membership_config.membership().into(),
            None => self.current().applied.membership.membership.clone(),
        }
    }

    /// Returns the newest membership that was on the disk when the node started. The stored state may lag behind it.
    pub(crate) fn membership_at_start(&self) -> &Membership {
        &self.membership_at_start
    }

    /// Returns how much longer than on a LAN a request may take for each commit or round that it waits for.
    pub(crate) fn commit_allowance(&self) -> Duration {
        match self.core().map(|core| &core.log) {
            Some(Log::Database(log)) => log.allowance(),
            // A lost packet costs a second round trip.
            _ => 2 * self.node.links().longest_round_trip(),
        }
    }

    pub(crate) fn leading(&self) -> Option<Term> {
        *self.core()?.leadership.borrow()
    }

    /// Returns the newest known leader, even while a stalled disk keeps the core from noticing it.
    pub(crate) fn leader(&self) -> Option<(NodeId, NodeInfo)> {
        self.with_leader(|id, info| (id, info.clone()))
    }

    /// As [`Self::leader`], without copying its addresses.
    pub(crate) fn leader_id(&self) -> Option<NodeId> {
        self.with_leader(|id, _| id)
    }

    fn with_leader<T>(&self, select: impl FnOnce(NodeId, &NodeInfo) -> T) -> Option<T> {
        let metrics = self.core()?.log.metrics();
        let metrics = metrics.borrow();
        let id = self.leader_contact().successor(metrics.current_term).or(metrics.current_leader)?;
        Some(select(id, metrics.membership_config.membership().get_node(&id)?))
    }

    /// Waits until the known leader differs from `id`. Cancel safe.
    pub(crate) async fn leader_changed(&self, core: &Core, id: Option<NodeId>) {
        let mut metrics = core.log.metrics();
        loop {
            metrics.borrow_and_update();
            let next = self.leader_contact().next();
            tokio::pin!(next);
            // Subscribe before the check, so that no change is missed.
            next.as_mut().enable();
            if self.leader_id() != id {
                return;
            }
            tokio::select! {
                changed = metrics.changed() => if changed.is_err() { std::future::pending().await },
                () = next => {}
            }
        }
    }

    /// If this node was just elected, waits until it has applied the entries of earlier terms.
    pub(crate) async fn await_leadership(&self) {
        if self.leader_id() == Some(self.node.id())
            && let Some(core) = self.core()
        {
            let mut leadership = core.leadership.clone();
            timeout(LEADER_READY_TIMEOUT + self.commit_allowance(), leadership.wait_for(Option::is_some))
                .await
                .map(drop)
                .ok();
        }
    }

    /// Returns the nodes that have almost all of the log.
    pub(crate) fn caught_up(&self, core: &Core) -> BTreeSet<NodeId> {
        let last = core.log.metrics().borrow().last_log_index.unwrap_or_default();
        let has_nearly_all = |at: u64| at + CAUGHT_UP >= last && self.log_store().bytes_after(at) <= CAUGHT_UP_BYTES;
        self.positions(core).into_iter().filter(|(_, at)| has_nearly_all(*at)).map(|(id, _)| id).collect()
    }

    /// Returns the last entry that each node is known to have, if this one leads.
    pub(crate) fn positions(&self, core: &Core) -> BTreeMap<NodeId, u64> {
        let metrics = core.log.metrics();
        let metrics = metrics.borrow();
        let positions = metrics.replication.iter().flatten();
        positions.filter_map(|(id, at)| Some((*id, at.as_ref()?.index))).collect()
    }

    /// Returns whether a node responds and is not quarantined.
    pub(crate) async fn is_healthy(&self, id: NodeId) -> bool {
        if id == self.node.id() {
            return true;
        }
        let Some(peer) = self.membership().nodes.remove(&id) else { return false };
        self.node.probe(id, &peer.peer_address).await
    }
}
