//! Membership changes, which the leader makes one at a time. Autopilot decides which eligible nodes vote.
//!
//! Invariants:
//! - A node ID is the index of a committed entry, so it is never reused.
//! - A change that would leave no reachable quorum is refused.
//! - Voting eligibility is part of the membership record, so a new leader continues where the previous one stopped.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};
use leaseward_state::propose::NotCommitted;
use leaseward_state::{ClusterMillis, Code, UnixMillis};
use openraft::{ChangeMembers, ServerState};
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, info};

use crate::consensus::proposer::Append;
use crate::net::wire::{MemberChange, RpcRequest, RpcResponse};
use crate::replica::membership::Members;
use crate::replica::view::Core;
use crate::stored::Membership;
use crate::types::{Batch, NodeId, NodeInfo, VotingEligibility};

/// The timeout of a change, which may still commit later.
pub(super) const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// A new leader learns the log positions of the reachable nodes within this time.
const POSITIONS_TIMEOUT: Duration = Duration::from_secs(3);

/// A stopping leader gives the other voters this head start over a witness, which would hand over again.
const WITNESS_DELAY: Duration = Duration::from_millis(50);

pub(super) fn failed(code: Code, reason: impl Into<String>) -> RpcResponse {
    RpcResponse::Failed { code: code.into(), why: reason.into() }
}

pub(super) fn no_leader() -> RpcResponse {
    failed(Code::Unavailable, "the cluster has no reachable leader")
}

/// An entry without a command needs no time.
pub(super) fn empty_batch() -> Batch {
    Batch { at: UnixMillis(0), elapsed: ClusterMillis(0), requests: Vec::new() }
}

/// Corrects the failure of a step that follows another. `LW0501` would promise that nothing was changed.
fn after_earlier_step(failure: RpcResponse) -> RpcResponse {
    match failure {
        RpcResponse::Failed { code, why } if code == Code::Unavailable => {
            failed(Code::OutcomeUnknown, format!("the change may have been applied in part, so repeat it: {why}"))
        }
        other => other,
    }
}

/// Returns the voters that remain without `removed`, and without those that an interrupted change was removing.
fn voters_without(membership: &Membership, removed: NodeId) -> BTreeSet<NodeId> {
    membership.voters.last().into_iter().flatten().copied().filter(|id| *id != removed).collect()
}

fn is_witness(membership: &Membership, id: NodeId) -> bool {
    membership.nodes.get(&id).is_some_and(|node| node.standing == VotingEligibility::Witness)
}

impl Members {
    /// Adds a node as a learner. The response has its ID.
    pub(crate) async fn add_learner(&self, mut info: NodeInfo, replace: bool, feature_level: u32) -> RpcResponse {
        let Some(core) = self.view.core() else { return no_leader() };
        let _one_at_a_time = self.changing.lock().await;
        // A leader that has not applied its log may not know the feature level.
        if self.view.leading().is_none() {
            return no_leader();
        }
        if let Some(refused) = self.too_old(feature_level) {
            return refused;
        }
        let membership = self.view.membership();
        let same_name_ids: Vec<NodeId> =
            membership.nodes.iter().filter(|(_, node)| node.name == info.name).map(|(id, _)| *id).collect();
        let voters: BTreeSet<NodeId> = membership.voters.iter().flatten().copied().collect();
        info.replaces = None;
        for old_id in same_name_ids {
            let votes = voters.contains(&old_id);
            if votes && !replace {
                let setting = self.node.settings().hosting().pick("cluster.replace = true", "`Builder::replace`");
                let reason = format!(
                    "node {old_id} is already a voter named {}; if its disk is lost, join with {setting}",
                    info.name
                );
                return failed(Code::NodeNameTaken, reason);
            }
            if self.view.is_healthy(old_id).await {
                let reason = format!(
                    "node {old_id} named {} is still running and cannot be replaced: stop it first, or choose \
                     another name",
                    info.name
                );
                return failed(Code::NodeNameTaken, reason);
            }
            if votes {
                info.replaces = Some(old_id);
            } else if let Err(response) = self.change(ChangeMembers::RemoveNodes(BTreeSet::from([old_id]))).await {
                return response;
            }
        }
        let Ok(Ok((node, _))) = timeout(CHANGE_TIMEOUT, core.log.append(empty_batch())).await else {
            return no_leader();
        };
        info!(node, name = info.name, standing = ?info.standing, "adding a node to the cluster");
        match self.change(ChangeMembers::AddNodes(BTreeMap::from([(node, info)]))).await {
            Ok(()) => RpcResponse::Joined { cluster: self.node.identity().cluster, node },
            Err(response) => response,
        }
    }

    pub(crate) async fn change(&self, change: ChangeMembers<NodeId, NodeInfo>) -> Result<(), RpcResponse> {
        let Some(core) = self.view.core() else { return Err(no_leader()) };
        match timeout(CHANGE_TIMEOUT, core.log.change_members(change)).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(NotCommitted::NoLeader)) => Err(no_leader()),
            Ok(Err(NotCommitted::Unknown)) => Err(failed(
                Code::OutcomeUnknown,
                "the leader changed during the membership change; the outcome is unknown",
            )),
            Ok(Err(NotCommitted::Rejected(error))) => {
                Err(failed(Code::MembershipBusy, format!("cannot change the membership now: {error}")))
            }
            Err(_) => Err(failed(
                Code::OutcomeUnknown,
                "timed out waiting for the membership change to commit; the outcome is unknown",
            )),
        }
    }

    /// Removes a node that does not vote. Its key is revoked first, so that an interrupted removal can be repeated.
    pub(crate) async fn remove_node(&self, id: NodeId) -> Result<(), RpcResponse> {
        self.certificates.revoke_node(id).await?;
        self.change(ChangeMembers::RemoveNodes(BTreeSet::from([id]))).await.map_err(after_earlier_step)
    }

    /// Carries out a change that an operator asked for.
    pub(crate) async fn change_members(&self, change: MemberChange) -> RpcResponse {
        let Some(core) = self.view.core() else { return no_leader() };
        if let MemberChange::Transfer(to) = change
            && let Some(response) = self.hand_over(to).await
        {
            return response;
        }
        let _one_at_a_time = self.changing.lock().await;
        let membership = self.view.membership();
        let voters: BTreeSet<NodeId> = membership.voters.iter().flatten().copied().collect();
        let is_member = |id: &NodeId| membership.nodes.contains_key(id);
        let outcome = match change {
            MemberChange::Promote(id) | MemberChange::Demote(id) | MemberChange::Remove(id) if !is_member(&id) => {
                return failed(Code::NotFound, format!("there is no node {id}"));
            }
            MemberChange::Replace { old, by } => {
                if let Some(unknown) = [old, by].iter().find(|id| !is_member(id)) {
                    return failed(Code::NotFound, format!("there is no node {unknown}"));
                }
                if voters.contains(&by) {
                    return failed(
                        Code::Invalid,
                        format!("node {by} is already a voter and cannot replace another node"),
                    );
                }
                if old == by {
                    return failed(Code::Invalid, format!("node {by} cannot replace itself"));
                }
                let mut info = membership.nodes.get(&by).cloned().unwrap_or_default();
                if info.standing == VotingEligibility::Learner {
                    info.standing = VotingEligibility::Voter;
                }
                info.replaces = Some(old);
                self.change(ChangeMembers::SetNodes(BTreeMap::from([(by, info)]))).await
            }
            MemberChange::Promote(id) => {
                // A demotion overwrites the role, so only the node itself still knows it.
                let reported = self.report_of(id).await.and_then(|report| report.is_witness);
                let eligibility = match reported.unwrap_or_else(|| is_witness(&membership, id)) {
                    true => VotingEligibility::Witness,
                    false => VotingEligibility::Voter,
                };
                self.set_eligibility(&membership, id, eligibility).await
            }
            MemberChange::Demote(id) | MemberChange::Remove(id) => {
                if voters.contains(&id) {
                    if let Err(response) = self.keeps_quorum(core, &membership, id).await {
                        return response;
                    }
                    if !voters_without(&membership, id).contains(&self.node.id()) {
                        return failed(
                            Code::MembershipBusy,
                            "this change would remove the leader's vote: retry once another node is the leader",
                        );
                    }
                    if let Err(response) = self.change(ChangeMembers::RemoveVoters(BTreeSet::from([id]))).await {
                        return response;
                    }
                }
                let last_step = match change {
                    MemberChange::Remove(_) => self.remove_node(id).await,
                    _ => self.set_eligibility(&membership, id, VotingEligibility::Learner).await,
                };
                if voters.contains(&id) { last_step.map_err(after_earlier_step) } else { last_step }
            }
            MemberChange::FinishUpgrade => return self.finish_upgrade().await,
            MemberChange::Transfer(to) => return self.transfer(&voters, &membership, to).await,
        };
        outcome.map_or_else(|response| response, |()| RpcResponse::Done)
    }

    /// Transfers leadership if the change demotes or removes this leader, which would otherwise keep leading without a
    /// vote. Returns whether another node leads now.
    ///
    /// # Errors
    /// If the change is refused or the transfer fails. Nothing has changed then.
    pub(crate) async fn step_down_for(&self, change: &MemberChange) -> Result<bool, RpcResponse> {
        let (MemberChange::Demote(id) | MemberChange::Remove(id)) = change else { return Ok(false) };
        let Some(core) = self.view.core().filter(|_| *id == self.node.id()) else { return Ok(false) };
        self.view.await_leadership().await;
        if self.view.leading().is_none() {
            return Ok(false);
        }
        self.keeps_quorum(core, &self.view.membership(), *id).await?;
        self.offer_leadership(|_| true).await.map(|_| true)
    }

    /// Offers leadership to each caught-up voter in turn, if `is_eligible` holds for it. Returns the new leader.
    ///
    /// # Errors
    /// The reason why the last transfer failed.
    pub(crate) async fn offer_leadership(
        &self,
        is_eligible: impl Fn(NodeId) -> bool + Send + Sync,
    ) -> Result<NodeId, RpcResponse> {
        let Some(core) = self.view.core() else { return Err(no_leader()) };
        let (membership, caught_up) = (self.view.membership(), self.view.caught_up(core));
        let others = membership.voters.iter().flatten().copied().filter(|id| *id != self.node.id());
        let mut refused = failed(Code::TransferFailed, "cannot transfer leadership: no other voter has caught up");
        let witnesses_last = others.filter(|id| caught_up.contains(id)).map(|id| (is_witness(&membership, id), id));
        for (_, id) in witnesses_last.collect::<BTreeSet<_>>() {
            if !is_eligible(id) {
                continue;
            }
            match self.change_members(MemberChange::Transfer(Some(id))).await {
                RpcResponse::Done => return Ok(id),
                response => {
                    debug!(to = id, answer = ?response, "leadership transfer failed");
                    refused = response;
                }
            }
        }
        Err(refused)
    }

    /// Transfers leadership to the first voter that responds and accepts it. Returns whether one did.
    pub(crate) async fn step_down(&self) -> bool {
        self.view.await_leadership().await;
        let membership = &self.view.membership();
        let mut others: BTreeSet<_> = membership.voters.iter().flatten().copied().collect();
        others.remove(&self.node.id());
        let probe = |id| async move {
            if is_witness(membership, id) {
                sleep(WITNESS_DELAY + self.view.commit_allowance()).await;
            }
            (id, self.view.is_healthy(id).await)
        };
        let mut probes: FuturesUnordered<_> = others.into_iter().map(probe).collect();
        while self.view.leading().is_some()
            && let Some((id, is_healthy)) = probes.next().await
        {
            if is_healthy && self.change_members(MemberChange::Transfer(Some(id))).await == RpcResponse::Done {
                return true;
            }
        }
        false
    }

    /// Sets whether a node may vote. Autopilot then changes the voters.
    async fn set_eligibility(
        &self,
        membership: &Membership,
        id: NodeId,
        eligibility: VotingEligibility,
    ) -> Result<(), RpcResponse> {
        let info = NodeInfo { standing: eligibility, ..membership.nodes.get(&id).cloned().unwrap_or_default() };
        self.change(ChangeMembers::SetNodes(BTreeMap::from([(id, info)]))).await
    }

    /// Refuses to remove a voter if the healthy voters that remain would be no quorum. It probes them, because a log
    /// position does not show that a node is alive.
    async fn keeps_quorum(&self, core: &Core, membership: &Membership, removed: NodeId) -> Result<(), RpcResponse> {
        let left = voters_without(membership, removed);
        if left.is_empty() {
            return Err(failed(Code::WouldLoseQuorum, "the last voter cannot be removed"));
        }
        let is_reachable = async |id: NodeId| {
            let Some(node) = membership.nodes.get(&id) else { return false };
            self.node.probe(id, &node.peer_address).await
        };
        let others = left.iter().copied().filter(|id| *id != self.node.id());
        let probes = join_all(others.map(async |id| (id, is_reachable(id).await))).await;
        let own = usize::from(left.contains(&self.node.id()));
        let reachable = own + probes.iter().filter(|(_, is_reachable)| *is_reachable).count();
        let deadline = Instant::now() + POSITIONS_TIMEOUT;
        let healthy = loop {
            let caught_up = self.view.caught_up(core);
            let healthy_peers =
                probes.iter().filter(|(id, is_reachable)| *is_reachable && caught_up.contains(id)).count();
            if own + healthy_peers >= self.node.voters_needed(left.len()) {
                return Ok(());
            }
            // A new leader does not know the followers' positions yet.
            if reachable < self.node.voters_needed(left.len()) || Instant::now() >= deadline {
                break own + healthy_peers;
            }
            sleep(Duration::from_millis(5)).await;
        };
        Err(failed(
            Code::WouldLoseQuorum,
            format!(
                "without node {removed}, only {healthy} of {} voters would be healthy: the cluster would lose its \
                 quorum",
                left.len()
            ),
        ))
    }

    /// Transfers leadership: waits until the target has the whole log, and asks it to campaign.
    pub(super) async fn transfer(
        &self,
        voters: &BTreeSet<NodeId>,
        membership: &Membership,
        to: Option<NodeId>,
    ) -> RpcResponse {
        let Some(core) = self.view.core() else { return no_leader() };
        let positions = |id: &NodeId| self.view.positions(core).get(id).copied();
        let target = to.or_else(|| {
            // A witness would hand it over again. The position of a dead voter does not show that it is dead.
            let (others, responsive) =
                (voters.iter().copied().filter(|id| *id != self.node.id()), self.node.links().round_trips());
            others.max_by_key(|id| {
                (responsive.contains_key(id), !is_witness(membership, *id), positions(id).unwrap_or(0))
            })
        });
        let Some(target) = target else {
            return failed(Code::TransferFailed, "cannot transfer leadership: there is no other voter");
        };
        if target == self.node.id() {
            return RpcResponse::Done;
        }
        let Some(NodeInfo { name, peer_address, .. }) = membership.nodes.get(&target) else {
            return failed(Code::NotFound, format!("there is no node {target}"));
        };
        if !voters.contains(&target) {
            return failed(Code::TransferFailed, format!("cannot transfer leadership: node {name} is not a voter"));
        }

        let until = async |condition: &(dyn Fn() -> bool + Sync)| {
            while !condition() {
                sleep(Duration::from_millis(5)).await;
            }
        };
        // Under load the target never has the whole log, so new proposals wait for the next leader.
        let caught_up = timeout(Duration::from_secs(3) + 3 * self.view.commit_allowance(), async {
            until(&|| self.view.caught_up(core).contains(&target)).await;
            let paused = core.batcher.pause().await;
            until(&|| positions(&target) >= core.log.metrics().borrow().last_log_index).await;
            paused
        });
        let Ok(paused) = caught_up.await else {
            let cause = if self.view.is_healthy(target).await {
                format!("timed out waiting for node {name} to catch up")
            } else {
                format!("node {name} is unreachable or quarantined")
            };
            return failed(Code::TransferFailed, format!("cannot transfer leadership: {cause}"));
        };

        let term = core.log.metrics().borrow().current_term;
        let response =
            self.node.call(target, peer_address, &RpcRequest::TakeOver { term }, Duration::from_secs(2)).await;
        // Writes need not wait for a target that does not respond.
        let _paused = response.is_ok().then_some(paused);
        if let Ok(RpcResponse::Failed { code, why }) = response {
            return RpcResponse::Failed { code, why: format!("cannot transfer leadership to node {name}: {why}") };
        }

        let mut metrics = core.log.metrics();
        let handed_over = timeout(
            Duration::from_secs(2) + 3 * self.view.commit_allowance(),
            metrics.wait_for(|metrics| metrics.state != ServerState::Leader && metrics.current_leader.is_some()),
        )
        .await
        .is_ok();
        match (handed_over, response) {
            (true, _) => RpcResponse::Done,
            (false, Err(error)) => {
                failed(Code::TransferFailed, format!("cannot transfer leadership: node {name} is unreachable: {error}"))
            }
            (false, Ok(_)) => {
                failed(Code::TransferFailed, format!("timed out waiting for node {name} to be elected leader"))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outgoing_voter_does_not_count_towards_the_remaining_quorum() {
        let joint = Membership { voters: vec![[1, 4, 6, 8].into(), [1, 4, 8].into()], ..Membership::default() };
        assert_eq!(voters_without(&joint, 8), [1, 4].into());
    }
}
