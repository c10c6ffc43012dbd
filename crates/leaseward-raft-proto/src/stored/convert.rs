//! Converts between the stored types and openraft's.

use super::{Entry, LogPosition, Membership, Payload, StoredMembership, Vote};
use crate::types::{Batch, LeaderId, RaftEntry, RaftLogId, RaftMembership, RaftStoredMembership, RaftVote};

impl From<RaftLogId> for LogPosition {
    fn from(id: RaftLogId) -> Self {
        Self { term: id.leader_id.term, node: id.leader_id.node_id, index: id.index }
    }
}

impl From<LogPosition> for RaftLogId {
    fn from(position: LogPosition) -> Self {
        Self::new(LeaderId { term: position.term, node_id: position.node }, position.index)
    }
}

impl From<RaftVote> for Vote {
    fn from(vote: RaftVote) -> Self {
        Self { term: vote.leader_id.term, node: vote.leader_id.node_id, committed: vote.committed }
    }
}

impl From<Vote> for RaftVote {
    fn from(vote: Vote) -> Self {
        if vote.committed { Self::new_committed(vote.term, vote.node) } else { Self::new(vote.term, vote.node) }
    }
}

impl From<&RaftMembership> for Membership {
    fn from(membership: &RaftMembership) -> Self {
        Self {
            voters: membership.get_joint_config().clone(),
            nodes: membership.nodes().map(|(id, node)| (*id, node.clone())).collect(),
        }
    }
}

impl From<Membership> for RaftMembership {
    fn from(Membership { voters, mut nodes }: Membership) -> Self {
        for id in voters.iter().flatten() {
            nodes.entry(*id).or_default();
        }
        Self::new(voters, nodes).expect("each voter is a node")
    }
}

impl From<&RaftStoredMembership> for StoredMembership {
    fn from(stored: &RaftStoredMembership) -> Self {
        Self { at: stored.log_id().map(Into::into), membership: stored.membership().into() }
    }
}

impl From<StoredMembership> for RaftStoredMembership {
    fn from(stored: StoredMembership) -> Self {
        Self::new(stored.at.map(Into::into), stored.membership.into())
    }
}

impl From<RaftEntry> for Entry {
    fn from(entry: RaftEntry) -> Self {
        let payload = match entry.payload {
            openraft::EntryPayload::Blank => Payload::Blank,
            openraft::EntryPayload::Normal(Batch { at, elapsed, requests }) => {
                Payload::Commands { at, requests, elapsed }
            }
            openraft::EntryPayload::Membership(membership) => Payload::Membership((&membership).into()),
        };
        Self { position: entry.log_id.into(), payload }
    }
}

impl From<Entry> for RaftEntry {
    fn from(entry: Entry) -> Self {
        let payload = match entry.payload {
            Payload::Blank => openraft::EntryPayload::Blank,
            Payload::Commands { at, requests, elapsed } => {
                openraft::EntryPayload::Normal(Batch { at, elapsed, requests })
            }
            Payload::Membership(membership) => openraft::EntryPayload::Membership(membership.into()),
        };
        Self { log_id: entry.position.into(), payload }
    }
}
