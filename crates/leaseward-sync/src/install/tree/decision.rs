//! Exposes the crash recovery decision to simulations, without a disk.

use leaseward_state::config::Digest;

use super::recover::{self, FoundRoots};
use super::slot::{Phase, RootId, State, TreeId};

/// A tree that is on disk or being built.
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
    /// Whether a next tree exists. It is known to be complete only if it is at the live path.
    pub staged: bool,
    /// The live tree.
    pub live: Option<Tree>,
    /// The previous tree.
    pub previous: Option<Tree>,
    /// The next tree.
    pub next: Option<Tree>,
}

/// The result of recovery.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Verdict {
    /// The live tree.
    pub live: Option<Tree>,
    /// The previous tree.
    pub previous: Option<Tree>,
    /// Whether the previous tree is still at the staging path.
    pub keep_next: bool,
}

/// Returns what recovery decides, given the recorded state and the root inodes found at the live, next and previous
/// paths.
#[must_use]
pub fn decide(recorded: &RecordedState, [live, next, previous]: [Option<u64>; 3]) -> Verdict {
    let root = |inode| RootId { inode, birth_time: (0, 0) };
    let tree_id = |tree: Tree| TreeId { version: tree.version, manifest: Digest([0; 32]), root: root(tree.root) };
    let tree = |tree_id: TreeId| Tree { version: tree_id.version, root: tree_id.root.inode };
    let state = State {
        phase: if recorded.staged { Phase::Staged } else { Phase::Idle },
        live: recorded.live.map(tree_id),
        previous: recorded.previous.map(tree_id),
        next: recorded.next.map(tree_id),
    };
    let found = FoundRoots { live: live.map(root), next: next.map(root), previous: previous.map(root) };
    let verdict = recover::decide(&state, found);
    Verdict { live: verdict.live.map(tree), previous: verdict.previous.map(tree), keep_next: verdict.keep_next }
}
