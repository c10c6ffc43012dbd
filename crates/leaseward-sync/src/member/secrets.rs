//! That opened secrets may stand in a set's directory: noted before any does, forgotten when a version without a key is live.
//!
//! Must stay true: the note outlives the set. Files stay when a set is forgotten, and the next one of its name knows nothing of their key.

use std::path::Path;

use crate::dir::Dir;
use crate::error::Result;

/// An empty file in the set's state.
const NAME: &str = "had-secrets";

pub(super) fn are_noted(state_dir: &Path) -> bool {
    state_dir.join(NAME).exists()
}

/// Notes it, durably. Blocks on the disk.
pub(super) fn note(state_dir: &Path) -> Result<()> {
    if are_noted(state_dir) { Ok(()) } else { Dir::open(state_dir)?.write_durably(NAME, &[]) }
}

/// Forgets it. A note that stays only keeps files from being adopted.
pub(super) fn forget(state_dir: &Path) {
    std::fs::remove_file(state_dir.join(NAME)).ok();
}
