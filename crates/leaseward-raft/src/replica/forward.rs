//! Routes proposals, renewals and reads from any node to the leader, with one hop and with retries.
//!
//! Invariants:
//! - A retried proposal keeps its idempotency key, so it is applied once however often the leader changes.
//! - The leader's internal commands are never forwarded.
//! - Clients' proposals and reads fill at most half of the connection to the leader, so renewals never wait for them.

mod audit;
mod caps;
mod remaining;
mod renewals;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use leaseward_os::Backoff;
use leaseward_state::code::CodedError;
use leaseward_state::command::{check_names, is_decodable, is_key_traffic};
use leaseward_state::limits::REPLIES_KEPT_MAX;
use leaseward_state::propose::{Committed, NotCommitted, Propose};
use leaseward_state::{Code, Command, Request, RequestKey, Revision, Term};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::consensus::proposer::{has_priority, overloaded};
use crate::consensus::state_machine::Published;
use crate::database::allowance;
use crate::limits::{
    COMMAND_BYTES_MAX, FORWARDED_KEY_BYTES, FORWARDED_KEY_BYTES_MIN, FORWARDED_MAX, KEY_COMMAND_BYTES_MAX,
    REMOVED_AFTER,
};
use crate::net::connection::CallError;
use crate::net::wire::{Outcome, Renewal, Renewed, RpcRequest, RpcResponse};
use crate::replica::Replica;
use crate::replica::blobs::Content;
use crate::replica::forward::renewals::RenewalQueue;
use crate::replica::health::Health;
use crate::replica::health::space::unwrapped;
use crate::replica::local::LocalNode;
use crate::replica::view::{Core, NodeView};
use crate::rules::{Rule, broken};
use crate::types::{NodeId, NodeInfo};

/// The timeout of one attempt on a LAN. The request is then retried with the current leader.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(1_000);

/// The rate that a large command is allowed, in bytes per second. A retry would only queue a second copy behind it.
const SLOW_LINK_BYTES_PER_SECOND: u64 = 32 << 10;

/// A caller has given up by then.
const TRANSFER_TIME_MAX: Duration = Duration::from_secs(10);

/// A read or a renewal waits for the round or the database commit in progress, and for the next one.
const CONFIRM_COMMITS: u32 = 2;

/// A proposal may also wait for a batch that is already queued.
const PROPOSE_COMMITS: u32 = 3;

/// An election nearly always ends within this time. A renewal waits for it, having no time to try other nodes.
const ELECTION_WAIT: Duration = Duration::from_millis(100);

/// The first pause before a retry with the same leader. Each pause doubles, up to [`PAUSE_LAST`].
const PAUSE_FIRST: Duration = Duration::from_millis(10);
const PAUSE_LAST: Duration = Duration::from_millis(80);

/// Returns the whole seconds that a slow link needs for a request: none for all but large ones.
fn transfer_time(request: &Request) -> Duration {
    Duration::from_secs(crate::codec::encoded_len(request) as u64 / SLOW_LINK_BYTES_PER_SECOND).min(TRANSFER_TIME_MAX)
}

/// A handle for the leader's own loops. It does not keep the node alive.
#[derive(Clone)]
pub struct Internal(std::sync::Weak<Forwarder>);

impl Replica {
    /// Returns a handle for loops that run on the leader and must not keep the node alive.
    #[must_use]
    pub fn internal(&self) -> Internal {
        Internal(Arc::downgrade(&self.parts.forwarder))
    }

    /// Returns a state with every write that was acknowledged to any client before this call.
    ///
    /// # Errors
    /// [`NotCommitted::NoLeader`] if no leader confirms its leadership in time; [`NotCommitted::Overloaded`] at once if
    /// this node is quarantined or removed (`LW0603`).
    pub async fn read(&self) -> Result<Published, NotCommitted> {
        self.parts.forwarder.read().await
    }

    /// Renews sessions at the leader. Returns `None` if no leader can confirm its leadership now.
    pub async fn renew(&self, renewals: Vec<Renewal>) -> Option<Vec<Renewed>> {
        self.parts.forwarder.renew(renewals, true).await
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

impl Propose for Internal {
    async fn propose(&self, request: Request) -> Result<Committed, NotCommitted> {
        self.0.upgrade().ok_or(NotCommitted::NoLeader)?.propose(request, true).await
    }

    async fn propose_internal(&self, request: Request) -> Result<Committed, NotCommitted> {
        self.0.upgrade().ok_or(NotCommitted::NoLeader)?.propose_here(request).await
    }

    fn leading(&self) -> Option<Term> {
        self.0.upgrade()?.view.leading()
    }
}

/// Gets requests to the leader, which may be this node.
pub(crate) struct Forwarder {
    /// The sequence number of the next idempotency key.
    sequence: AtomicU64,
    /// Set before the consensus core becomes visible.
    renewals: OnceLock<RenewalQueue>,
    proposals: Semaphore,
    key_bytes: Semaphore,
    reads: Semaphore,
    health: Arc<Health>,
    content: Arc<Content>,
    view: Arc<NodeView>,
    node: Arc<LocalNode>,
}

impl Forwarder {
    pub(super) fn new(node: Arc<LocalNode>, view: Arc<NodeView>, content: Arc<Content>, health: Arc<Health>) -> Self {
        let (proposals, reads) = (Semaphore::new(FORWARDED_MAX), Semaphore::new(FORWARDED_MAX));
        let (sequence, key_bytes) = (AtomicU64::new(1), Semaphore::new(FORWARDED_KEY_BYTES));
        Self { sequence, renewals: OnceLock::new(), proposals, key_bytes, reads, health, content, view, node }
    }

    /// Returns once a command of this level may be proposed here. The first command of a cluster sets its level.
    async fn check_level(&self, core: &Core, needs: u32) -> Result<(), NotCommitted> {
        let is_new_cluster = self.view.current().state.revision().0 == 0;
        if is_new_cluster && self.node.settings().feature_level > 0 {
            let term = self.view.leading().ok_or(NotCommitted::NoLeader)?;
            let raise = Command::RaiseFeatureLevel { to: self.node.settings().feature_level, term };
            core.batcher.submit(raise.into()).await?;
        }
        let level = self.view.feature_level();
        if needs <= level {
            return Ok(());
        }
        let reason = format!(
            "the cluster is at feature level {level}, but this command needs {needs}: some node may run an older release"
        );
        Err(CodedError::new(Code::FeatureLevelTooLow, reason).into())
    }

    /// Returns whether a command of this level may be sent to a leader, which may run an older release.
    async fn may_forward_level(&self, needs: u32) -> bool {
        if needs <= self.view.feature_level() {
            return true;
        }
        // This node may lag behind. A cluster without a command begins with its leader's level, which is not known
        // here.
        let now = self.read().await;
        now.is_ok_and(|now| needs <= now.state.feature_level() || now.state.revision().0 == 0)
    }

    /// Fails at once on a quarantined node, where waiting for a leader is futile.
    fn check_not_quarantined(&self) -> Result<(), NotCommitted> {
        match self.health.quarantined() {
            Some(reason) => Err(CodedError::new(Code::Quarantined, reason).into()),
            None => Ok(()),
        }
    }

    fn new_key(&self) -> RequestKey {
        RequestKey { client: self.node.instance(), sequence: self.sequence.fetch_add(1, Ordering::Relaxed) }
    }

    /// Proposes as the leader, once. A timeout means an unknown outcome.
    pub(crate) async fn propose_here(&self, request: Request) -> Result<Committed, NotCommitted> {
        let Some(core) = self.view.core() else { return Err(NotCommitted::NoLeader) };
        if self.health.divergence().is_some() {
            return Err(NotCommitted::NoLeader);
        }
        self.health.disk().space().admit(&request.command)?;
        if let Some(database) = self.node.database() {
            caps::check(&request.command, database)?;
        }

        // The timeout includes the level check, which commits an entry of its own in a new cluster.
        let needs = request.command.feature_level();
        let time_limit = ATTEMPT_TIMEOUT + self.allowance(PROPOSE_COMMITS) + transfer_time(&request);
        let submit = async {
            self.check_level(core, needs).await?;
            core.batcher.submit(request).await
        };
        timeout(time_limit, submit).await.unwrap_or(Err(NotCommitted::Unknown))
    }

    /// As [`Forwarder::propose_here`], but gives up once a newer leader is known, so that the caller retries there.
    async fn propose_while_leading(&self, request: Request) -> Result<Committed, NotCommitted> {
        let Some(core) = self.view.core() else { return Err(NotCommitted::NoLeader) };
        let term = core.log.metrics().borrow().current_term;
        tokio::select! {
            biased;
            outcome = self.propose_here(request) => outcome,
            () = self.view.leader_contact().succeeded(term) => Err(NotCommitted::Unknown),
        }
    }

    /// Completes once no quorum has confirmed this leader for an election timeout, so that the client tries another
    /// node. Most proposals finish long before the first check. Cancel safe.
    async fn unconfirmed(&self) {
        if broken(Rule::Unconfirmed) {
            return std::future::pending().await;
        }
        let Some(core) = self.view.core() else { return };
        let timing = self.node.settings().timing;
        let mut since: Option<Instant> = None;
        loop {
            // A round that timed out has used up a part of the election timeout, so the next check comes sooner.
            let left = timing.election_max.saturating_sub(since.map_or(Duration::ZERO, |since| since.elapsed()));
            sleep(timing.election_min.min(left)).await;

            // The check may queue behind a round that times out too, so it gets no longer than a read.
            let requested_at = Instant::now();
            let confirmed = timeout(ATTEMPT_TIMEOUT + self.allowance(CONFIRM_COMMITS), core.confirmer.confirm()).await;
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
            return Err(CodedError::new(Code::LimitReached, reason).into());
        }
        if !is_decodable(&request.command) {
            let reason = "the command is nested too deeply; a transaction cannot contain another one";
            return Err(CodedError::new(Code::LimitReached, reason).into());
        }
        check_names(&request.command).map_err(|bad| CodedError::new(Code::Invalid, bad.to_string()))?;
        if request.command.is_internal() {
            return Err(CodedError::new(Code::OutdatedView, "only the leader can propose an internal command").into());
        }
        // A forwarded request was checked by the node that received it.
        if may_forward {
            self.check_publications(&mut request).await?;
        }

        // Set the idempotency key once, before the loop. Every attempt carries it, so the command is applied once.
        if request.key.is_none() {
            request.key = Some(self.new_key());
        }
        let (began, revision) = (Instant::now(), self.view.current().state.revision());
        let deadline = began + self.node.settings().propose_within;
        let key_bytes = if is_for_keys { size.max(FORWARDED_KEY_BYTES_MIN) as u32 } else { 0 };
        let is_limited = may_forward && self.view.leading().is_none() && !has_priority(&request.command);
        let _permits = if is_limited { Some(self.forwarding_permits(key_bytes).await?) } else { None };

        // Once an attempt may have reached the log, every later failure must be reported as an unknown outcome: the
        // entry can still commit.
        let mut maybe_appended = false;
        let unconfirmed = self.unconfirmed();
        tokio::pin!(unconfirmed);
        let mut backoff = Backoff::new(PAUSE_FIRST, PAUSE_LAST);
        loop {
            if let Err(reason) = self.check_not_quarantined() {
                // The node may have been removed since an earlier attempt.
                return Err(if maybe_appended { NotCommitted::Unknown } else { reason });
            }

            let leader = self.view.leader();
            let tried = leader.as_ref().map(|(id, _)| *id);
            let outcome = match leader {
                Some((id, _)) if id == self.node.id() => tokio::select! {
                    biased;
                    outcome = self.propose_while_leading(request.clone()) => outcome,
                    () = &mut unconfirmed => return Err(NotCommitted::Unknown),
                },
                Some((id, info)) if may_forward => {
                    let needs = request.command.feature_level();
                    if self.may_forward_level(needs).await {
                        // Boxed, so that the leader's proposals do not carry its size.
                        Box::pin(self.propose_at(id, &info, request.clone())).await
                    } else {
                        let reason =
                            format!("this command needs feature level {needs}, but the cluster is at a lower level");
                        Err(CodedError::new(Code::FeatureLevelTooLow, reason).into())
                    }
                }
                Some(_) => return Err(NotCommitted::NoLeader),
                None => Err(NotCommitted::NoLeader),
            };

            match outcome {
                Ok(committed) => {
                    // A session's TTL runs during this wait. If this node cannot catch up, an agent would otherwise
                    // open one expired session after another.
                    let mut until = deadline + self.allowance(PROPOSE_COMMITS);
                    if let Command::OpenMachine(open) = unwrapped(&request.command) {
                        until = until.min(Instant::now() + Duration::from_millis(open.ttl_ms / 8));
                    }
                    self.catch_up(&committed, until).await;
                    return Ok(committed);
                }
                Err(NotCommitted::Overloaded(reason)) if !maybe_appended => {
                    return Err(NotCommitted::Overloaded(reason));
                }
                Err(NotCommitted::Unknown) => maybe_appended = true,
                Err(_) => {}
            }

            // Only the node that received the request retries it, and only while the stored reply would stop a
            // duplicate.
            if !may_forward || !self.wait_before_retry(tried, &mut backoff, deadline).await {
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
        let now = self.read_within(deadline.saturating_duration_since(Instant::now())).await;
        now.is_ok_and(|now| now.state.revision().0.saturating_sub(since.0) < REPLIES_KEPT_MAX as u64 / 2)
    }

    /// Waits for a forwarding permit for at most half of a proposal's time, so that the proposal can still finish.
    async fn forwarding_permits(&self, key_bytes: u32) -> Result<[SemaphorePermit<'_>; 2], NotCommitted> {
        let permits =
            async { Some([self.key_bytes.acquire_many(key_bytes).await.ok()?, self.proposals.acquire().await.ok()?]) };
        match timeout(self.node.settings().propose_within / 2, permits).await {
            Ok(Some(permits)) => Ok(permits),
            _ if self.view.leader_contact_age().is_some_and(|ago| ago < ATTEMPT_TIMEOUT) => Err(overloaded()),
            _ => Err(NotCommitted::NoLeader),
        }
    }

    async fn check_publications(&self, request: &mut Request) -> Result<(), NotCommitted> {
        let Some(check) = self.content.publish_check() else { return Ok(()) };
        let key = request.key;
        let refuse = |(code, reason): (String, String)| match Code::parse(&code) {
            // A retry gets the stored reply, and is not applied again.
            _ if key.is_some_and(|key| self.view.current().state.answer(key).is_some()) => Ok(()),
            Some(Code::Unavailable) => Err(NotCommitted::NoLeader),
            _ => Err(CodedError::new(code, reason).into()),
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

    fn allowance(&self, commits: u32) -> Duration {
        commits * self.view.commit_allowance()
    }

    /// Makes one attempt. The time for slow commits is granted only while that node still leads.
    async fn call_leader(
        &self,
        id: NodeId,
        info: &NodeInfo,
        rpc: &RpcRequest,
        allowance: Duration,
        is_sent: &mut bool,
    ) -> Result<RpcResponse, CallError> {
        let replaced = async {
            sleep(ATTEMPT_TIMEOUT).await;
            if let Some(core) = self.view.core() {
                self.view.leader_changed(core, Some(id)).await;
            }
        };
        tokio::select! {
            biased;
            response = self.node.call_noting_send(id, &info.peer_address, rpc, ATTEMPT_TIMEOUT + allowance, is_sent) => response,
            () = replaced, if !allowance.is_zero() => Err(CallError::Timeout),
        }
    }

    /// The timeout grows with the longest TTL among the sessions, so that this node waits as long as their holders do.
    fn renewal_timeout(&self, renewals: &[Renewal]) -> Duration {
        let state = self.view.state();
        let ttl_ms = renewals.iter().filter_map(|renewal| Some(state.session(renewal.session)?.ttl_ms)).max();
        let ttl = ttl_ms.map(Duration::from_millis);
        match self.node.database() {
            Some(database) => ATTEMPT_TIMEOUT + CONFIRM_COMMITS * allowance(database, ttl),
            None => (ATTEMPT_TIMEOUT + self.allowance(CONFIRM_COMMITS)).max(ttl.unwrap_or_default() / 4),
        }
    }

    async fn propose_at(&self, id: NodeId, info: &NodeInfo, request: Request) -> Result<Committed, NotCommitted> {
        debug_assert!(request.key.is_some(), "a forwarded proposal may be retried, so it has an idempotency key");
        debug_assert!(!request.command.is_internal(), "the leader's internal commands are never forwarded");

        let allowance = self.allowance(PROPOSE_COMMITS) + transfer_time(&request);
        let mut is_sent = false;
        match self.call_leader(id, info, &RpcRequest::Propose(request), allowance, &mut is_sent).await {
            Ok(RpcResponse::Proposed(outcome)) => Outcome::into(outcome),
            Err(_) if !is_sent => Err(NotCommitted::NoLeader),
            Ok(_) | Err(_) => Err(NotCommitted::Unknown),
        }
    }

    /// Waits until this node has applied a commit, so that its callers read their own writes. A stalled disk ends the
    /// wait: the result is known, and the caller's next request goes through the leader too.
    async fn catch_up(&self, committed: &Committed, deadline: Instant) {
        let mut published = self.view.published();
        let applied = published.wait_for(|published| published.state.revision() >= committed.revision);
        tokio::select! {
            biased;
            _ = timeout_at(deadline, applied) => {}
            () = self.disk_stalled() => {}
            () = self.leader_lost() => {}
        }
    }

    /// Completes once no leader has contacted this node for longer than an election takes. A committed entry may then
    /// never arrive. Cancel safe.
    async fn leader_lost(&self) {
        let leads = || self.view.leader_id() == Some(self.node.id());
        while leads() || self.view.leader_contact().ago().is_none_or(|ago| ago < REMOVED_AFTER + self.allowance(1)) {
            sleep(self.node.settings().timing.heartbeat).await;
        }
    }

    /// Completes once the disk has stalled for an election timeout. The node applies nothing meanwhile. Cancel safe.
    async fn disk_stalled(&self) {
        let timing = self.node.settings().timing;
        let log = self.view.log_store();
        while self.view.core().is_none() || log.waits_for_disk() < timing.election_max {
            sleep(timing.heartbeat).await;
        }
    }

    pub(crate) async fn renew(&self, renewals: Vec<Renewal>, may_forward: bool) -> Option<Vec<Renewed>> {
        let core = self.view.core().filter(|_| self.health.divergence().is_none())?;
        let time_limit = self.renewal_timeout(&renewals);

        // Each change of leader starts the loop again, within the one timeout.
        let attempt = async {
            let mut waited = false;
            loop {
                match self.view.leader_id() {
                    Some(id) if id == self.node.id() => {
                        // A new leader first applies the entries of earlier terms.
                        let mut leadership = core.leadership.clone();
                        let ready = async { leadership.wait_for(Option::is_some).await.is_ok() };
                        tokio::select! {
                            biased;
                            ready = ready => {
                                return if ready { core.sessions.renew(&renewals).await } else { None };
                            }
                            () = self.view.leader_changed(core, Some(id)) => {}
                        }
                    }
                    Some(_) if may_forward => {
                        let Some((id, info)) = self.view.leader().filter(|(id, _)| *id != self.node.id()) else {
                            continue;
                        };
                        let rpc = RpcRequest::Renew(renewals.clone());
                        // Boxed, so that the leader's renewals do not carry its size.
                        let call = Box::pin(self.node.call(id, &info.peer_address, &rpc, time_limit));
                        let is_cut_off = async {
                            self.view.leader_contact().until_unreachable(id).await;
                            sleep(ELECTION_WAIT).await;
                        };
                        tokio::select! {
                            biased;
                            response = call => {
                                return match response {
                                    Ok(RpcResponse::Renewed(renewed)) => renewed,
                                    Ok(_) | Err(_) => None,
                                };
                            }
                            // A renewal has no time to wait for a dead leader.
                            () = self.view.leader_changed(core, Some(id)) => {}
                            // The leader may be alive, so that no election comes. Another node may still reach it.
                            () = is_cut_off => return None,
                        }
                    }
                    None if may_forward && !waited => {
                        waited = true;
                        timeout(ELECTION_WAIT, self.view.leader_changed(core, None)).await.ok();
                    }
                    _ => return None,
                }
            }
        };
        timeout(time_limit, attempt).await.ok().flatten()
    }

    /// Waits before a retry, until the leader is no longer `tried`. If there was one, waits at most the backoff.
    /// Otherwise it does not poll, because thousands of requests may wait while a node starts. Returns whether there is
    /// time for another attempt.
    async fn wait_before_retry(&self, tried: Option<NodeId>, backoff: &mut Backoff, deadline: Instant) -> bool {
        let leader_change = async {
            self.health.started_or_quarantined().await;
            if let Some(core) = self.view.core() {
                self.view.leader_changed(core, tried).await;
            }
        };
        let until = match tried {
            Some(_) => deadline.min(Instant::now() + backoff.delay()),
            None => deadline,
        };
        timeout_at(until, leader_change).await.ok();
        backoff.fail();
        Instant::now() < deadline
    }

    /// Returns the read index: a read that starts now must wait until that entry is applied.
    pub(crate) async fn read_point(&self, may_forward: bool) -> Option<u64> {
        let core = self.view.core()?;
        match self.view.leader()? {
            (id, _) if id == self.node.id() => {
                let attempt = async {
                    let term = if broken(Rule::Read) { self.view.leading()? } else { core.confirmer.confirm().await? };
                    // A new leader does not know the commit index until it has applied its log. This check must come
                    // first: an index read earlier could be stale, even if the leader is ready by now.
                    if *core.leadership.borrow() != Some(term) {
                        return None;
                    }
                    core.log.read_point().await
                };
                // The core does not respond while its disk stalls, but the next leader will.
                tokio::select! {
                    biased;
                    index = timeout(ATTEMPT_TIMEOUT + self.allowance(CONFIRM_COMMITS), attempt) => index.ok().flatten(),
                    () = self.view.leader_changed(core, Some(id)) => None,
                }
            }
            (id, info) if may_forward => {
                let _permit = timeout(ATTEMPT_TIMEOUT, self.reads.acquire()).await.ok()?;
                match self
                    .call_leader(id, &info, &RpcRequest::ReadPoint, self.allowance(CONFIRM_COMMITS), &mut false)
                    .await
                {
                    Ok(RpcResponse::ReadPoint(read_index)) => read_index,
                    Ok(_) | Err(_) => None,
                }
            }
            _ => None,
        }
    }

    /// Returns a state with every write that was acknowledged before this call.
    pub(crate) async fn read(&self) -> Result<Published, NotCommitted> {
        // Boxed, so that a long poll needs this memory only while it reads.
        Box::pin(self.read_with_retries(self.node.settings().propose_within, self.allowance(CONFIRM_COMMITS))).await
    }

    pub(crate) async fn read_within(&self, time_limit: Duration) -> Result<Published, NotCommitted> {
        Box::pin(self.read_with_retries(time_limit, Duration::ZERO)).await
    }

    /// The last attempt starts within `time_limit`, and may exceed it by `allowance`.
    async fn read_with_retries(&self, time_limit: Duration, allowance: Duration) -> Result<Published, NotCommitted> {
        let deadline = Instant::now() + time_limit;
        let mut backoff = Backoff::new(PAUSE_FIRST, PAUSE_LAST);
        loop {
            self.check_not_quarantined()?;
            let tried = self.view.leader_id();
            if let Ok(Some(read_index)) = timeout_at(deadline + allowance, self.read_point(true)).await {
                let mut published = self.view.published();
                let reached = published.wait_for(|published| {
                    published.applied.position.map_or(0, |position| position.index) >= read_index
                });
                tokio::select! {
                    biased;
                    reached = timeout_at(deadline + allowance, reached) => {
                        if let Ok(Ok(published)) = reached {
                            return Ok(published.clone());
                        }
                    }
                    // The other nodes still apply entries, so the client should try one of them.
                    () = self.disk_stalled(), if tried != Some(self.node.id()) => return Err(NotCommitted::NoLeader),
                }
            }
            if !self.wait_before_retry(tried, &mut backoff, deadline).await {
                return Err(NotCommitted::NoLeader);
            }
        }
    }
}
