//! The policy key `links`: where a set's symbolic links may lead.

use super::{BadPath, check_link};
use crate::limits::PATH_BYTES_MAX;

/// Where a set's links may lead. Members never write through a link, whichever it is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Links {
    /// Links are relative, and stay in the set.
    #[default]
    Inside,
    /// Links may be absolute, and may leave the set.
    Any,
}

impl Links {
    /// Checks the link at `path`.
    ///
    /// # Errors
    /// [`BadPath`] if the rule forbids the target, or no link can have it.
    pub fn check(self, path: &str, target: &str) -> Result<(), BadPath> {
        let is_possible = !target.is_empty() && !target.contains('\0') && target.len() <= PATH_BYTES_MAX;
        if self == Self::Any && is_possible { Ok(()) } else { check_link(path, target) }
    }
}
