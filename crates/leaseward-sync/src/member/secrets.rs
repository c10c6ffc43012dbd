//! That opened secrets may stand in a set's directory: noted before any does, forgotten when a whole plain tree has taken their place.
//!
//! Must stay true: the note outlives the set. Files stay when a set is forgotten, and the next one of its name knows nothing of their key.

use std::path::{Path, PathBuf};

use leaseward_state::config::spec::{Layout, SetSpec};

use crate::dir::Dir;
use crate::error::Result;

/// An empty file in the set's state.
const NAME: &str = "had-secrets";

/// Returns the note, if it is there.
pub(super) fn noted(state_dir: &Path) -> Option<PathBuf> {
    Some(state_dir.join(NAME)).filter(|note| note.exists())
}

/// Notes it, durably. Blocks on the disk.
pub(super) fn note(state_dir: &Path) -> Result<()> {
    if noted(state_dir).is_some() { Ok(()) } else { Dir::open(state_dir)?.write_durably(NAME, &[]) }
}

/// Forgets it, if a directory that is as a live version of this set should be has nothing else: single files stand among others, and what
/// is ignored stays. A note that stays only keeps files from being adopted.
pub(super) fn forget_if_plain(state_dir: &Path, spec: &SetSpec) {
    if spec.key.is_none() && spec.layout == Layout::Tree && spec.ignore.is_empty() {
        std::fs::remove_file(state_dir.join(NAME)).ok();
    }
}
