//! Hands the only vote to a standby, so that the cluster outlasts a drain or a shutdown of its only voter.
//!
//! 1. The voter checks that the standby works now, and has the whole log and the content.
//! 2. It commits a joint configuration of the two, and transfers the leadership.
//! 3. Autopilot leaves that configuration for whichever of the two leads, which needs no response from the other. So a
//!    handover that is interrupted ends by itself, forwards or backwards.
//!
//! Invariants:
//! - The vote moves only by committed Raft membership changes, so there is never a second cluster.
//! - The cluster needs both nodes only during the joint configuration. A stopping node lets that end first.
//! - A node on a drained machine gets the vote only from a node that is stopping, and `leader_transfer.rs` returns it.

use std::time::Duration;

use leaseward_state::feature::VOTE_HANDOVER;
use leaseward_state::machine::NodeHealth;
use leaseward_state::rules::SafetyRule;
use leaseward_state::{Code, MachineName, State};
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use super::changes::{CHANGE_TIMEOUT, empty_batch, failed};
use super::readiness::has_content;
use crate::consensus::proposer::Append;
use crate::net::wire::{NodeStatus, RpcResponse};
use crate::replica::membership::Members;
use crate::replica::view::Core;
use crate::stored::Membership;
use crate::types::{NodeId, VotingEligibility};

/// How long a standby that works may take to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

const CATCH_UP_INTERVAL: Duration = Duration::from_millis(10);

/// Autopilot ends a joint configuration within this time, if one of its two nodes leads.
const END_TIMEOUT: Duration = Duration::from_secs(3);

/// The longest delay of a node's stop. Only a fault during the handover takes that long.
const STOP_DELAY_MAX: Duration = Duration::from_secs(10);

/// Why a standby cannot take the vote.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Obstacle {
    Drained,
    Unreachable,
    OlderRelease,
    Stopping,
    Behind,
}

impl Obstacle {
    /// Judges a standby by its response. `has_log` is whether its disk has an entry that was written for this check.
    fn of(response: Option<&(NodeStatus, NodeHealth)>, has_log: bool, state: &State) -> Option<Self> {
        match response {
            None => Some(Self::Unreachable),
            Some((status, _)) if status.feature_level < VOTE_HANDOVER => Some(Self::OlderRelease),
            Some((_, health)) if health.is_stopping => Some(Self::Stopping),
            Some((status, _)) => (!has_log || !has_content(state, status.content_complete)).then_some(Self::Behind),
        }
    }

    fn text(self, name: &str) -> String {
        match self {
            Self::Drained => format!("machine {name} is drained, so resume it first"),
            Self::Unreachable => format!("node {name} is unreachable or quarantined, so bring it back first"),
            Self::OlderRelease => format!("node {name} runs an older release, so upgrade it first"),
            Self::Stopping => format!("node {name} is stopping, so start it again first"),
            Self::Behind => format!("node {name} has not caught up, so wait for it, or check its disk"),
        }
    }
}

/// Returns the old and the new voter, while the only vote is being handed over.
pub(crate) fn in_progress(membership: &Membership) -> Option<(NodeId, NodeId)> {
    let [from, to] = &membership.voters[..] else { return None };
    from.first().copied().zip(to.first().copied()).filter(|_| from.len() == 1 && to.len() == 1)
}

/// Returns the only voter and the standbys that may take its vote, if there are any. A witness is none of them, because
/// it should not lead.
fn successors(membership: &Membership) -> Option<(NodeId, Vec<NodeId>)> {
    let [voters] = &membership.voters[..] else { return None };
    let voter = *voters.first().filter(|_| voters.len() == 1)?;
    let eligible =
        membership.nodes.iter().filter(|(id, node)| **id != voter && node.standing == VotingEligibility::Voter);
    let standbys: Vec<NodeId> = eligible.map(|(id, _)| *id).collect();
    (!standbys.is_empty()).then_some((voter, standbys))
}

pub(super) fn name_of(membership: &Membership, id: NodeId) -> &str {
    membership.nodes.get(&id).map_or("", |node| &node.name)
}

fn keeps_vote(name: &str, cause: &str) -> String {
    format!("node {name} keeps the cluster's only vote: {cause}")
}

fn is_drained(state: &State, name: &str) -> bool {
    let cordon = MachineName::new(name.to_owned()).ok().and_then(|name| state.machine(&name)?.cordoned.as_ref());
    cordon.is_some_and(|cordon| cordon.drains)
}

impl Members {
    /// With a database, any one voter can lead, so no vote has to move.
    fn raft_core(&self) -> Option<&Core> {
        self.view.core().filter(|core| core.log.needs_majority())
    }

    /// Returns whether this node has the only vote, although its machine is drained and a standby exists.
    pub(crate) fn has_drained_vote(&self) -> bool {
        is_drained(&self.view.state(), &self.node.settings().name)
            && self.raft_core().is_some()
            && successors(&self.view.membership()).is_some_and(|(voter, _)| voter == self.node.id())
    }

    /// Returns the standbys to which the only vote can move, if the node of this name has it. A node of an older release
    /// cannot give it up, and its machine must still be drained for the upgrade.
    pub(crate) async fn successors_of(&self, name: &str) -> Option<Vec<NodeId>> {
        self.raft_core()?;
        let membership = self.membership_after_handover().await;
        let (voter, standbys) = successors(&membership).filter(|(voter, _)| name_of(&membership, *voter) == name)?;
        let is_older = self.status_and_report(voter).await.is_some_and(|(it, _)| it.feature_level < VOTE_HANDOVER);
        (!is_older).then_some(standbys)
    }

    /// Returns why the node of this name would keep the only vote. A standby that is behind may catch up in time, so
    /// only the handover itself judges that.
    pub(crate) async fn predict_refusal(&self, name: &str) -> Option<String> {
        let (standbys, mut obstacles) = (self.successors_of(name).await?, Vec::new());
        let membership = self.view.membership();
        for id in standbys {
            let standby = name_of(&membership, id);
            let obstacle = match is_drained(&self.view.state(), standby) {
                true => Obstacle::Drained,
                false => Obstacle::of(self.status_and_report(id).await.as_ref(), true, &self.view.state())?,
            };
            if obstacle == Obstacle::Behind {
                return None;
            }
            obstacles.push(obstacle.text(standby));
        }
        Some(keeps_vote(name, &obstacles.join("; ")))
    }

    /// Prepares this node's stop: it takes no vote any more, and hands over the only one.
    pub(crate) async fn prepare_stop(&self) {
        if self.raft_core().is_none() || SafetyRule::VoteHandover.is_disabled() {
            return;
        }
        self.health.reported().is_stopping = true;
        let prepare = async {
            // The voter may have checked this node a moment ago, and would then wait for it forever.
            if successors(&self.view.membership()).is_some_and(|(_, standbys)| standbys.contains(&self.node.id())) {
                sleep(2 * self.node.settings().timing.heartbeat + self.view.commit_allowance()).await;
            }
            successors(&self.membership_after_handover().await).filter(|(voter, _)| *voter == self.node.id())?;
            self.view.await_leadership().await;
            let response = self.hand_over(None).await;
            if response.is_none() {
                // A drain began its handover first.
                self.membership_after_handover().await;
            }
            response
        };
        match timeout(STOP_DELAY_MAX, prepare).await {
            Ok(Some(RpcResponse::Failed { code, why })) => {
                warn!(why, "{code}: the cluster has no leader until this node runs again");
            }
            Ok(_) => {}
            Err(_) => warn!("timed out handing over the only vote; the cluster may have no leader without this node"),
        }
    }

    /// Hands this leader's vote to the standby `to`, or else to any. Returns `None` unless it is the only vote, and such
    /// a standby exists.
    pub(crate) async fn hand_over(&self, to: Option<NodeId>) -> Option<RpcResponse> {
        let core = self.raft_core()?;
        let one_at_a_time = self.changing.lock().await;
        let (membership, own_id) = (self.view.membership(), self.node.id());
        let (_, mut standbys) = successors(&membership).filter(|(voter, _)| *voter == own_id)?;
        standbys.retain(|id| to.is_none_or(|to| to == *id));
        if standbys.is_empty() {
            return None;
        }
        let name = |id| name_of(&membership, id);
        let kept = |cause: &str| failed(Code::TransferFailed, keeps_vote(name(own_id), cause));

        // From the joint configuration on, the cluster needs the standby, so every check comes first.
        standbys.sort_by_key(|id| is_drained(&self.view.state(), name(*id)));
        let (mut target, mut obstacles) = (None, Vec::new());
        for id in standbys {
            let Some(obstacle) = self.check_standby(core, id, name(id)).await else {
                target = Some(id);
                break;
            };
            obstacles.push(obstacle.text(name(id)));
        }
        let Some(target) = target else { return Some(kept(&obstacles.join("; "))) };

        info!(to = name(target), "handing over the only vote");
        let cause = self.share_and_transfer(core, &membership, target).await.err();

        // Autopilot needs the lock to take the vote back.
        drop(one_at_a_time);
        let after = self.membership_after_handover().await;
        Some(if in_progress(&after).is_some() {
            let (from, to) = (name(own_id), name(target));
            let why = format!("the only vote has not moved from {from} to {to} yet: keep both running until it has");
            failed(Code::OutcomeUnknown, why)
        } else if after.voters == membership.voters {
            kept(cause.as_deref().unwrap_or("it was elected again"))
        } else {
            RpcResponse::Done
        })
    }

    /// Commits the joint configuration, and makes `target` its leader.
    async fn share_and_transfer(&self, core: &Core, membership: &Membership, target: NodeId) -> Result<(), String> {
        let (own_id, name) = (self.node.id(), name_of(membership, target));
        let joint = Membership { voters: vec![[own_id].into(), [target].into()], ..membership.clone() };
        match timeout(CHANGE_TIMEOUT, core.log.append_membership(joint.clone())).await {
            Ok(appended) => appended?,
            Err(_) => return Err(Obstacle::Unreachable.text(name)),
        }

        // Content that was published since the first check may be on this node only.
        if let Some(obstacle) = self.check_standby(core, target, name).await {
            return Err(obstacle.text(name));
        }
        match self.transfer(&[own_id, target].into(), &joint, Some(target)).await {
            RpcResponse::Failed { why, .. } => Err(why),
            _ => Ok(()),
        }
    }

    /// Returns why a standby cannot take the vote. A standby that is behind gets a short time to catch up.
    async fn check_standby(&self, core: &Core, id: NodeId, name: &str) -> Option<Obstacle> {
        if SafetyRule::HandoverCheck.is_disabled() {
            return None;
        }
        // A drained machine may be switched off at any time, but this node is certain to be.
        if is_drained(&self.view.state(), name) && !self.health.reported().is_stopping {
            return Some(Obstacle::Drained);
        }

        let time_limit = CATCH_UP_TIMEOUT + self.view.commit_allowance();
        let (deadline, mut written) = (Instant::now() + time_limit, None);
        loop {
            let has_log = written.is_some() && self.view.positions(core).get(&id).copied() >= written;
            let obstacle = Obstacle::of(self.status_and_report(id).await.as_ref(), has_log, &self.view.state());
            if obstacle != Some(Obstacle::Behind) || Instant::now() >= deadline {
                return obstacle;
            }
            // In an idle cluster, a standby with a stalled disk has the whole log. Only a new entry shows that it works.
            if written.is_none() {
                let appended = timeout(time_limit, core.log.append(empty_batch())).await;
                written = appended.ok().and_then(Result::ok).map(|(index, _)| index);
            }
            sleep(CATCH_UP_INTERVAL).await;
        }
    }

    /// Returns the membership, after a limited wait for the end of a handover.
    async fn membership_after_handover(&self) -> Membership {
        let deadline = Instant::now() + END_TIMEOUT + self.view.commit_allowance();
        loop {
            let membership = self.view.membership();
            if in_progress(&membership).is_none() || Instant::now() >= deadline {
                return membership;
            }
            sleep(CATCH_UP_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::NodeInfo;

    fn members(voters: &[&[NodeId]], standings: &[VotingEligibility]) -> Membership {
        Membership {
            voters: voters.iter().map(|set| set.iter().copied().collect()).collect(),
            nodes: (1..).zip(standings.iter().map(|it| NodeInfo { standing: *it, ..NodeInfo::default() })).collect(),
        }
    }

    #[test]
    fn only_a_sole_vote_moves_and_only_to_a_node_that_may_lead() {
        use VotingEligibility::{Learner, Voter, Witness};
        assert_eq!(successors(&members(&[&[2]], &[Voter, Voter, Witness, Learner])), Some((2, vec![1])));
        assert_eq!(successors(&members(&[&[1]], &[Voter, Witness, Learner])), None);
        assert_eq!(successors(&members(&[&[1, 2, 3]], &[Voter; 4])), None);
        assert_eq!(successors(&members(&[&[1], &[2]], &[Voter; 3])), None);
    }

    #[test]
    fn other_changes_of_the_voters_are_no_handover() {
        assert_eq!(in_progress(&members(&[&[2], &[1]], &[])), Some((2, 1)));
        for voters in [&[&[1][..]][..], &[&[1, 2]], &[&[1], &[1, 2, 3]], &[&[1, 2, 3], &[1]]] {
            assert_eq!(in_progress(&members(voters, &[])), None, "{voters:?}");
        }
    }

    #[test]
    fn standby_takes_the_vote_only_if_it_works_and_stays() {
        let judge = |feature_level, is_stopping, has_log| {
            let status = NodeStatus { feature_level, ..NodeStatus::default() };
            Obstacle::of(
                Some(&(status, NodeHealth { is_stopping, ..NodeHealth::default() })),
                has_log,
                &State::default(),
            )
        };
        assert_eq!(judge(VOTE_HANDOVER, false, true), None);
        assert_eq!(judge(VOTE_HANDOVER, false, false), Some(Obstacle::Behind));
        assert_eq!(judge(VOTE_HANDOVER, true, false), Some(Obstacle::Stopping));
        assert_eq!(judge(VOTE_HANDOVER - 1, false, true), Some(Obstacle::OlderRelease));
        assert_eq!(Obstacle::of(None, true, &State::default()), Some(Obstacle::Unreachable));
    }
}
