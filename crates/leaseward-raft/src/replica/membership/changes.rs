//! Membership changes, which the leader makes one at a time. Autopilot decides which eligible nodes vote.
//!
//! Invariants:
//! - A node ID is the index of a committed entry, so it is never reused.
//! - A change that would leave no reachable quorum is refused.
//! - Voting eligibility is part of the membership record, so a new leader continues where the previous one stopped.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};
use leaseward_state::propose::NotCommitted;
use leaseward_state::{ClusterMillis, Code, UnixMillis};
use openraft::{ChangeMembers, ServerState};
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, info};

use crate::consensus::proposer::Append;
use crate::net::wire::{MemberChange, Purpose, RpcRequest, RpcResponse};
use crate::replica::membership::autopilot::SAY_WITHIN;
use crate::replica::shared::{Core, Shared};
use crate::stored::Membership;
use crate::types::{Batch, NodeId, NodeInfo, VotingEligibility};

/// A change that is not committed after this is given up; it may still come true.
const CHANGE_WITHIN: Duration = Duration::from_secs(10);

/// A leader hears within this how far the nodes are that answer.
const KNOWN_WITHIN: Duration = Duration::from_secs(3);

fn failed(code: Code, why: impl Into<String>) -> RpcResponse {
    RpcResponse::Failed { code: code.into(), why: why.into() }
}

fn not_now() -> RpcResponse {
    failed(Code::Unavailable, "the cluster has no reachable leader")
}

/// Returns who votes once this one does not. Where a change was cut short, those whom it was to take the vote from lose it, too.
fn voters_without(membership: &Membership, removed: NodeId) -> BTreeSet<NodeId> {
    membership.voters.last().into_iter().flatten().copied().filter(|id| *id != removed).collect()
}

impl Shared {
    /// Lets a node in as a learner. Returns its id.
    pub(crate) async fn let_in(self: &Arc<Self>, mut info: NodeInfo, replace: bool, feature_level: u32) -> RpcResponse {
        let Some(core) = self.core.get() else { return not_now() };
        let _one_at_a_time = core.changing.lock().await;
        // Whoever does not reign yet may not know the level.
        if self.leading().is_none() {
            return not_now();
        }
        if let Some(refused) = self.too_old(feature_level) {
            return refused;
        }
        let membership = self.status().membership;
        let namesakes: Vec<NodeId> =
            membership.nodes.iter().filter(|(_, node)| node.name == info.name).map(|(id, _)| *id).collect();
        let voters: BTreeSet<NodeId> = membership.voters.iter().flatten().copied().collect();
        info.replaces = None;
        for namesake in namesakes {
            let votes = voters.contains(&namesake);
            if votes && !replace {
                let why = format!(
                    "node {namesake} is already a voter named {}; if its disk is lost, join with cluster.replace = \
                     true",
                    info.name
                );
                return failed(Code::NodeNameTaken, why);
            }
            if self.is_well(namesake).await {
                let why = format!(
                    "node {namesake} named {} is still running and cannot be replaced: stop it first, or choose \
                     another name",
                    info.name
                );
                return failed(Code::NodeNameTaken, why);
            }
            if votes {
                info.replaces = Some(namesake);
            } else if let Err(answer) = self.change(ChangeMembers::RemoveNodes(BTreeSet::from([namesake]))).await {
                return answer;
            }
        }
        // Nothing is asked of the state, so the entry says no time.
        let nothing = Batch { at: UnixMillis(0), elapsed: ClusterMillis(0), requests: Vec::new() };
        let Ok(Ok((node, _))) = timeout(CHANGE_WITHIN, core.log.append(nothing)).await else { return not_now() };
        info!(node, name = info.name, standing = ?info.standing, "adding a node to the cluster");
        match self.change(ChangeMembers::AddNodes(BTreeMap::from([(node, info)]))).await {
            Ok(()) => RpcResponse::Joined { cluster: self.identity.cluster, node },
            Err(answer) => answer,
        }
    }

    /// Returns whether a node answers, and is not kept out.
    pub(crate) async fn is_well(&self, id: NodeId) -> bool {
        if id == self.identity.node {
            return true;
        }
        let Some(node) = self.status().membership.nodes.get(&id).cloned() else { return false };
        let said = self.links.call(id, &node.peer_address, Purpose::Control, &RpcRequest::Status, SAY_WITHIN).await;
        matches!(said, Ok(RpcResponse::Status(status)) if status.quarantined.is_none())
    }

    pub(crate) async fn change(&self, change: ChangeMembers<NodeId, NodeInfo>) -> Result<(), RpcResponse> {
        let Some(core) = self.core.get() else { return Err(not_now()) };
        match timeout(CHANGE_WITHIN, core.log.change_members(change)).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(NotCommitted::NoLeader)) => Err(not_now()),
            Ok(Err(NotCommitted::Unknown)) => Err(failed(
                Code::OutcomeUnknown,
                "the leader changed during the membership change; the outcome is unknown",
            )),
            Ok(Err(NotCommitted::Overloaded(error))) => {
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
        self.revoke_node(id).await?;
        self.change(ChangeMembers::RemoveNodes(BTreeSet::from([id]))).await
    }

    /// Carries out a change that an operator asked for.
    pub(crate) async fn change_members(self: &Arc<Self>, change: MemberChange) -> RpcResponse {
        let Some(core) = self.core.get() else { return not_now() };
        let _one_at_a_time = core.changing.lock().await;
        let membership = self.status().membership;
        let voters: BTreeSet<NodeId> = membership.voters.iter().flatten().copied().collect();
        let known = |id: &NodeId| membership.nodes.contains_key(id);
        let outcome = match change {
            MemberChange::Promote(id) | MemberChange::Demote(id) | MemberChange::Remove(id) if !known(&id) => {
                return failed(Code::NotFound, format!("there is no node {id}"));
            }
            MemberChange::Replace { old, by } => {
                if let Some(unknown) = [old, by].iter().find(|id| !known(id)) {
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
            MemberChange::Promote(id) => self.stand(&membership, id, VotingEligibility::Voter).await,
            MemberChange::Demote(id) | MemberChange::Remove(id) => {
                if voters.contains(&id) {
                    if let Err(answer) = self.keeps_quorum(core, &membership, id).await {
                        return answer;
                    }
                    if !voters_without(&membership, id).contains(&self.identity.node) {
                        return failed(
                            Code::MembershipBusy,
                            "this change would remove the leader's vote: retry once another node is the leader",
                        );
                    }
                    if let Err(answer) = self.change(ChangeMembers::RemoveVoters(BTreeSet::from([id]))).await {
                        return answer;
                    }
                }
                match change {
                    MemberChange::Remove(_) => self.remove_node(id).await,
                    _ => self.stand(&membership, id, VotingEligibility::Learner).await,
                }
            }
            MemberChange::FinishUpgrade => return self.finish_upgrade().await,
            MemberChange::Transfer(to) => return self.transfer(&voters, &membership, to).await,
        };
        outcome.map_or_else(|answer| answer, |()| RpcResponse::Done)
    }

    /// Gives up the lead, if this node has it and is to lose its vote or its place: it would go on leading without one. Returns whether
    /// another node leads now.
    ///
    /// # Errors
    /// Why the change cannot be made, or the lead not be given up: then nothing has changed.
    pub(crate) async fn gives_up_lead_for(self: &Arc<Self>, change: &MemberChange) -> Result<bool, RpcResponse> {
        let (MemberChange::Demote(id) | MemberChange::Remove(id)) = change else { return Ok(false) };
        let Some(core) = self.core.get().filter(|_| *id == self.identity.node) else { return Ok(false) };
        self.begins_to_reign().await;
        if self.leading().is_none() {
            return Ok(false);
        }
        self.keeps_quorum(core, &self.status().membership, *id).await?;
        self.hand_over(|| true).await.map(|_| true)
    }

    /// Hands the lead to one of the other voters that keep up, whichever takes it, as long as it `goes_on`. Returns who leads now.
    ///
    /// # Errors
    /// Why the last one of them does not take it.
    pub(crate) async fn hand_over(
        self: &Arc<Self>,
        goes_on: impl Fn() -> bool + Send + Sync,
    ) -> Result<NodeId, RpcResponse> {
        let Some(core) = self.core.get() else { return Err(not_now()) };
        let (membership, caught_up) = (self.status().membership, self.caught_up(core));
        let others = membership.voters.iter().flatten().copied().filter(|id| *id != self.identity.node);
        let mut refused = failed(Code::TransferFailed, "cannot transfer leadership: no other voter has caught up");
        for id in others.filter(|id| caught_up.contains(id)).collect::<BTreeSet<_>>() {
            if !goes_on() {
                break;
            }
            match self.change_members(MemberChange::Transfer(Some(id))).await {
                RpcResponse::Done => return Ok(id),
                answer => {
                    debug!(to = id, ?answer, "leadership transfer failed");
                    refused = answer;
                }
            }
        }
        Err(refused)
    }

    /// Transfers leadership to the first voter that responds and accepts it. Returns whether one did.
    pub(crate) async fn step_down(self: &Arc<Self>) -> bool {
        self.begins_to_reign().await;
        let mut others: BTreeSet<_> = self.status().membership.voters.into_iter().flatten().collect();
        others.remove(&self.identity.node);
        let mut probes: FuturesUnordered<_> =
            others.into_iter().map(|id| async move { (id, self.is_well(id).await) }).collect();
        while self.leading().is_some()
            && let Some((id, is_well)) = probes.next().await
        {
            if is_well && self.change_members(MemberChange::Transfer(Some(id))).await == RpcResponse::Done {
                return true;
            }
        }
        false
    }

    /// Says whether a node may vote; autopilot does the rest.
    async fn stand(&self, membership: &Membership, id: NodeId, standing: VotingEligibility) -> Result<(), RpcResponse> {
        let info = NodeInfo { standing, ..membership.nodes.get(&id).cloned().unwrap_or_default() };
        self.change(ChangeMembers::SetNodes(BTreeMap::from([(id, info)]))).await
    }

    /// Refuses to remove a voter if those who are left and answer would be no majority. They are asked: how far one got says
    /// nothing of whether it still lives.
    async fn keeps_quorum(&self, core: &Core, membership: &Membership, removed: NodeId) -> Result<(), RpcResponse> {
        let left = voters_without(membership, removed);
        if left.is_empty() {
            return Err(failed(Code::WouldLoseQuorum, "the last voter cannot be removed"));
        }
        let answers = async |id: NodeId| {
            let Some(node) = membership.nodes.get(&id) else { return false };
            let said = self.links.call(id, &node.peer_address, Purpose::Control, &RpcRequest::Status, SAY_WITHIN).await;
            matches!(said, Ok(RpcResponse::Status(status)) if status.quarantined.is_none())
        };
        let others = left.iter().copied().filter(|id| *id != self.identity.node);
        let answered = join_all(others.map(async |id| (id, answers(id).await))).await;
        let own = usize::from(left.contains(&self.identity.node));
        let answering = own + answered.iter().filter(|(_, answers)| *answers).count();
        let known_by = Instant::now() + KNOWN_WITHIN;
        let healthy = loop {
            let caught_up = self.caught_up(core);
            let well = answered.iter().filter(|(id, answers)| *answers && caught_up.contains(id)).count();
            if own + well >= self.voters_needed(left.len()) {
                return Ok(());
            }
            // Who leads since a moment ago does not know yet how far the others are.
            if answering < self.voters_needed(left.len()) || Instant::now() >= known_by {
                break own + well;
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

    /// Hands leadership over: waits until the other one has everything, falls silent, and lets it campaign.
    async fn transfer(&self, voters: &BTreeSet<NodeId>, membership: &Membership, to: Option<NodeId>) -> RpcResponse {
        let Some(core) = self.core.get() else { return not_now() };
        let positions = |id: &NodeId| self.positions(core).get(id).copied();
        let target = to.or_else(|| {
            voters.iter().copied().filter(|id| *id != self.identity.node).max_by_key(|id| positions(id).unwrap_or(0))
        });
        let Some(target) = target else {
            return failed(Code::TransferFailed, "cannot transfer leadership: there is no other voter");
        };
        if target == self.identity.node {
            return RpcResponse::Done;
        }
        let Some(address) = membership.nodes.get(&target).map(|node| node.peer_address.clone()) else {
            return failed(Code::NotFound, format!("there is no node {target}"));
        };
        if !voters.contains(&target) {
            return failed(Code::TransferFailed, format!("cannot transfer leadership: node {target} is not a voter"));
        }
        let until = async |is_so: &(dyn Fn() -> bool + Sync)| {
            while !is_so() {
                sleep(Duration::from_millis(5)).await;
            }
        };
        // Where much is written it never has everything: what comes then waits for the next leader.
        let caught_up = timeout(Duration::from_secs(3), async {
            until(&|| self.caught_up(core).contains(&target)).await;
            let paused = core.batcher.pause().await;
            until(&|| positions(&target) >= core.log.metrics().borrow().last_log_index).await;
            paused
        });
        let Ok(paused) = caught_up.await else {
            return failed(
                Code::TransferFailed,
                format!("cannot transfer leadership: timed out waiting for node {target} to catch up"),
            );
        };
        let term = core.log.metrics().borrow().current_term;
        // Whoever asked may hang up.
        let silence = HeartbeatPause::begin(core);
        let asked = self
            .links
            .call(target, &address, Purpose::Control, &RpcRequest::TakeOver { term }, Duration::from_secs(2))
            .await;
        // Whoever does not answer need not be waited for with all that is to be written.
        let _paused = asked.is_ok().then_some(paused);
        if let Ok(RpcResponse::Failed { code, why }) = asked {
            return RpcResponse::Failed { code, why: format!("cannot transfer leadership to node {target}: {why}") };
        }
        let mut metrics = core.log.metrics();
        let handed_over = timeout(
            Duration::from_secs(2),
            metrics.wait_for(|metrics| metrics.state != ServerState::Leader && metrics.current_leader.is_some()),
        )
        .await
        .is_ok();
        drop(silence);
        match (handed_over, asked) {
            (true, _) => RpcResponse::Done,
            (false, Err(error)) => failed(
                Code::TransferFailed,
                format!("cannot transfer leadership: node {target} is unreachable: {error}"),
            ),
            (false, Ok(_)) => {
                failed(Code::TransferFailed, format!("timed out waiting for node {target} to be elected leader"))
            }
        }
    }
}

/// Suspends heartbeats until dropped, so that followers stop protecting a leader that is handing over.
struct HeartbeatPause<'a>(&'a Core);

impl<'a> HeartbeatPause<'a> {
    fn begin(core: &'a Core) -> Self {
        core.log.protect_leader(false);
        Self(core)
    }
}

impl Drop for HeartbeatPause<'_> {
    fn drop(&mut self) {
        self.0.log.protect_leader(true);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_is_losing_his_vote_already_does_not_count_for_the_quorum_that_is_left() {
        let joint = Membership { voters: vec![[1, 4, 6, 8].into(), [1, 4, 8].into()], ..Membership::default() };
        assert_eq!(voters_without(&joint, 8), [1, 4].into());
    }
}
