//! The records that a node has diverged, or was superseded. They are files, so that it stays stopped after a restart.
//! A recovered node also has a record of the peers that may supersede it.

use std::collections::BTreeMap;
use std::path::Path;

use crate::hosting::Hosting;
use crate::storage::cluster_id::{ClusterId, ClusterRelation};
use crate::storage::identity::{Identity, write_durably};

/// The file in the data directory that says why the node stopped.
pub(crate) const MARKER: &str = "diverged";

/// The file in the data directory that has the ID of the generation that superseded this node.
pub(crate) const SUPERSEDED: &str = "superseded";

/// The file in the data directory that has the peers from before a recovery or a restore: `ADDRESS NAME` on each line.
pub(crate) const FORMER_PEERS: &str = "former-peers";

/// Returns the names of the peers that a node had before its recovery or restore, by address. Blocks.
#[must_use]
pub fn former_peers(data: &Path) -> BTreeMap<String, String> {
    let text = std::fs::read_to_string(data.join(FORMER_PEERS)).unwrap_or_default();
    text.lines().filter_map(|line| line.split_once(' ')).map(|(at, name)| (at.to_owned(), name.to_owned())).collect()
}

/// Records what [`former_peers`] returns. Blocks.
///
/// # Errors
/// If the file cannot be written.
pub fn save_former_peers(data: &Path, names: &BTreeMap<String, String>) -> std::io::Result<()> {
    let lines: Vec<_> = names.iter().map(|(address, name)| format!("{address} {name}\n")).collect();
    write_durably(data, FORMER_PEERS, lines.concat().as_bytes())
}

/// Returns the ID of the cluster for which the node in this data directory has stood down. Blocks.
#[must_use]
pub fn successor_in(data: &Path) -> Option<u128> {
    Divergence::recorded(data)?.superseded_by
}

/// Why the state of this node must not be served.
#[derive(Debug, Clone)]
pub(crate) struct Divergence {
    pub(crate) why: String,
    /// Whether the node has stopped for good.
    pub(super) is_final: bool,
    /// The ID of the generation that continues the cluster, if that is the reason.
    pub(crate) superseded_by: Option<u128>,
    /// Whether that generation is not a later one, so that agents would not leave this node's for it.
    pub(super) has_given_way: bool,
}

impl Divergence {
    pub(super) fn new(why: String, is_final: bool) -> Self {
        Self { why, is_final, superseded_by: None, has_given_way: false }
    }

    pub(super) fn superseded(successor: u128, data: &Path) -> Self {
        let (own, other) = (Identity::read(data).ok().flatten(), ClusterId::of(successor));
        let has_given_way = own.is_some_and(|own| ClusterId::of(own.cluster).meets(other) != ClusterRelation::Later);
        let why = format!(
            "this node has stood down, because {} generation {}{} (LW0602)",
            if has_given_way { "another node already runs its cluster, as" } else { "its cluster was recovered as" },
            other.generation().0,
            // An embedded node stops, and its error has the fix.
            Hosting::of(data).pick(": run `leaseward join` here, with a --replace token", "")
        );
        Self { why, is_final: true, superseded_by: Some(successor), has_given_way }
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
