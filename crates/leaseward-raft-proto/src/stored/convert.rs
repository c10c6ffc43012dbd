//! Converts between the stored types and openraft's.

use super::{Entry, LogPosition, Membership, Payload, StoredMembership, Vote};
use crate::types::{Batch, NodeId, NodeInfo, TypeConfig};

type RaftLogId = openraft::LogId<NodeId>;
type RaftMembership = openraft::Membership<NodeId, NodeInfo>;

impl From<RaftLogId> for LogPosition {
    fn from(id: RaftLogId) -> Self {
        Self { term: id.leader_id.term, node: id.leader_id.node_id, index: id.index }
    }
}

impl From<LogPosition> for RaftLogId {
    fn from(position: LogPosition) -> Self {
        Self::new(openraft::CommittedLeaderId::new(position.term, position.node), position.index)
    }
}

impl From<openraft::Vote<NodeId>> for Vote {
    fn from(vote: openraft::Vote<NodeId>) -> Self {
        Self { term: vote.leader_id.term, node: vote.leader_id.node_id, committed: vote.committed }
    }
}

impl From<Vote> for openraft::Vote<NodeId> {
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
    fn from(membership: Membership) -> Self {
        Self::new(membership.voters, membership.nodes)
    }
}

impl From<&openraft::StoredMembership<NodeId, NodeInfo>> for StoredMembership {
    fn from(stored: &openraft::StoredMembership<NodeId, NodeInfo>) -> Self {
        Self { at: stored.log_id().map(Into::into), membership: stored.membership().into() }
    }
}

impl From<StoredMembership> for openraft::StoredMembership<NodeId, NodeInfo> {
    fn from(stored: StoredMembership) -> Self {
        Self::new(stored.at.map(Into::into), stored.membership.into())
    }
}

impl From<&openraft::Entry<TypeConfig>> for Entry {
    fn from(entry: &openraft::Entry<TypeConfig>) -> Self {
        entry.clone().into()
    }
}

impl From<openraft::Entry<TypeConfig>> for Entry {
    fn from(entry: openraft::Entry<TypeConfig>) -> Self {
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

impl From<Entry> for openraft::Entry<TypeConfig> {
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
