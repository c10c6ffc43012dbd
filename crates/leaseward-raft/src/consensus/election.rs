//! Election timing and pre-vote. The election itself is run by openraft.
//!
//! A pre-vote starts at once when the connection to the leader breaks, and after the election timeout when the
//! leader is silent or cannot be called (`leader_probe.rs`). A restarted leader starts one at once, which tells its
//! followers that they have no leader.
//!
//! Invariant: a node campaigns only after a quorum has confirmed that it would grant the vote and has also lost the
//! leader. So neither a node that returns from a partition nor a single broken link deposes the leader.
//!
//! The times here are for a LAN. Each grows by the measured round trips that it must cover.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use leaseward_state::rules::SafetyRule;
use openraft::{Instant as _, ServerState};
use tokio::sync::futures::Notified;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, info};

use crate::consensus::Raft;
use crate::consensus::confirm::is_quorum;
use crate::consensus::log_store::LogStore;
use crate::consensus::workers::Workers;
use crate::limits::VOTE_WITHIN;
use crate::net::links::Links;
use crate::net::wire::{Purpose, RpcRequest, RpcResponse};
use crate::rules::{Rule, broken};
use crate::runtime::random;
use crate::settings::Timing;
use crate::stored::{LogPosition, Membership, Vote};
use crate::types::{Metrics, NodeId};

/// The timeout of a pre-vote, unless the election timeout is longer.
const PRE_VOTE_TIMEOUT: Duration = Duration::from_millis(200);

/// After granting a pre-vote or a vote, this node waits this long so that the other node campaigns first.
const CAMPAIGN_DELAY: Duration = Duration::from_millis(150);

/// The round trips from a granted pre-vote until the new leader's first append arrives, with one to spare.
const CAMPAIGN_ROUND_TRIPS: u32 = 3;

/// How many times in a row the delay between attempts doubles.
const BACKOFF_DOUBLINGS_MAX: u32 = 5;

/// The silence after which an unreachable leader is replaced, as a divisor of the heartbeat. In that time its last
/// append completes, and the other voters also notice the broken connection.
const SETTLE_DIVISOR: u32 = 5;

/// Tracks this node's contact with its leader.
#[derive(Debug, Default)]
pub struct LeaderContact {
    inner: Mutex<LeaderContactState>,
    changed: Notify,
    succeeded: Notify,
    /// The leader that does not respond to this node, whether or not its own messages arrive.
    unreachable: watch::Sender<Option<NodeId>>,
}

#[derive(Debug, Default)]
struct LeaderContactState {
    at: Option<Instant>,
    /// The connection to this leader broke, and no message has arrived from it since.
    lost: bool,
    /// Another node is campaigning, and this one does not until then.
    defers_until: Option<Instant>,
    /// The term and ID of the newest leader that contacted this node. The core may not know it yet, because it handles
    /// no messages while the disk is stalled.
    newest: Option<(u64, NodeId)>,
}

impl LeaderContact {
    /// Records the vote in a received message. Only a vote that a quorum granted identifies a leader.
    pub(crate) fn vote(&self, vote: &Vote) {
        if broken(Rule::Successor) {
            return;
        }
        let mut inner = self.lock();
        if vote.committed && inner.newest.is_none_or(|(term, _)| term < vote.term) {
            inner.newest = Some((vote.term, vote.node));
            self.succeeded.notify_waiters();
        }
    }

    /// Returns the leader of a later term that contacted this node, if any did.
    pub(crate) fn successor(&self, term: u64) -> Option<NodeId> {
        self.lock().newest.filter(|(newest, _)| *newest > term).map(|(_, node)| node)
    }

    /// Waits for the next leader of a later term that contacts this node.
    pub(crate) fn next(&self) -> Notified<'_> {
        self.succeeded.notified()
    }

    /// Waits until a leader of a later term has contacted this node. Cancel safe.
    pub(crate) async fn succeeded(&self, term: u64) {
        loop {
            let next = self.next();
            tokio::pin!(next);
            // Enabled before the check, so that no notification is missed.
            next.as_mut().enable();
            if self.successor(term).is_some() {
                return;
            }
            next.await;
        }
    }

    /// Records contact with the leader.
    pub fn leader(&self) {
        let mut inner = self.lock();
        inner.at = Some(Instant::now());
        inner.lost = false;
    }

    /// Lets a candidate at this distance finish its campaign.
    fn defer_campaign(&self, round_trip: Duration) {
        self.lock().defers_until = Some(Instant::now() + CAMPAIGN_DELAY + CAMPAIGN_ROUND_TRIPS * round_trip);
    }

    /// Marks the leader as lost, so that this node does not wait for the election timeout.
    pub(crate) fn lost_leader(&self) {
        self.lock().lost = true;
        self.changed.notify_waiters();
        self.changed.notify_one();
    }

    pub(super) fn set_unreachable(&self, leader: Option<NodeId>) {
        self.unreachable.send_replace(leader);
        if leader.is_some() {
            self.changed.notify_one();
        }
    }

    /// Returns the leader, if it does not respond to this node.
    pub(crate) fn unreachable(&self) -> Option<NodeId> {
        *self.unreachable.borrow()
    }

    /// Waits until this leader does not respond to this node. Cancel safe.
    pub(crate) async fn until_unreachable(&self, leader: NodeId) {
        self.unreachable.subscribe().wait_for(|unreachable| *unreachable == Some(leader)).await.ok();
    }

    fn silence(&self, since_start: Instant) -> Duration {
        self.lock().at.unwrap_or(since_start).elapsed()
    }

    /// Returns the time since the last contact with the leader, if this process has had any.
    pub(crate) fn ago(&self) -> Option<Duration> {
        self.lock().at.map(|at| at.elapsed())
    }

    fn is_lost(&self) -> bool {
        self.lock().lost || self.unreachable().is_some()
    }

    fn defers_campaign(&self) -> bool {
        self.lock().defers_until.is_some_and(|until| Instant::now() < until)
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, LeaderContactState> {
        self.inner.lock().expect("lock is not poisoned")
    }
}

/// Returns whether a node is one of several voters. A sole voter needs no pre-vote, and a non-voter cannot campaign.
pub(crate) fn has_other_voters(node: NodeId, membership: &Membership) -> bool {
    let voters: BTreeSet<NodeId> = membership.voters.iter().flatten().copied().collect();
    voters.contains(&node) && voters.len() > 1
}

/// Returns how long ago a leader sent the latest message that a quorum has acknowledged. A follower has one heartbeat in
/// flight, so a healthy leader's age reaches two round trips.
pub(crate) fn quorum_ack_age(leader: &Metrics) -> Option<Duration> {
    match leader.membership_config.voter_ids().eq([leader.id]) {
        true => Some(Duration::ZERO),
        false => leader.last_quorum_acked.map(|at| at.into_inner().elapsed()),
    }
}

/// What the election task needs.
#[derive(Clone)]
pub(crate) struct Elections {
    pub(crate) node: NodeId,
    pub(crate) raft: Raft,
    pub(crate) log: LogStore,
    pub(crate) links: Links,
    pub(crate) leader_contact: Arc<LeaderContact>,
    pub(crate) timing: Timing,
    pub(crate) started: Instant,
    pub(crate) workers: Workers,
}

impl Elections {
    /// Handles another node's pre-vote. Returns whether this node would vote for it now, in that term.
    pub(crate) fn would_vote(&self, candidate: Option<NodeId>, term: u64, last: Option<LogPosition>) -> bool {
        // A vote needs the disk. A grant without it would let the other voters depose each other, each without asking
        // the other.
        if self.log.waits_for_disk() >= self.timing.election_min / 2 && !SafetyRule::StalledPreVote.is_disabled() {
            return false;
        }
        // A leader that cannot be called must not win the election that replaces it, unless no other node does.
        let is_unreachable = candidate.is_some() && candidate == self.leader_contact.unreachable();
        if is_unreachable && self.leader_contact.silence(self.started) < 2 * self.timing.election_max {
            return false;
        }

        let has_lost_leader = self.has_lost_leader();
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        // A pre-vote from the leader itself means that it restarted and no longer leads.
        let is_own_leader = candidate.is_some() && candidate == metrics.current_leader && term > metrics.current_term;
        if metrics.state == ServerState::Leader {
            // A leader that a quorum still follows is no reason for an election.
            let time_limit = self.timing.election_min + 2 * self.links.longest_round_trip();
            if quorum_ack_age(&metrics).is_some_and(|age| age < time_limit) {
                return false;
            }
        } else if !is_own_leader && !has_lost_leader {
            return false;
        }
        let up_to_date = last >= self.log.last();
        if up_to_date {
            self.leader_contact.defer_campaign(candidate.map(|id| self.links.round_trip(id)).unwrap_or_default());
        }
        up_to_date
    }

    /// Lets a candidate that got this node's vote finish its campaign. A leadership transfer has no pre-vote.
    pub(crate) fn granted_vote(&self, candidate: NodeId) {
        if !SafetyRule::VoteDefers.is_disabled() {
            self.leader_contact.defer_campaign(self.links.round_trip(candidate));
        }
    }

    fn has_lost_leader(&self) -> bool {
        self.leader_contact.is_lost() || self.silence() >= self.timing.election_min
    }

    /// Returns for how long the leader has been silent, beyond the round trip by which a lost packet delays it.
    fn silence(&self) -> Duration {
        let leader = self.raft.metrics().borrow().current_leader;
        self.leader_contact
            .silence(self.started)
            .saturating_sub(leader.map(|id| self.links.round_trip(id)).unwrap_or_default())
    }

    fn term(&self) -> u64 {
        self.raft.metrics().borrow().current_term
    }

    /// Campaigns when the leader is gone. Ends with openraft's core.
    pub(crate) async fn run(self) {
        let mut tries = 0;
        loop {
            let time_limit = random::between(self.timing.election_min, self.timing.election_max);
            let Some((may_campaign, membership)) = self.candidacy() else { return };
            if !may_campaign {
                tries = 0;
                // This node is a leader, a learner, or not yet a member.
                self.wait(self.timing.heartbeat).await;
                continue;
            }

            let left = time_limit.saturating_sub(self.silence());
            if !self.leader_contact.is_lost() && !left.is_zero() {
                tries = 0;
                self.wait(left).await;
                continue;
            }

            // The jitter keeps the voters from campaigning together.
            let early =
                (self.timing.heartbeat / SETTLE_DIVISOR).saturating_sub(self.leader_contact.silence(self.started));
            sleep(early + random::between(Duration::ZERO, Duration::from_millis(15))).await;
            self.workers.responsive().await;
            if self.leader_contact.defers_campaign() || !self.has_lost_leader() {
                self.wait(Duration::from_millis(20)).await;
                continue;
            }

            // Distant votes for the previous attempt can arrive during the pre-vote, and make this node the leader.
            let has_no_leader =
                || self.has_lost_leader() && self.candidacy().is_some_and(|(may_campaign, _)| may_campaign);
            let term = self.term();
            let would_win = self.quorum_would_vote(&membership, term + 1).await;
            if self.term() != term {
                // Another node has begun its campaign during the pre-vote.
                self.leader_contact.defer_campaign(self.links.longest_round_trip());
            } else if would_win && has_no_leader() {
                info!("starting an election: a quorum has no leader");
                if self.raft.trigger().elect(false).await.is_err() {
                    return;
                }
                // The core reports the lost leader until its own vote is durable.
                let has_started =
                    |metrics: &Metrics| metrics.current_term > term || metrics.state == ServerState::Leader;
                self.raft.wait(Some(VOTE_WITHIN)).metrics(has_started, "its own vote").await.ok();

                // Each attempt invalidates the previous one's votes, so back off for slow disks.
                let wait = random::between(Duration::from_millis(60), Duration::from_millis(180)) * (1 << tries)
                    + 2 * self.links.longest_round_trip();
                tries = (tries + 1).min(BACKOFF_DOUBLINGS_MAX);
                let leads = |metrics: &Metrics| metrics.current_term > term && metrics.current_leader.is_some();
                self.raft.wait(Some(wait)).metrics(leads, "a leader").await.ok();
            } else {
                self.wait(random::between(Duration::from_millis(30), Duration::from_millis(120))).await;
            }
        }
    }

    async fn wait(&self, time_limit: Duration) {
        timeout(time_limit, self.leader_contact.changed.notified()).await.ok();
    }

    /// Returns whether this node may campaign, and the members; `None` if the core is gone.
    fn candidacy(&self) -> Option<(bool, Membership)> {
        let metrics = self.raft.metrics();
        metrics.has_changed().ok()?;
        let metrics = metrics.borrow();
        metrics.running_state.as_ref().ok()?;
        let membership = metrics.membership_config.membership();
        let may_campaign = metrics.state != ServerState::Leader && membership.voter_ids().any(|id| id == self.node);
        Some((may_campaign, membership.into()))
    }

    async fn quorum_would_vote(&self, membership: &Membership, term: u64) -> bool {
        let request = RpcRequest::PreVote { term, last: self.log.last() };
        let voters: BTreeSet<NodeId> =
            membership.voters.iter().flatten().copied().filter(|id| *id != self.node).collect();
        let time_limit = PRE_VOTE_TIMEOUT.max(self.timing.election_min);
        let mut possible = &voters | &BTreeSet::from([self.node]);

        let mut responses: FuturesUnordered<_> = voters
            .into_iter()
            .filter_map(|id| Some((id, membership.nodes.get(&id)?.peer_address.clone())))
            .map(|(id, address)| {
                let (links, request) = (self.links.clone(), &request);
                async move { (id, links.call(id, &address, Purpose::Control, request, time_limit).await) }
            })
            .collect();

        let mut granted = BTreeSet::from([self.node]);
        while !is_quorum(membership, &granted) {
            match responses.next().await {
                Some((id, Ok(RpcResponse::Yes(true)))) => {
                    granted.insert(id);
                }
                Some((id, response)) => {
                    debug!(id, answer = ?response, "pre-vote not granted");
                    possible.remove(&id);
                    if !is_quorum(membership, &possible) {
                        // Do not wait for voters that may be dead.
                        return false;
                    }
                }
                None => return false,
            }
        }
        true
    }
}
