//! The policy key `links`: where a set's symbolic links may lead.
//!
//! The layout of the policy is released, so `any` is stored among its `ignore` patterns, as one that matches no path.
//! A member of an earlier release rejects a version with such links.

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
    /// The entry of `ignore` that stands for [`Links::Any`].
    pub const STORED_ANY: &str = "links//any";

    /// Reads the rule from a policy's stored `ignore` list.
    #[must_use]
    pub fn of(ignore: &[String]) -> Self {
        if ignore.iter().any(|pattern| pattern == Self::STORED_ANY) { Self::Any } else { Self::Inside }
    }

    /// Returns the patterns of a stored `ignore` list, without this rule.
    #[must_use]
    pub fn patterns_in(ignore: &[String]) -> Vec<String> {
        ignore.iter().filter(|pattern| *pattern != Self::STORED_ANY).cloned().collect()
    }

    /// Checks the link at `path`.
    ///
    /// # Errors
    /// [`BadPath`] if the rule forbids the target, or no link can have it.
    pub fn check(self, path: &str, target: &str) -> Result<(), BadPath> {
        let is_possible = !target.is_empty() && !target.contains('\0') && target.len() <= PATH_BYTES_MAX;
        if self == Self::Any && is_possible { Ok(()) } else { check_link(path, target) }
    }
}
