//! Decides whether a version may be committed as a delta alone.
//!
//! Invariant: of the versions still retained after the next publish, one is durable on a quorum or complete in the log,
//! and the newer ones follow from it by retained deltas. Otherwise a set with a short history could drop the base of
//! its newest version while voters are still building and syncing it. A power loss on all voters would leave deltas
//! without a base.
//!
//! Lowering `keep_versions` follows the same rule, and commits only on top of the version that was checked. The next
//! publish is checked after that version, and retains one more.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};

use leaseward_os::TaskSet;
use leaseward_raft::NodeId;
use leaseward_raft::consensus::confirm::is_quorum;
use leaseward_raft::net::wire::{Purpose, RpcRequest, RpcResponse};
use leaseward_raft::stored::Membership;
use leaseward_state::config::{Digest, Version};
use leaseward_state::{Revision, SetName};
use tokio::time::{Instant, sleep};

use super::QuorumContent;
use crate::error::Result;
use crate::limits::{ATTEMPT, HELD_POLL_INTERVAL, HELD_WITHIN};

/// The last known revision up to which a quorum of these voters durably holds all content.
#[derive(Debug, Default)]
pub(super) struct DurableRevision(Mutex<(Vec<BTreeSet<NodeId>>, Revision)>);

impl DurableRevision {
    /// Returns the revision if the voters are unchanged. Another quorum may lack what the recorded one held.
    fn get(&self, membership: &Membership) -> Revision {
        let recorded = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (voters, revision) = &*recorded;
        if *voters == membership.voters { *revision } else { Revision(0) }
    }

    fn record(&self, membership: &Membership, durable: Revision) {
        let durable = durable.max(self.get(membership));
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = (membership.voters.clone(), durable);
    }
}

impl QuorumContent {
    /// Returns whether the next version may be committed as a delta from `base`, the newest version of its set.
    pub(super) async fn can_be_delta_base(&self, base: Option<(u64, Digest)>) -> bool {
        // The delta of a first version contains all of its content.
        let Some(base) = base else { return true };
        let state = Arc::clone(&self.replica.published().borrow().state);
        let is_base = |newest: &Version| (newest.number, newest.manifest) == base;
        // Several sets may have this base, so the strictest requirement applies.
        let sets = state.sets().filter(|(_, set)| set.newest().is_some_and(is_base));
        let needed =
            sets.map(|(_, set)| anchor(set.versions.values().map(|version| &**version), set.spec.keep_versions));
        let needed = needed.max().unwrap_or_default();
        self.is_durable(needed).await
    }

    /// Makes it safe to reduce a set's history to `keep` versions. On return, one of the versions that survive the next
    /// publish is durable on a quorum or complete in the log.
    ///
    /// Waits up to [`HELD_WITHIN`] for voters to build and sync committed versions, then replicates the newest one
    /// itself. Returns the newest version's number, or 0 if the set does not exist. The guarantee holds only for that
    /// version.
    ///
    /// # Errors
    /// As [`QuorumContent::make_quorum`] and [`QuorumContent::manifest`].
    pub async fn may_keep(&self, set: &SetName, keep: u32) -> Result<u64> {
        let until = Instant::now() + HELD_WITHIN;
        loop {
            let state = Arc::clone(&self.replica.published().borrow().state);
            let Some(found) = state.set(set) else { return Ok(0) };
            let needed = anchor(found.versions.values().map(|version| &**version), keep);
            if self.is_durable(needed).await {
                return Ok(found.head);
            }
            if let Some(newest) = found.newest()
                && until <= Instant::now()
            {
                let tree = self.manifest(newest.manifest).await?;
                let mut referenced: Vec<Digest> = tree.chunk_names().into_iter().collect();
                referenced.push(newest.manifest);
                self.make_quorum(&referenced).await?;
                return Ok(found.head);
            }
            // Make this voter apply its pending deltas without further delay.
            self.demand.notify_one();
            sleep(HELD_POLL_INTERVAL).await;
        }
    }

    /// Returns whether a quorum holds all content up to `needed`. Asks the voters, unless that is already known.
    pub(super) async fn quorum_holds(&self, needed: Revision) -> bool {
        let own_status = self.replica.status();
        if needed <= self.durable.get(&own_status.membership) {
            return true;
        }

        let mut reported = BTreeMap::from([(own_status.node, own_status.content_complete)]);
        let mut requests = TaskSet::new();
        for id in self.other_voters() {
            let replica = self.replica.clone();
            requests.spawn(async move { (id, replica.ask(id, Purpose::Bulk, &RpcRequest::Status, ATTEMPT).await) });
        }

        loop {
            let durable = held_by_quorum(&own_status.membership, &reported);
            if durable >= needed {
                self.durable.record(&own_status.membership, durable);
                return true;
            }
            match requests.join_next().await {
                None => return false,
                Some(Ok((id, Ok(RpcResponse::Status(status))))) => drop(reported.insert(id, status.content_complete)),
                Some(_) => {}
            }
        }
    }
}

/// Returns the revision up to which a quorum must hold all content before a delta may build on the newest of
/// `versions`, which ascend. Only the chain of deltas among the versions that survive the next publish counts.
fn anchor<'a>(versions: impl DoubleEndedIterator<Item = &'a Version>, keep: u32) -> Revision {
    let mut oldest = Revision(0);
    for version in versions.rev().take((keep as usize).saturating_sub(1)) {
        match &version.delta {
            Some(delta) if delta.base > 0 => oldest = version.revision,
            // This version is complete in the log, or was on a quorum before its commit.
            _ => return Revision(0),
        }
    }
    oldest
}

/// Returns the highest revision up to which a quorum holds all content.
fn held_by_quorum(membership: &Membership, reported: &BTreeMap<NodeId, Revision>) -> Revision {
    let holds = |durable: &Revision| {
        let holders: BTreeSet<NodeId> =
            reported.iter().filter(|(_, other)| *other >= durable).map(|(id, _)| *id).collect();
        is_quorum(membership, &holders)
    };
    reported.values().copied().filter(holds).max().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use leaseward_state::UnixMillis;
    use leaseward_state::config::delta::InlineDelta;

    use super::*;

    /// A version at the revision of ten times its number, with a delta from `base`, or else without one.
    fn version(number: u64, base: Option<u64>) -> Version {
        Version {
            number,
            parent: number - 1,
            manifest: Digest([number as u8; 32]),
            files: 1,
            bytes: 1,
            author: String::new(),
            message: String::new(),
            at: UnixMillis(0),
            revision: Revision(number * 10),
            delta: base.map(|base| InlineDelta { base, bytes: Vec::new().into() }),
        }
    }

    #[test]
    fn one_retained_version_must_be_durable_unless_it_is_complete_in_the_log() {
        let needed = |bases: &[Option<u64>], keep| {
            let versions: Vec<Version> =
                bases.iter().enumerate().map(|(i, base)| version(i as u64 + 1, *base)).collect();
            anchor(versions.iter(), keep).0
        };
        assert_eq!(needed(&[], 2), 0);
        assert_eq!(needed(&[Some(0)], 2), 0, "the first one stays");
        assert_eq!(needed(&[Some(0), Some(1)], 2), 20, "only the second one stays");
        assert_eq!(needed(&[Some(0), Some(1)], 3), 0, "both stay");
        assert_eq!(needed(&[Some(0), Some(1), Some(2), Some(3)], 3), 30, "the third one and the fourth");
        assert_eq!(needed(&[Some(0), Some(1), None, Some(3)], 3), 0, "a quorum has the third one");
        assert_eq!(needed(&[Some(0), None, Some(2), Some(3)], 3), 30, "the second one goes");
    }

    #[test]
    fn durable_revision_does_not_carry_over_to_other_voters() {
        let membership =
            |voters: &[NodeId]| Membership { voters: vec![voters.iter().copied().collect()], nodes: BTreeMap::new() };
        let durable = DurableRevision::default();
        durable.record(&membership(&[1]), Revision(50));
        assert_eq!((durable.get(&membership(&[1])), durable.get(&membership(&[1, 2, 3]))), (Revision(50), Revision(0)));
        durable.record(&membership(&[1]), Revision(40));
        assert_eq!(durable.get(&membership(&[1])), Revision(50), "a late response does not lower the revision");
        durable.record(&membership(&[1, 2, 3]), Revision(20));
        assert_eq!((durable.get(&membership(&[1])), durable.get(&membership(&[1, 2, 3]))), (Revision(0), Revision(20)));
    }

    #[test]
    fn durable_revision_is_the_highest_that_a_majority_reports() {
        let voters = vec![BTreeSet::from([1, 2, 3])];
        let membership = Membership { voters, nodes: BTreeMap::new() };
        let durable = |reported: &[(NodeId, u64)]| {
            held_by_quorum(&membership, &reported.iter().map(|(id, durable)| (*id, Revision(*durable))).collect()).0
        };
        assert_eq!(durable(&[(1, 50)]), 0, "one is no quorum");
        assert_eq!(durable(&[(1, 50), (2, 30)]), 30);
        assert_eq!(durable(&[(1, 50), (2, 30), (3, 40)]), 40);
        assert_eq!(durable(&[(1, 50), (7, 50), (8, 50)]), 0, "others do not vote");
    }
}
