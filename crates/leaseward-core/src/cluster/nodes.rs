//! Lists and removes the nodes of a cluster, and finishes their upgrade.

use leaseward_raft_proto::net::wire::{MemberChange, RpcRequest};
use leaseward_state::Code;

use super::Cluster;
use crate::error::{Error, Result};
use crate::limits::WRITE_WITHIN;

/// A node of the cluster, from [`Cluster::nodes`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Node {
    /// The node's ID, which is never reused. A replacement has the same name and a higher ID.
    pub id: u64,
    /// The node's name.
    pub name: String,
    /// The node's peer address (`host:port`).
    pub address: String,
    /// Whether it votes. The cluster keeps an odd number of voters, and the other nodes stand by.
    pub is_voter: bool,
    /// Whether it is the leader.
    pub is_leader: bool,
}

impl Cluster {
    /// Returns the nodes, running or not, in the order in which they joined. This is the view of one node, so it needs
    /// no quorum and may be stale. Cancel safe.
    ///
    /// # Errors
    /// [`Error::Unavailable`](crate::Error::Unavailable) if no node responds in time, or
    /// [`Error::Failed`](crate::Error::Failed) if a node rejects the request.
    pub async fn nodes(&self) -> Result<Vec<Node>> {
        let status = self.client.status().await?;
        let nodes = status.membership.nodes.into_iter().map(|(id, node)| Node {
            id,
            name: node.name,
            address: node.peer_address,
            is_voter: status.membership.voters.iter().all(|voters| voters.contains(&id)),
            is_leader: status.leader == Some(id),
        });
        Ok(nodes.collect())
    }

    /// Returns the leader among [`Cluster::nodes`], or `None` during an election.
    ///
    /// # Errors
    /// As [`Cluster::nodes`].
    pub async fn leader(&self) -> Result<Option<Node>> {
        Ok(self.nodes().await?.into_iter().find(|node| node.is_leader))
    }

    /// Removes a node from the cluster for good, and revokes its certificate. Of a node and its replacement, it
    /// removes the older one.
    ///
    /// # Errors
    /// [`Error::Failed`] with `LW0404` if there is no such node, `LW0413` while its machine runs servers, `LW0609`
    /// during another membership change, or `LW0610` if the cluster would lose its quorum. In a cluster with access
    /// tokens, only an embedded node with TLS may call this. Otherwise as
    /// [`Client::write`](crate::client::Client::write).
    pub async fn remove_node(&self, name: &str) -> Result<()> {
        let unknown = || Error::Failed { code: Code::NotFound.into(), why: format!("there is no node named {name}") };
        let node = self.nodes().await?.into_iter().find(|node| node.name == name).ok_or_else(unknown)?;
        match self.client.another().ask(&RpcRequest::Members(MemberChange::Remove(node.id)), WRITE_WITHIN * 2).await {
            // An earlier attempt removed it.
            Err(error) if error.code() == Code::NotFound => Ok(()),
            outcome => outcome.map(drop),
        }
    }

    /// Raises the feature level once every node runs the new release, as `leaseward node upgrade --finish` does. That
    /// turns on the release's features and safeguards, and no node can be downgraded afterwards. It succeeds if the
    /// upgrade is already finished.
    ///
    /// # Errors
    /// [`Error::Failed`] with `LW0612` while a node runs an older release or does not respond, or `LW0413` if the new
    /// level would lock out a node or an agent. The permissions and other errors are those of [`Cluster::remove_node`].
    pub async fn finish_upgrade(&self) -> Result<()> {
        self.client.another().ask(&RpcRequest::Members(MemberChange::FinishUpgrade), WRITE_WITHIN * 2).await.map(drop)
    }
}
