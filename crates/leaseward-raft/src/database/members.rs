//! Changes the membership in one step. A voter is a node that may lead; the database needs no joint consensus.

use openraft::ChangeMembers;

use crate::stored::Membership;
use crate::types::{NodeId, NodeInfo};

/// Returns the membership after a change, or why that would be invalid.
pub(super) fn changed(before: Membership, change: ChangeMembers<NodeId, NodeInfo>) -> Result<Membership, String> {
    let Membership { mut voters, mut nodes } = before;
    let mut voters = voters.pop().unwrap_or_default();
    match change {
        ChangeMembers::AddVoterIds(ids) => voters.extend(ids),
        ChangeMembers::AddVoters(more) => {
            voters.extend(more.keys());
            nodes.extend(more);
        }
        ChangeMembers::RemoveVoters(ids) => voters.retain(|id| !ids.contains(id)),
        ChangeMembers::ReplaceAllVoters(ids) => voters = ids,
        ChangeMembers::AddNodes(more) | ChangeMembers::SetNodes(more) => nodes.extend(more),
        ChangeMembers::RemoveNodes(ids) => nodes.retain(|id, _| !ids.contains(id)),
        ChangeMembers::ReplaceAllNodes(all) => nodes = all,
        ChangeMembers::Batch(changes) => {
            return changes.into_iter().try_fold(Membership { voters: vec![voters], nodes }, changed);
        }
    }

    match voters.iter().find(|id| !nodes.contains_key(id)) {
        Some(id) => Err(format!("voter {id} would not be a node of the cluster")),
        None if voters.is_empty() => Err("the cluster would have no voter".to_owned()),
        None => Ok(Membership { voters: vec![voters], nodes }),
    }
}
