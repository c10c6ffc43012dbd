//! The paths of a set that drift detection and attribution watch.

use std::collections::HashSet;
use std::path::PathBuf;
use std::sync::Arc;

use crate::patterns::Patterns;

/// Selects the paths below a target whose changes are relevant.
#[derive(Debug)]
pub(crate) enum WatchFilter {
    /// Every path that is not ignored, because any extra file is drift.
    AllBut(Patterns),
    /// Only the set's paths and their parent directories, because the target also holds unrelated files.
    Only(HashSet<String>),
}

impl WatchFilter {
    pub(super) fn matches(&self, path: &str) -> bool {
        match self {
            Self::AllBut(ignored) => !ignored.ignores(path),
            Self::Only(paths) => paths.contains(path),
        }
    }
}

/// The directories and paths to watch for a set.
#[derive(Debug)]
pub(crate) struct WatchScope {
    pub(crate) target: PathBuf,
    /// The target and the directories below it.
    pub(crate) directories: Vec<PathBuf>,
    pub(crate) filter: Arc<WatchFilter>,
}
