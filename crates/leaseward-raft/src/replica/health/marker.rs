//! The record that a node has diverged. It is a file, so that the node stays stopped after a restart.

use std::path::Path;

/// The file in the data directory that says why the node stopped.
pub(crate) const MARKER: &str = "diverged";

/// Why the state of this node must not be served.
#[derive(Debug, Clone)]
pub(crate) struct Divergence {
    pub(crate) why: String,
    /// Whether the node has stopped for good.
    pub(super) is_final: bool,
}

impl Divergence {
    /// Returns what an earlier run recorded in this data directory.
    pub(crate) fn recorded(data: &Path) -> Option<Self> {
        let why = match std::fs::read_to_string(data.join(MARKER)) {
            Ok(why) => why,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return None,
            Err(error) => format!("cannot read the file `{MARKER}`: {error} (LW0617)"),
        };
        Some(Self { why, is_final: true })
    }
}
