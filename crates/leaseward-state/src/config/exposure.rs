//! Decides which files of a version are private, and which could reach readers that they are not meant for. Pure.

use super::{Manifest, ManifestNode};

/// The directories of version control systems, which hold credentials and every earlier content.
pub const REPOSITORIES: [&str; 5] = [".git", ".hg", ".svn", ".bzr", ".jj"];

/// Returns the start of a path, up to and including its first part that is one of the [`REPOSITORIES`].
#[must_use]
pub fn repository_of(path: &str) -> Option<&str> {
    let mut end = 0;
    path.split('/').find_map(|part| {
        end += part.len() + 1;
        REPOSITORIES.contains(&part).then(|| &path[..end - 1])
    })
}

/// Returns the overlay directory that a path is below, such as `@machine=m1`.
#[must_use]
pub fn overlay_of(path: &str) -> Option<&str> {
    path.strip_prefix('@')?;
    path.split_once('/').map(|(top, _)| top).filter(|top| top.contains('='))
}

/// One example of each kind of path that a version may expose.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Exposure {
    /// A repository with files that every user of a member can read.
    pub repository: Option<String>,
    /// A file in an overlay directory.
    pub overlay_file: Option<String>,
    /// A file that is not private.
    pub readable_file: Option<String>,
}

impl Exposure {
    /// Examines a version.
    #[must_use]
    pub fn of(tree: &Manifest) -> Self {
        let repository = files(tree).find_map(|path| repository_of(path).filter(|_| !tree.is_closed(path)));
        Self {
            repository: repository.map(str::to_owned),
            overlay_file: tree.overlay_file().map(str::to_owned),
            readable_file: files(tree).find(|path| !tree.is_private(path)).map(str::to_owned),
        }
    }
}

fn files(tree: &Manifest) -> impl Iterator<Item = &str> {
    tree.entries.iter().filter(|entry| matches!(entry.node, ManifestNode::File { .. })).map(|entry| entry.path.as_str())
}

impl Manifest {
    /// Returns whether a file is kept from low roles: it is not world-readable, is in a directory that is not
    /// world-searchable, or belongs to a repository such as `.git`.
    #[must_use]
    pub fn is_private(&self, path: &str) -> bool {
        self.is_closed(path) || repository_of(path).is_some()
    }

    /// Returns whether modes keep some users of a member from this file.
    fn is_closed(&self, path: &str) -> bool {
        let ends = path.match_indices('/').map(|(end, _)| end).chain([path.len()]);
        ends.filter_map(|end| self.entry(&path[..end])).any(|entry| entry.node.is_private())
    }

    /// Returns whether any path is private.
    #[must_use]
    pub fn has_private_paths(&self) -> bool {
        self.entries.iter().any(|entry| entry.node.is_private() || repository_of(&entry.path).is_some())
    }

    /// Returns whether the version has files, and all of them are private.
    #[must_use]
    pub fn is_all_private(&self) -> bool {
        files(self).next().is_some() && files(self).all(|path| self.is_private(path))
    }

    /// Returns the first file in an overlay directory.
    #[must_use]
    pub fn overlay_file(&self) -> Option<&str> {
        let first = self.entries.partition_point(|entry| entry.path.as_str() < "@");
        let mut entries = self.entries[first..].iter().take_while(|entry| entry.path.starts_with('@'));
        let file = entries.find(|it| matches!(it.node, ManifestNode::File { .. }) && overlay_of(&it.path).is_some());
        file.map(|entry| entry.path.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Digest, ManifestEntry};

    /// A path that ends in a slash is a directory.
    fn tree(paths: &[(&str, u32)]) -> Manifest {
        let entry = |&(path, mode): &(&str, u32)| ManifestEntry {
            path: path.trim_end_matches('/').into(),
            node: match path.ends_with('/') {
                true => ManifestNode::Directory { mode },
                false => ManifestNode::File { mode, size: 0, digest: Digest([0; 32]), chunks: Vec::new() },
            },
        };
        Manifest { entries: paths.iter().map(entry).collect(), xattrs: None }
    }

    #[test]
    fn repository_is_private_for_tokens_and_exposed_only_by_its_modes() {
        for (mode, exposed) in [(0o755, Some("d/.git")), (0o700, None)] {
            let tree = tree(&[("d/", 0o755), ("d/.git/", mode), ("d/.git/config", 0o644), ("d/.gitignore", 0o644)]);
            let exposure = Exposure::of(&tree);
            assert_eq!(exposure.repository.as_deref(), exposed);
            assert_eq!(exposure.readable_file.as_deref(), Some("d/.gitignore"));
            assert!(tree.is_private("d/.git/config") && tree.has_private_paths() && !tree.is_all_private());
        }
    }

    #[test]
    fn only_a_file_below_a_top_selector_is_an_overlay_file() {
        let others = [("@a=b", 0o644), ("@c=d/", 0o755), ("@dir/", 0o755), ("@dir/a=b", 0o644), ("d/@a=b/c", 0o644)];
        assert_eq!(tree(&others).overlay_file(), None);
        let overlay = [("0", 0o644), ("@machine=m1/", 0o755), ("@machine=m1/key", 0o600), ("a", 0o644)];
        assert_eq!(tree(&overlay).overlay_file(), Some("@machine=m1/key"));
    }
}
