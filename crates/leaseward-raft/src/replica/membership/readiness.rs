//! Decides when a node that has started counts in its cluster, so that a rolling deploy may stop the next one.
//!
//! Invariants:
//! - A leader must have called this node. Its own calls prove nothing, because its address may be unknown to the
//!   others.
//! - The membership is judged only until it has passed once. The changes for the next node make no other one unready.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use futures_util::future::join_all;
use leaseward_state::rules::SafetyRule;
use leaseward_state::{Revision, State};

use crate::replica::membership::Members;
use crate::stored::Membership;
use crate::types::{NodeId, VotingEligibility};

/// What a node still waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NotReadyReason {
    /// No leader keeps its state current.
    Unreached,
    /// The node's predecessor is still a member, or a change of the voters is in progress.
    Replacing,
    /// It is a standby, although the cluster lacks a voter.
    Unpromoted,
}

impl NotReadyReason {
    /// Returns why the node is not ready, for people to read.
    #[must_use]
    pub fn text(self) -> &'static str {
        match self {
            Self::Unreached => "no leader has reached this node at its advertised address",
            Self::Replacing => "the change of the voters for this node has not finished",
            Self::Unpromoted => "this node does not vote yet, and the cluster lacks a voter",
        }
    }
}

impl Members {
    pub(crate) async fn check_ready(&self) -> Result<(), NotReadyReason> {
        if self.view.is_leaderless() || self.health.quarantined().is_some() {
            return Err(NotReadyReason::Unreached);
        }
        if self.has_settled.load(Ordering::Relaxed) || SafetyRule::Readiness.is_disabled() {
            return Ok(());
        }

        let now = self.forwarder.read().await.map_err(|_| NotReadyReason::Unreached)?;
        let (membership, policy) = (&now.applied.membership.membership, now.state.policy());
        // In maintenance mode, autopilot replaces no voter for being unreachable.
        let replaces_lost = policy.maintenance.is_none() && self.node.database().is_none();
        if may_be_promoted(membership, self.node.id(), replaces_lost)? {
            let probe = |id| async move { self.view.is_healthy(id).await.then_some(id) };
            let running = join_all(membership.nodes.keys().copied().map(probe)).await.into_iter().flatten().collect();
            // With a database, every eligible node votes.
            if self.node.database().is_some()
                || lacks_voter(membership, &running, policy.voters_max as usize, replaces_lost)
            {
                return Err(NotReadyReason::Unpromoted);
            }
        }

        // The next node to lose its disk may be the only one that has this key.
        self.certificates.fetch_current_key().await;
        self.has_settled.store(true, Ordering::Relaxed);
        Ok(())
    }
}

/// Returns whether a node whose content is complete up to this revision may vote. Newer content must be in the log.
pub(super) fn has_content(state: &State, complete: Revision) -> bool {
    let mut changed = state.sets().filter(|(_, set)| set.modified > complete);
    changed.all(|(_, set)| set.content_beyond_log() <= complete)
}

/// Checks that the node `own_id` has taken its predecessor's place. Returns whether it is a standby that may get a
/// vote.
fn may_be_promoted(membership: &Membership, own_id: NodeId, replaces_lost: bool) -> Result<bool, NotReadyReason> {
    let own = membership.nodes.get(&own_id).ok_or(NotReadyReason::Unreached)?;
    let ([voters], None) = (&membership.voters[..], own.replaces) else { return Err(NotReadyReason::Replacing) };
    let is_standby = !voters.contains(&own_id) && own.standing != VotingEligibility::Learner;

    // A predecessor with another name is known by its address.
    let had_address = |id: &NodeId| membership.nodes.get(id).is_some_and(|node| node.peer_address == own.peer_address);
    if is_standby && replaces_lost && voters.iter().any(had_address) {
        Err(NotReadyReason::Replacing)
    } else {
        Ok(is_standby)
    }
}

/// Returns whether autopilot is going to promote a standby. It keeps an odd number of voters, up to `voters_max`.
fn lacks_voter(membership: &Membership, running: &BTreeSet<NodeId>, voters_max: usize, replaces_lost: bool) -> bool {
    let voters = &membership.voters[0];
    let may_vote = |id: &&NodeId| membership.nodes[*id].standing != VotingEligibility::Learner;
    let possible = running.iter().filter(may_vote).count().min(voters_max);
    possible >= voters.len() + 2 || replaces_lost && !voters.is_subset(running)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::NodeInfo;

    fn members(voters: &[&[NodeId]]) -> Membership {
        let node = |id| (id, NodeInfo { peer_address: format!("n{id}:1"), ..NodeInfo::default() });
        Membership {
            voters: voters.iter().map(|set| set.iter().copied().collect()).collect(),
            nodes: (1..=5).map(node).collect(),
        }
    }

    #[test]
    fn replacement_counts_only_once_its_predecessor_is_gone() {
        let mut voting = members(&[&[1, 2, 4]]);
        assert_eq!(
            [4, 5, 6].map(|id| may_be_promoted(&voting, id, true)),
            [Ok(false), Ok(true), Err(NotReadyReason::Unreached)]
        );
        assert_eq!(may_be_promoted(&members(&[&[1, 2, 3], &[1, 2, 4]]), 4, true), Err(NotReadyReason::Replacing));

        voting.nodes.get_mut(&4).unwrap().replaces = Some(3);
        voting.nodes.get_mut(&5).unwrap().peer_address = "n2:1".into();
        assert_eq!([4, 5].map(|id| may_be_promoted(&voting, id, true)), [Err(NotReadyReason::Replacing); 2]);
    }

    #[test]
    fn standby_waits_only_for_a_promotion_that_is_coming() {
        let waits = |voters: &[NodeId], running: &[NodeId], max, replaces_lost| {
            lacks_voter(&members(&[voters]), &running.iter().copied().collect(), max, replaces_lost)
        };
        assert!(!waits(&[1], &[1, 2], 5, true) && waits(&[1], &[1, 2, 3], 5, true));
        assert!(!waits(&[1, 2, 3], &[1, 2, 3, 4], 5, true) && !waits(&[1, 2, 3], &[1, 2, 3, 4, 5], 3, true));
        assert!(waits(&[1, 2, 3], &[1, 2, 4], 5, true) && !waits(&[1, 2, 3], &[1, 2, 4], 5, false));
    }
}
