//! Glob patterns for paths in a set, such as the ignored paths that programs write themselves.
//!
//! Invariants:
//! - `*` and `?` match within one path component; `**` matches across components.
//! - A matching directory includes everything below it.

use globset::{GlobBuilder, GlobSet, GlobSetBuilder};
use leaseward_state::config::{Manifest, ManifestNode};

use crate::error::{Error, Result};

/// Patterns of paths.
#[derive(Debug, Clone, Default)]
pub struct Patterns {
    set: GlobSet,
    texts: Vec<String>,
}

impl PartialEq for Patterns {
    fn eq(&self, other: &Self) -> bool {
        self.texts == other.texts
    }
}

impl Eq for Patterns {}

impl Patterns {
    /// Reads patterns such as `cache/**`, `*.pid`.
    ///
    /// # Errors
    /// [`Error::Unusable`] for what is no pattern.
    pub fn new(patterns: &[String]) -> Result<Self> {
        let mut builder = GlobSetBuilder::new();
        for pattern in patterns {
            let glob = GlobBuilder::new(pattern).literal_separator(true).build();
            builder.add(
                glob.map_err(|error| Error::unusable(format!("invalid path pattern `{pattern}`"), error.to_string()))?,
            );
        }
        let set = builder.build().map_err(|error| Error::unusable("`ignore`", error.to_string()))?;
        Ok(Self { set, texts: patterns.to_vec() })
    }

    /// Returns whether nothing is ignored.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.texts.is_empty()
    }

    /// Returns whether a path, or a directory above it, is ignored.
    #[must_use]
    pub fn ignores(&self, path: &str) -> bool {
        if self.is_empty() {
            return false;
        }
        let ends = path.match_indices('/').map(|(end, _)| end).chain([path.len()]);
        ends.into_iter().any(|end| self.set.is_match(&path[..end]))
    }

    /// Returns the paths and sizes of a tree's regular files that are not ignored.
    pub fn other_files<'a>(&'a self, tree: &'a Manifest) -> impl Iterator<Item = (&'a str, u64)> {
        tree.entries.iter().filter_map(|entry| match entry.node {
            ManifestNode::File { size, .. } if !self.ignores(&entry.path) => Some((entry.path.as_str(), size)),
            _ => None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_stays_within_its_part_and_takes_everything_below() {
        let patterns: Vec<String> = ["*.pid", "cache", "run/**", "log/?.txt"].map(str::to_owned).into();
        let patterns = Patterns::new(&patterns).unwrap();
        for ignored in ["app.pid", "cache", "cache/a/b", "run/x/y.sock", "log/1.txt"] {
            assert!(patterns.ignores(ignored), "{ignored}");
        }
        for kept in ["sub/app.pid", "caches", "run", "log/12.txt", "app.conf"] {
            assert!(!patterns.ignores(kept), "{kept}");
        }
        assert!(Patterns::new(&["a[".into()]).is_err());
        assert!(!Patterns::default().ignores("x"));
    }
}
