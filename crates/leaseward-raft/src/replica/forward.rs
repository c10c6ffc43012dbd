//! Routes proposals, renewals and reads from any node to the leader, with one hop and with retries.
//!
//! Invariants:
//! - A retried proposal keeps its idempotency key, so it is applied once however often the leader changes.
//! - The leader's internal commands are never forwarded.

mod caps;
mod remaining;
mod renewals;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use leaseward_state::propose::{Committed, NotCommitted, Propose};
use leaseward_state::{Code, Request, RequestKey, Term};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::consensus::state_machine::Published;
use crate::limits::{COMMAND_BYTES_MAX, REMOVED_AFTER};
use crate::net::connection::CallError;
use crate::net::wire::{Outcome, Purpose, Renewal, Renewed, RpcRequest, RpcResponse};
use crate::replica::Replica;
use crate::replica::shared::{Core, Shared};
use crate::rules::{Rule, broken};
use crate::types::{NodeId, NodeInfo};

pub(crate) use renewals::RenewalQueue;

/// One attempt with one leader; then the question is asked again, of whoever leads then.
const ATTEMPT: Duration = Duration::from_millis(1_000);

/// An election that is under way is over within this, nearly always. A renewal waits for it, for it has no time to go from
/// node to node instead.
const ELECTED_WITHIN: Duration = Duration::from_millis(100);

/// The first pause before a leader that declined is asked again; then each is twice as long, up to the last one.
const PAUSE_FIRST: Duration = Duration::from_millis(10);
const PAUSE_LAST: Duration = Duration::from_millis(80);

/// A handle for the leader's own loops. It does not keep the node alive.
#[derive(Clone)]
pub struct Internal(std::sync::Weak<Shared>);

impl Replica {
    /// Returns a handle for loops that run on the leader and must not keep the node alive.
    #[must_use]
    pub fn internal(&self) -> Internal {
        Internal(Arc::downgrade(&self.shared))
    }

    /// Returns the state as of now: with everything that was acknowledged to anybody before this call began.
    ///
    /// # Errors
    /// [`NotCommitted::NoLeader`] if no leader can prove in time that it leads; [`NotCommitted::Overloaded`] at once if this
    /// node is kept out of its cluster (`LW0603`).
    pub async fn read(&self) -> Result<Published, NotCommitted> {
        self.shared.read(self.shared.settings.propose_within).await
    }

    /// Renews sessions, here or at the leader. `None` if nobody can prove now that it leads.
    pub async fn renew(&self, renewals: Vec<Renewal>) -> Option<Vec<Renewed>> {
        self.shared.renew(renewals, true).await
    }
}

impl Propose for Replica {
    async fn propose(&self, request: Request) -> Result<Committed, NotCommitted> {
        self.shared.propose(request, true).await
    }

    async fn propose_internal(&self, request: Request) -> Result<Committed, NotCommitted> {
        self.shared.propose_here(request).await
    }

    fn leading(&self) -> Option<Term> {
        self.shared.leading()
    }
}

impl Propose for Internal {
    async fn propose(&self, request: Request) -> Result<Committed, NotCommitted> {
        match self.0.upgrade() {
            Some(shared) => shared.propose(request, true).await,
            None => Err(NotCommitted::NoLeader),
        }
    }

    async fn propose_internal(&self, request: Request) -> Result<Committed, NotCommitted> {
        match self.0.upgrade() {
            Some(shared) => shared.propose_here(request).await,
            None => Err(NotCommitted::NoLeader),
        }
    }

    fn leading(&self) -> Option<Term> {
        self.0.upgrade()?.leading()
    }
}

impl Shared {
    pub(crate) fn leading(&self) -> Option<Term> {
        *self.core.get()?.reign.borrow()
    }

    /// Returns the leader as this node knows it, also while its core stands still with its disk and believes in another.
    pub(crate) fn leader(&self) -> Option<(NodeId, NodeInfo)> {
        let metrics = self.core.get()?.log.metrics();
        let metrics = metrics.borrow();
        let id = self.heard.successor(metrics.current_term).or(metrics.current_leader)?;
        Some((id, metrics.membership_config.membership().get_node(&id)?.clone()))
    }

    /// Refuses at once on a node that is kept out: it will know no leader, however long somebody waits.
    fn takes_part(&self) -> Result<(), NotCommitted> {
        match self.quarantined() {
            Some(why) => Err(NotCommitted::Overloaded(format!("{}: {why}", Code::Quarantined))),
            None => Ok(()),
        }
    }

    fn new_key(&self) -> RequestKey {
        RequestKey { client: self.instance, sequence: self.sequence.fetch_add(1, Ordering::Relaxed) }
    }

    /// Proposes as the leader, once. An answer that does not come is unknown.
    pub(crate) async fn propose_here(&self, request: Request) -> Result<Committed, NotCommitted> {
        let Some(core) = self.core.get() else { return Err(NotCommitted::NoLeader) };
        if self.divergence().is_some() {
            return Err(NotCommitted::NoLeader);
        }
        if self.disk_full.load(Ordering::Relaxed) {
            return Err(NotCommitted::Overloaded(Code::DiskFull.message("the leader's disk is nearly full")));
        }
        if let Some(database) = &self.database {
            caps::check(&request.command, database).map_err(NotCommitted::Overloaded)?;
        }
        let needs = request.command.feature_level();
        let submit = async {
            self.admit(core, needs).await?;
            core.batcher.submit(request).await
        };
        timeout(ATTEMPT, submit).await.unwrap_or(Err(NotCommitted::Unknown))
    }

    /// As [`Shared::propose_here`], until another node is heard to lead: that one knows more.
    async fn propose_while_leading(&self, request: Request) -> Result<Committed, NotCommitted> {
        let Some(core) = self.core.get() else { return Err(NotCommitted::NoLeader) };
        let term = core.log.metrics().borrow().current_term;
        tokio::select! {
            biased;
            outcome = self.propose_here(request) => outcome,
            () = self.heard.succeeded(term) => Err(NotCommitted::Unknown),
        }
    }

    /// Returns once no quorum has said for an election timeout that this node leads: whoever waits for its word had better
    /// ask another one. Most answers come long before it asks the first time. Cancel safe.
    async fn unconfirmed(&self) {
        if broken(Rule::Unconfirmed) {
            return std::future::pending().await;
        }
        let Some(core) = self.core.get() else { return };
        let timing = self.settings.timing;
        let mut since = None;
        loop {
            sleep(timing.election_min).await;
            let asked = Instant::now();
            if core.confirmer.confirm().await.is_some() {
                since = None;
            } else if since.get_or_insert(asked).elapsed() >= timing.election_max {
                return;
            }
        }
    }

    pub(crate) async fn propose(&self, mut request: Request, may_forward: bool) -> Result<Committed, NotCommitted> {
        if crate::codec::encoded_len(&request) > COMMAND_BYTES_MAX {
            return Err(NotCommitted::Overloaded(format!(
                "{}: the command exceeds the limit of {COMMAND_BYTES_MAX} bytes",
                Code::LimitReached
            )));
        }
        if request.command.is_internal() {
            return Err(NotCommitted::Overloaded(
                Code::OutdatedView.message("only the leader can propose an internal command"),
            ));
        }
        // A forwarded request was checked by the node that received it.
        if may_forward {
            self.check_publications(&mut request).await?;
        }
        if request.key.is_none() {
            request.key = Some(self.new_key());
        }
        let deadline = Instant::now() + self.settings.propose_within;
        let mut maybe_appended = false;
        let unconfirmed = self.unconfirmed();
        tokio::pin!(unconfirmed);
        let mut pause = PAUSE_FIRST;
        loop {
            if let Err(why) = self.takes_part() {
                // It may have been removed meanwhile.
                return Err(if maybe_appended { NotCommitted::Unknown } else { why });
            }
            let leader = self.leader();
            let asked = leader.as_ref().map(|(id, _)| *id);
            let outcome = match leader {
                Some((id, _)) if id == self.identity.node => tokio::select! {
                    biased;
                    outcome = self.propose_while_leading(request.clone()) => outcome,
                    () = &mut unconfirmed => return Err(NotCommitted::Unknown),
                },
                Some((id, info)) if may_forward => {
                    let needs = request.command.feature_level();
                    match self.may_forward_level(needs).await {
                        true => self.propose_there(id, &info, request.clone()).await,
                        false => Err(NotCommitted::Overloaded(format!(
                            "{}: this command needs feature level {needs}, but the cluster is at a lower level",
                            Code::FeatureLevelTooLow
                        ))),
                    }
                }
                Some(_) => return Err(NotCommitted::NoLeader),
                None => Err(NotCommitted::NoLeader),
            };
            match outcome {
                Ok(committed) => {
                    self.catch_up(&committed, deadline).await;
                    return Ok(committed);
                }
                Err(NotCommitted::Overloaded(why)) if !maybe_appended => return Err(NotCommitted::Overloaded(why)),
                Err(NotCommitted::Unknown) => maybe_appended = true,
                Err(_) => {}
            }
            if !may_forward || !self.next_try(asked, &mut pause, deadline).await {
                return Err(if maybe_appended { NotCommitted::Unknown } else { NotCommitted::NoLeader });
            }
        }
    }

    async fn check_publications(&self, request: &mut Request) -> Result<(), NotCommitted> {
        let Some(check) = self.publish_check.get() else { return Ok(()) };
        let key = request.key;
        for publish in request.command.publications_mut() {
            let Err((code, why)) = check.upgrade().ok_or(NotCommitted::NoLeader)?.check(publish).await else {
                continue;
            };
            return match Code::parse(&code) {
                // A retry gets the stored reply, and is not applied again.
                _ if key.is_some_and(|key| self.published().borrow().state.answer(key).is_some()) => Ok(()),
                Some(Code::Unavailable) => Err(NotCommitted::NoLeader),
                _ => Err(NotCommitted::Overloaded(format!("{code}: {why}"))),
            };
        }
        Ok(())
    }

    async fn propose_there(&self, id: NodeId, info: &NodeInfo, request: Request) -> Result<Committed, NotCommitted> {
        let ask = RpcRequest::Propose(request);
        match self.links.call(id, &info.peer_address, Purpose::Control, &ask, ATTEMPT).await {
            Ok(RpcResponse::Proposed(outcome)) => Outcome::into(outcome),
            // Nobody was there to hear it.
            Err(CallError::Refused { .. }) => Err(NotCommitted::NoLeader),
            Ok(_) | Err(_) => Err(NotCommitted::Unknown),
        }
    }

    /// Waits until this node has applied what was committed elsewhere, so that its callers read their own writes. Not for
    /// a disk that stands still: their answer is known, and what they ask next is asked of the leader, too.
    async fn catch_up(&self, committed: &Committed, deadline: Instant) {
        let mut published = self.published();
        let applied = published.wait_for(|published| published.state.revision() >= committed.revision);
        tokio::select! {
            biased;
            _ = timeout_at(deadline, applied) => {}
            () = self.stands_still() => {}
            () = self.is_left_alone() => {}
        }
    }

    /// Returns once nobody who leads was heard here for longer than an election takes: what was committed elsewhere may never come. Cancel
    /// safe.
    async fn is_left_alone(&self) {
        let leads = || self.leader().is_some_and(|(id, _)| id == self.identity.node);
        while leads() || self.heard.ago().is_none_or(|ago| ago < REMOVED_AFTER) {
            sleep(self.settings.timing.heartbeat).await;
        }
    }

    /// Returns once this node has waited for its disk for an election timeout. It applies nothing meanwhile. Cancel safe.
    async fn stands_still(&self) {
        let timing = self.settings.timing;
        while self.core.get().is_none() || self.log.waits_for_disk() < timing.election_max {
            sleep(timing.heartbeat).await;
        }
    }

    pub(crate) async fn renew(&self, renewals: Vec<Renewal>, may_forward: bool) -> Option<Vec<Renewed>> {
        let core = self.core.get().filter(|_| self.divergence().is_none())?;
        let asked = async {
            let mut waited = false;
            loop {
                match self.leader() {
                    Some((id, _)) if id == self.identity.node => {
                        // It was elected a moment ago, and applies what came before.
                        let mut reign = core.reign.clone();
                        let begun = async { reign.wait_for(Option::is_some).await.is_ok() };
                        tokio::select! {
                            biased;
                            begun = begun => {
                                return if begun { core.sessions.renew(&renewals).await } else { None };
                            }
                            () = self.leads_no_more(core, Some(id)) => {}
                        }
                    }
                    Some((id, info)) if may_forward => {
                        let ask = RpcRequest::Renew(renewals.clone());
                        tokio::select! {
                            biased;
                            answer = self.links.call(id, &info.peer_address, Purpose::Control, &ask, ATTEMPT) => {
                                return match answer {
                                    Ok(RpcResponse::Renewed(renewed)) => renewed,
                                    Ok(_) | Err(_) => None,
                                };
                            }
                            // Whoever asked has little time: it is not for waiting for somebody who is dead.
                            () = self.leads_no_more(core, Some(id)) => {}
                        }
                    }
                    None if may_forward && !waited => {
                        waited = true;
                        timeout(ELECTED_WITHIN, self.leads_no_more(core, None)).await.ok();
                    }
                    _ => return None,
                }
            }
        };
        timeout(ATTEMPT, asked).await.ok().flatten()
    }

    /// Waits before a question is asked again: until this node knows of another leader than the one that was asked; if there
    /// was one, for no longer than the pause. Thousands may wait while a node starts, and none of them looks for nothing.
    /// Returns whether there is time for another try.
    async fn next_try(&self, asked: Option<NodeId>, pause: &mut Duration, deadline: Instant) -> bool {
        let another = async {
            let mut started = self.core_started.subscribe();
            started.wait_for(|started| *started || self.quarantined().is_some()).await.ok();
            if let Some(core) = self.core.get() {
                self.leads_no_more(core, asked).await;
            }
        };
        let until = match asked {
            Some(_) => deadline.min(Instant::now() + *pause),
            None => deadline,
        };
        timeout_at(until, another).await.ok();
        *pause = (*pause * 2).min(PAUSE_LAST);
        Instant::now() < deadline
    }

    /// Waits until this node knows of another leader than this one, or of none. Cancel safe.
    async fn leads_no_more(&self, core: &Core, id: Option<NodeId>) {
        let mut metrics = core.log.metrics();
        loop {
            metrics.borrow_and_update();
            let next = self.heard.next();
            tokio::pin!(next);
            // Before the look, so that nothing is missed between the two.
            next.as_mut().enable();
            if self.leader().map(|(leader, _)| leader) != id {
                return;
            }
            tokio::select! {
                changed = metrics.changed() => if changed.is_err() { std::future::pending().await },
                () = next => {}
            }
        }
    }

    /// Returns the index up to which a read that begins now must look.
    pub(crate) async fn read_point(&self, may_forward: bool) -> Option<u64> {
        let core = self.core.get()?;
        match self.leader()? {
            (id, _) if id == self.identity.node => {
                let asked = async {
                    let term = if broken(Rule::Read) { self.leading()? } else { core.confirmer.confirm().await? };
                    // Before its reign begins a leader does not know all that is committed. So this comes first: what was committed
                    // a moment before is no answer, though the reign began since.
                    if *core.reign.borrow() != Some(term) {
                        return None;
                    }
                    core.log.read_point().await
                };
                // The core answers nobody while it waits for its disk; its successor does.
                tokio::select! {
                    biased;
                    point = timeout(ATTEMPT, asked) => point.ok().flatten(),
                    () = self.leads_no_more(core, Some(id)) => None,
                }
            }
            (id, info) if may_forward => {
                match self.links.call(id, &info.peer_address, Purpose::Control, &RpcRequest::ReadPoint, ATTEMPT).await {
                    Ok(RpcResponse::ReadPoint(point)) => point,
                    Ok(_) | Err(_) => None,
                }
            }
            _ => None,
        }
    }

    pub(crate) async fn read(&self, within: Duration) -> Result<Published, NotCommitted> {
        // Boxed, so that a long poll needs this memory only while it reads.
        Box::pin(self.read_with_retries(within)).await
    }

    async fn read_with_retries(&self, within: Duration) -> Result<Published, NotCommitted> {
        let deadline = Instant::now() + within;
        let mut pause = PAUSE_FIRST;
        loop {
            self.takes_part()?;
            let asked = self.leader().map(|(id, _)| id);
            if let Ok(Some(point)) = timeout_at(deadline, self.read_point(true)).await {
                let mut published = self.published();
                let reached = published
                    .wait_for(|published| published.applied.position.map_or(0, |position| position.index) >= point);
                tokio::select! {
                    biased;
                    reached = timeout_at(deadline, reached) => {
                        if let Ok(Ok(published)) = reached {
                            return Ok(published.clone());
                        }
                    }
                    // Others lead and apply: whoever asks had better ask them.
                    () = self.stands_still(), if asked != Some(self.identity.node) => return Err(NotCommitted::NoLeader),
                }
            }
            if !self.next_try(asked, &mut pause, deadline).await {
                return Err(NotCommitted::NoLeader);
            }
        }
    }
}
