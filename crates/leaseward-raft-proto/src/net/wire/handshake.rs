//! The first frame in each direction of a connection.

use serde::{Deserialize, Serialize};

use crate::types::NodeId;

/// The protocol version. Both sides of a connection must use the same one.
pub const PROTOCOL: u16 = 1;

/// What a connection is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Purpose {
    /// Consensus between voters and learners.
    Control,
    /// Blobs and snapshots.
    Bulk,
    /// Agents, host programs and nodes that want to join.
    Client,
}

/// The first frame on a connection, which identifies the caller.
///
/// The receiver refuses another protocol version, another cluster, and a second live process with the same node ID.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// [`PROTOCOL`].
    pub protocol: u16,
    /// The expected cluster ID, or `None` if the client does not know it yet.
    pub cluster: Option<u128>,
    /// The caller's node ID, or `None` for a client.
    pub node: Option<NodeId>,
    /// A random ID of the calling process, which tells apart two processes that claim one node ID.
    pub instance: u128,
    /// What the connection is for.
    pub purpose: Purpose,
}

/// The response to a [`Hello`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Welcome {
    /// The connection is accepted.
    Welcome {
        /// The ID of the responding node's cluster.
        cluster: u128,
        /// The ID of the responding node.
        node: NodeId,
        /// A random ID of the responding process.
        instance: u128,
    },
    /// The connection is refused and will be closed.
    Refused {
        /// The stable code of the reason.
        code: String,
        /// Why the connection is refused, for people to read.
        why: String,
    },
}
