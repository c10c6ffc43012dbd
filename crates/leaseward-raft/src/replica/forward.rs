//! Routes proposals, renewals and reads from any node to the leader, with one hop and with retries.
//!
//! This file has the proposals. `reads.rs` and `renewals.rs` have the others, and `route.rs` what all three share.
//!
//! Invariants:
//! - A retried proposal keeps its idempotency key, so it is applied once however often the leader changes.
//! - The leader's internal commands are never forwarded.
//! - Clients' proposals and reads fill at most half of the connection to the leader, so renewals never wait for them.

mod audit;
mod batches;
mod caps;
mod reads;
mod remaining;
mod renewals;
mod route;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use leaseward_state::command::{check_names, is_decodable, is_key_traffic};
use leaseward_state::feature::PREVIOUS_LEVEL;
use leaseward_state::format::check_specs;
use leaseward_state::limits::REPLIES_KEPT_MAX;
use leaseward_state::propose::{Committed, NotCommitted, Propose};
use leaseward_state::{Code, Command, Failure, Request, RequestKey, Revision, Term};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use self::reads::Reader;
use self::renewals::Renewer;
use self::route::{ATTEMPT_TIMEOUT, CONFIRM_COMMITS, Route, retry_backoff};
use crate::consensus::proposer::{has_priority, overloaded};
use crate::consensus::state_machine::Published;
use crate::limits::{
    COMMAND_BYTES_MAX, FORWARDED_KEY_BYTES, FORWARDED_KEY_BYTES_MIN, FORWARDED_MAX, KEY_COMMAND_BYTES_MAX,
};
use crate::net::wire::{Outcome, Renewal, Renewed, RpcRequest, RpcResponse};
use crate::replica::Replica;
use crate::replica::blobs::Content;
use crate::replica::health::Health;
use crate::replica::health::space::unwrapped;
use crate::replica::local::LocalNode;
use crate::replica::view::{Core, NodeView};
use crate::rules::{Rule, broken};
use crate::types::{NodeId, NodeInfo};

/// The rate that a large command is allowed, in bytes per second. A retry would only queue a second copy behind it.
const SLOW_LINK_BYTES_PER_SECOND: u64 = 32 << 10;

/// A caller has given up by then.
const TRANSFER_TIME_MAX: Duration = Duration::from_secs(10);

/// A proposal may also wait for a batch that is already queued.
const PROPOSE_COMMITS: u32 = 3;

/// Returns the whole seconds that a slow link needs for a request: none for all but large ones.
fn transfer_time(request: &Request) -> Duration {
    Duration::from_secs(crate::codec::encoded_len(request) as u64 / SLOW_LINK_BYTES_PER_SECOND).min(TRANSFER_TIME_MAX)
}

/// A handle for the leader's own loops. It does not keep the node alive.
#[derive(Clone)]
pub struct LeaderHandle(std::sync::Weak<Forwarder>);

impl Replica {
    /// Returns a handle for loops that run on the leader and must not keep the node alive.
    #[must_use]
    pub fn internal(&self) -> LeaderHandle {
        LeaderHandle(Arc::downgrade(&self.parts.forwarder))
    }

    /// Returns a state with every write that was acknowledged to any client before this call.
    ///
    /// # Errors
    /// [`NotCommitted::NoLeader`] if no leader confirms its leadership in time; [`NotCommitted::Rejected`] at once if
    /// this node is quarantined or removed (`LW0603`).
    pub async fn read(&self) -> Result<Published, NotCommitted> {
        self.parts.forwarder.read().await
    }

    /// Renews sessions at the leader. Returns `None` if no leader can confirm its leadership now.
    pub async fn renew(&self, renewals: Vec<Renewal>) -> Option<Vec<Renewed>> {
        self.parts.forwarder.renewer.renew(renewals, true).await
    }
}

impl Propose for Replica {
    async fn propose(&self, request: Request) -> Result<Committed, NotCommitted> {
        self.parts.forwarder.propose(request, true).await
    }

    async fn propose_internal(&self, request: Request) -> Result<Committed, NotCommitted> {
        self.parts.forwarder.propose_here(request).await
    }

    fn leading(&self) -> Option<Term> {
        self.parts.view.leading()
    }
}

impl Propose for LeaderHandle {
    async fn propose(&self, request: Request) -> Result<Committed, NotCommitted> {
        self.0.upgrade().ok_or(NotCommitted::NoLeader)?.propose(request, true).await
    }

    async fn propose_internal(&self, request: Request) -> Result<Committed, NotCommitted> {
        self.0.upgrade().ok_or(NotCommitted::NoLeader)?.propose_here(request).await
    }

    fn leading(&self) -> Option<Term> {
        self.0.upgrade()?.route.view.leading()
    }
}

/// Gets requests to the leader, which may be this node.
pub(crate) struct Forwarder {
    /// The sequence number of the next idempotency key.
    sequence: AtomicU64,
    proposals: Semaphore,
    key_bytes: Semaphore,
    content: Arc<Content>,
    reader: Reader,
    renewer: Arc<Renewer>,
    route: Route,
}

impl Forwarder {
    pub(super) fn new(node: Arc<LocalNode>, view: Arc<NodeView>, content: Arc<Content>, health: Arc<Health>) -> Self {
        let route = Route { health, view, node };
        let (reader, renewer) = (Reader::new(route.clone()), Arc::new(Renewer::new(route.clone())));
        let (proposals, key_bytes) = (Semaphore::new(FORWARDED_MAX), Semaphore::new(FORWARDED_KEY_BYTES));
        Self { sequence: AtomicU64::new(1), proposals, key_bytes, content, reader, renewer, route }
    }

    pub(crate) fn reader(&self) -> &Reader {
        &self.reader
    }

    pub(crate) fn renewer(&self) -> &Arc<Renewer> {
        &self.renewer
    }

    /// Returns a state with every write that was acknowledged before this call.
    pub(crate) async fn read(&self) -> Result<Published, NotCommitted> {
        self.reader.read().await
    }

    /// Returns once a command of this level may be proposed here. The first command of a cluster sets its level.
    async fn check_level(&self, core: &Core, needs: u32) -> Result<(), NotCommitted> {
        let is_new_cluster = self.route.view.current().state.revision().0 == 0;
        if is_new_cluster && self.route.node.settings().feature_level > 0 {
            let term = self.route.view.leading().ok_or(NotCommitted::NoLeader)?;
            let raise = Command::RaiseFeatureLevel { to: self.route.node.settings().feature_level, term };
            core.batcher.submit(raise.into()).await?;
        }
        let level = self.route.view.feature_level();
        if needs <= level {
            return Ok(());
        }
        let reason = format!(
            "the cluster is at feature level {level}, but this command needs {needs}: some node may run an older release"
        );
        Err(Failure::coded(Code::FeatureLevelTooLow, reason).into())
    }

    /// Returns whether a command of this level may be sent to a leader, which may run an older release.
    async fn may_forward_level(&self, needs: u32) -> bool {
        if needs <= self.route.view.feature_level().max(PREVIOUS_LEVEL) {
            return true;
        }
        // This node may lag behind. A cluster without a command begins with its leader's level, which is not known
        // here.
        let now = self.read().await;
        now.is_ok_and(|now| needs <= now.state.feature_level() || now.state.revision().0 == 0)
    }

    fn new_key(&self) -> RequestKey {
        RequestKey { client: self.route.node.instance(), sequence: self.sequence.fetch_add(1, Ordering::Relaxed) }
    }

    /// Proposes as the leader, once. A timeout means an unknown outcome.
    pub(crate) async fn propose_here(&self, request: Request) -> Result<Committed, NotCommitted> {
        let Some(core) = self.route.view.core() else { return Err(NotCommitted::NoLeader) };
        if self.route.health.divergence().is_some() || self.route.view.awaits_raise() {
            return Err(NotCommitted::NoLeader);
        }
        self.route.health.disk().space().admit(&request.command)?;
        if let Some(database) = self.route.node.database() {
            caps::check(&request.command, database)?;
        }

        // The timeout includes the level check, which commits an entry of its own in a new cluster.
        let needs = request.command.feature_level();
        let time_limit = ATTEMPT_TIMEOUT + self.route.allowance(PROPOSE_COMMITS) + transfer_time(&request);
        let submit = async {
            self.check_level(core, needs).await?;
            core.batcher.submit(request).await
        };
        timeout(time_limit, submit).await.unwrap_or(Err(NotCommitted::Unknown))
    }

    /// As [`Forwarder::propose_here`], but gives up once a newer leader is known, so that the caller retries there.
    async fn propose_while_leading(&self, request: Request) -> Result<Committed, NotCommitted> {
        let Some(core) = self.route.view.core() else { return Err(NotCommitted::NoLeader) };
        let term = core.log.metrics().borrow().current_term;
        tokio::select! {
            biased;
            outcome = self.propose_here(request) => outcome,
            () = self.route.view.leader_contact().succeeded(term) => Err(NotCommitted::Unknown),
        }
    }

    /// Completes once no quorum has confirmed this leader for an election timeout, so that the client tries another
    /// node. Most proposals finish long before the first check. Cancel safe.
    async fn unconfirmed(&self) {
        if broken(Rule::Unconfirmed) {
            return std::future::pending().await;
        }
        let Some(core) = self.route.view.core() else { return };
        let timing = self.route.node.settings().timing;
        let mut since: Option<Instant> = None;
        loop {
            // A round that timed out has used up a part of the election timeout, so the next check comes sooner.
            let left = timing.election_max.saturating_sub(since.map_or(Duration::ZERO, |since| since.elapsed()));
            sleep(timing.election_min.min(left)).await;

            // The check may queue behind a round that times out too, so it gets no longer than a read.
            let requested_at = Instant::now();
            let confirmed =
                timeout(ATTEMPT_TIMEOUT + self.route.allowance(CONFIRM_COMMITS), core.confirmer.confirm()).await;
            if confirmed.is_ok_and(|term| term.is_some()) {
                since = None;
            } else if since.get_or_insert(requested_at).elapsed() >= timing.election_max {
                return;
            }
        }
    }

    pub(crate) async fn propose(&self, mut request: Request, may_forward: bool) -> Result<Committed, NotCommitted> {
        // Refuse before the first attempt, while the command is certainly not in the log.
        let size = crate::codec::encoded_len(&request);
        let is_for_keys = is_key_traffic(&request.command);
        let limit = if is_for_keys { KEY_COMMAND_BYTES_MAX } else { COMMAND_BYTES_MAX };
        if size > limit {
            let reason = format!("the command exceeds the limit of {limit} bytes");
            return Err(Failure::coded(Code::LimitReached, reason).into());
        }
        if !is_decodable(&request.command) {
            let reason = "the command is nested too deeply; a transaction cannot contain another one";
            return Err(Failure::coded(Code::LimitReached, reason).into());
        }
        check_names(&request.command).map_err(|bad| Failure::coded(Code::Invalid, bad.to_string()))?;
        check_specs(&request.command).map_err(|reason| Failure::coded(Code::Invalid, reason))?;
        if request.command.is_internal() {
            return Err(Failure::coded(Code::OutdatedView, "only the leader can propose an internal command").into());
        }
        // A forwarded request was checked by the node that received it.
        if may_forward {
            self.check_publications(&mut request).await?;
        }

        // Set the idempotency key once, before the loop. Every attempt carries it, so the command is applied once.
        if request.key.is_none() {
            request.key = Some(self.new_key());
        }
        let (began, revision) = (Instant::now(), self.route.view.current().state.revision());
        let deadline = began + self.route.node.settings().propose_within;
        let key_bytes = if is_for_keys { size.max(FORWARDED_KEY_BYTES_MIN) as u32 } else { 0 };
        let is_limited = may_forward && self.route.view.leading().is_none() && !has_priority(&request.command);
        let _permits = if is_limited { Some(self.forwarding_permits(key_bytes).await?) } else { None };

        // Once an attempt may have reached the log, every later failure must be reported as an unknown outcome: the
        // entry can still commit.
        let mut maybe_appended = false;
        let unconfirmed = self.unconfirmed();
        tokio::pin!(unconfirmed);
        let mut backoff = retry_backoff();
        loop {
            if let Err(reason) = self.route.check_not_quarantined() {
                // The node may have been removed since an earlier attempt.
                return Err(if maybe_appended { NotCommitted::Unknown } else { reason });
            }

            let leader = self.route.view.leader();
            let tried = leader.as_ref().map(|(id, _)| *id);
            let outcome = match leader {
                Some((id, _)) if id == self.route.node.id() => tokio::select! {
                    biased;
                    outcome = self.propose_while_leading(request.clone()) => outcome,
                    () = &mut unconfirmed => return Err(NotCommitted::Unknown),
                },
                Some(_) if may_forward && self.route.view.awaits_raise() => Err(NotCommitted::NoLeader),
                Some((id, info)) if may_forward => {
                    let needs = request.command.feature_level();
                    if self.may_forward_level(needs).await {
                        // Boxed, so that the leader's proposals do not carry its size.
                        Box::pin(self.propose_at(id, &info, request.clone())).await
                    } else {
                        let reason =
                            format!("this command needs feature level {needs}, but the cluster is at a lower level");
                        Err(Failure::coded(Code::FeatureLevelTooLow, reason).into())
                    }
                }
                Some(_) => return Err(NotCommitted::NoLeader),
                None => Err(NotCommitted::NoLeader),
            };

            match outcome {
                Ok(committed) => {
                    // A session's TTL runs during this wait. If this node cannot catch up, an agent would otherwise
                    // open one expired session after another.
                    let mut until = deadline + self.route.allowance(PROPOSE_COMMITS);
                    if let Command::OpenMachine(open) = unwrapped(&request.command) {
                        until = until.min(Instant::now() + Duration::from_millis(open.ttl_ms / 8));
                    }
                    self.catch_up(&committed, until).await;
                    return Ok(committed);
                }
                Err(NotCommitted::Rejected(reason)) if !maybe_appended => {
                    return Err(NotCommitted::Rejected(reason));
                }
                Err(NotCommitted::Unknown) => maybe_appended = true,
                Err(_) => {}
            }

            // Only the node that received the request retries it, and only while the stored reply would stop a
            // duplicate.
            if !may_forward || !self.route.wait_before_retry(tried, &mut backoff, deadline).await {
                return Err(if maybe_appended { NotCommitted::Unknown } else { NotCommitted::NoLeader });
            }
            if maybe_appended
                && is_for_keys
                && began.elapsed() >= ATTEMPT_TIMEOUT
                && !self.keeps_replies(revision, deadline).await
            {
                return Err(NotCommitted::Unknown);
            }
        }
    }

    /// Returns whether the replies since a revision are far from eviction. Writes to keys can be frequent enough to
    /// evict one within a proposal's time, and a retry would then be applied again.
    async fn keeps_replies(&self, since: Revision, deadline: Instant) -> bool {
        let now = self.reader.read_within(deadline.saturating_duration_since(Instant::now())).await;
        now.is_ok_and(|now| now.state.revision().0.saturating_sub(since.0) < REPLIES_KEPT_MAX as u64 / 2)
    }

    /// Waits for a forwarding permit for at most half of a proposal's time, so that the proposal can still finish.
    async fn forwarding_permits(&self, key_bytes: u32) -> Result<[SemaphorePermit<'_>; 2], NotCommitted> {
        let permits =
            async { Some([self.key_bytes.acquire_many(key_bytes).await.ok()?, self.proposals.acquire().await.ok()?]) };
        match timeout(self.route.node.settings().propose_within / 2, permits).await {
            Ok(Some(permits)) => Ok(permits),
            _ if self.route.view.leader_contact_age().is_some_and(|ago| ago < ATTEMPT_TIMEOUT) => Err(overloaded()),
            _ => Err(NotCommitted::NoLeader),
        }
    }

    async fn check_publications(&self, request: &mut Request) -> Result<(), NotCommitted> {
        let Some(check) = self.content.publish_check() else { return Ok(()) };
        let key = request.key;
        let refuse = |(code, reason): (String, String)| match Code::parse(&code) {
            // A retry gets the stored reply, and is not applied again.
            _ if key.is_some_and(|key| self.route.view.current().state.answer(key).is_some()) => Ok(()),
            Some(Code::Unavailable) => Err(NotCommitted::NoLeader),
            _ => Err(Failure::coded(code, reason).into()),
        };
        for publish in request.command.publications_mut() {
            if let Err(error) = check.upgrade().ok_or(NotCommitted::NoLeader)?.check(publish).await {
                return refuse(error);
            }
        }
        for change in request.command.set_changes() {
            if let Err(error) = check.upgrade().ok_or(NotCommitted::NoLeader)?.check_set_change(change).await {
                return refuse(error);
            }
        }
        Ok(())
    }

    async fn propose_at(&self, id: NodeId, info: &NodeInfo, request: Request) -> Result<Committed, NotCommitted> {
        debug_assert!(request.key.is_some(), "a forwarded proposal may be retried, so it has an idempotency key");
        debug_assert!(!request.command.is_internal(), "the leader's internal commands are never forwarded");

        let allowance = self.route.allowance(PROPOSE_COMMITS) + transfer_time(&request);
        let mut is_sent = false;
        match self.route.call_leader(id, info, &RpcRequest::Propose(request), allowance, &mut is_sent).await {
            Ok(RpcResponse::Proposed(outcome)) => Outcome::into(outcome),
            Err(_) if !is_sent => Err(NotCommitted::NoLeader),
            Ok(_) | Err(_) => Err(NotCommitted::Unknown),
        }
    }

    /// Waits until this node has applied a commit, so that its callers read their own writes. A stalled disk ends the
    /// wait: the result is known, and the caller's next request goes through the leader too.
    async fn catch_up(&self, committed: &Committed, deadline: Instant) {
        let mut published = self.route.view.published();
        let applied = published.wait_for(|published| published.state.revision() >= committed.revision);
        tokio::select! {
            biased;
            _ = timeout_at(deadline, applied) => {}
            () = self.route.disk_stalled() => {}
            () = self.route.leader_lost() => {}
        }
    }
}
