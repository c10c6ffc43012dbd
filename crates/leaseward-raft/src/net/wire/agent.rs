//! Queries to a machine's agent, and their results.

use leaseward_state::config::Digest;
use leaseward_state::config::delta::SharedBytes;
use leaseward_state::{ServerName, SetName};
use serde::{Deserialize, Serialize};

/// A pending query to a machine's agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentQuery {
    /// The query ID, which the result must carry.
    pub id: u128,
    /// The requested information.
    pub about: AgentQueryKind,
}

/// Information that only a machine's agent can provide.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AgentQueryKind {
    /// Requests a server's logs.
    Printed {
        /// The server.
        server: ServerName,
        /// How many lines to return, counted from the end.
        lines: u32,
    },
    /// Requests a manifest of the files in a config set's directory.
    Tree {
        /// The set.
        set: SetName,
        /// Patterns of paths to exclude.
        ignore: Vec<String>,
        /// Restricts the manifest to these paths, for a directory that also holds unrelated files.
        only: Option<Vec<String>>,
        /// Whether to include extended attributes.
        xattrs: bool,
    },
    /// Requests chunks of the last [`AgentQueryKind::Tree`] result: as many of the first ones as fit in one response.
    Pieces {
        /// The set.
        set: SetName,
        /// The digests of the chunks.
        digests: Vec<Digest>,
    },
}

/// An agent's result for a query.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AgentQueryResult {
    /// The last lines, oldest first.
    Lines(Vec<String>),
    /// The machine has no data for the server or set.
    NotHere,
    /// The query failed.
    Failed {
        /// The stable code of the reason.
        code: String,
        /// The reason.
        why: String,
    },
    /// The encoded manifest of the directory.
    Tree(SharedBytes),
    /// Blobs in their stored form.
    Pieces(Vec<(Digest, SharedBytes)>),
}
