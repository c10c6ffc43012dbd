//! Exposes the crash recovery decision to simulations, without a disk.

use leaseward_state::config::Digest;

use super::recover::{self, FoundRoots};
use super::slot::{Phase, RootId, State, TreeId};

/// A tree that stands on a disk, or is about to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tree {
    /// Its version.
    pub version: u64,
    /// The inode of its root.
    pub root: u64,
}

/// The content of the state file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RecordedState {
    /// The next tree stands somewhere; only where the live one belongs it is whole for certain.
    pub staged: bool,
    /// The live tree.
    pub live: Option<Tree>,
    /// The one before it.
    pub previous: Option<Tree>,
    /// The next one.
    pub next: Option<Tree>,
}

#[doc(hidden)]
pub use RecordedState as Noted;

/// The result of recovery.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Verdict {
    /// The live tree.
    pub live: Option<Tree>,
    /// The one before it.
    pub previous: Option<Tree>,
    /// The one before it still stands where the next one was built.
    pub keep_next: bool,
}

/// Returns what a process decides that opens the set: given what was noted, and the roots that stand at the names of the live, the
/// next and the previous tree.
#[must_use]
pub fn decide(noted: &RecordedState, [live, next, previous]: [Option<u64>; 3]) -> Verdict {
    let root = |inode| RootId { inode, born: (0, 0) };
    let standing = |tree: Tree| TreeId { version: tree.version, manifest: Digest([0; 32]), root: root(tree.root) };
    let tree = |standing: TreeId| Tree { version: standing.version, root: standing.root.inode };
    let state = State {
        phase: if noted.staged { Phase::Staged } else { Phase::Idle },
        live: noted.live.map(standing),
        previous: noted.previous.map(standing),
        next: noted.next.map(standing),
    };
    let found = FoundRoots { live: live.map(root), next: next.map(root), previous: previous.map(root) };
    let verdict = recover::decide(&state, found);
    Verdict { live: verdict.live.map(tree), previous: verdict.previous.map(tree), keep_next: verdict.keep_next }
}
