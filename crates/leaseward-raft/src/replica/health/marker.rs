//! The records that a node has diverged, or was superseded. They are files, so that it stays stopped after a restart.

use std::path::Path;

use crate::hosting::Hosting;
use crate::storage::cluster_id::ClusterId;

/// The file in the data directory that says why the node stopped.
pub(crate) const MARKER: &str = "diverged";

/// The file in the data directory that has the ID of the generation that superseded this node.
pub(crate) const SUPERSEDED: &str = "superseded";

/// Why the state of this node must not be served.
#[derive(Debug, Clone)]
pub(crate) struct Divergence {
    pub(crate) why: String,
    /// Whether the node has stopped for good.
    pub(super) is_final: bool,
    /// The ID of a later generation, if that is the reason.
    pub(crate) superseded_by: Option<u128>,
}

impl Divergence {
    pub(super) fn new(why: String, is_final: bool) -> Self {
        Self { why, is_final, superseded_by: None }
    }

    pub(super) fn superseded(successor: u128, data: &Path) -> Self {
        let why = format!(
            "this node has stood down, because its cluster was recovered as generation {}{} (LW0602)",
            ClusterId::of(successor).generation().0,
            // An embedded node stops, and its error has the fix.
            Hosting::of(data).pick(": run `leaseward join` here, with a --replace token", "")
        );
        Self { why, is_final: true, superseded_by: Some(successor) }
    }

    /// Returns what an earlier run recorded in this data directory.
    pub(crate) fn recorded(data: &Path) -> Option<Self> {
        let read = |name: &str| match std::fs::read_to_string(data.join(name)) {
            Ok(text) => Some(Ok(text)),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
            Err(error) => Some(Err(error.to_string())),
        };
        if let Some(text) = read(SUPERSEDED) {
            let successor =
                text.and_then(|text| u128::from_str_radix(text.trim(), 16).map_err(|error| error.to_string()));
            let unreadable = |error| Self::new(format!("cannot read the file `{SUPERSEDED}`: {error} (LW0602)"), true);
            return Some(successor.map_or_else(unreadable, |successor| Self::superseded(successor, data)));
        }
        let reason = read(MARKER)?.unwrap_or_else(|error| format!("cannot read the file `{MARKER}`: {error} (LW0617)"));
        Some(Self::new(reason, true))
    }
}
