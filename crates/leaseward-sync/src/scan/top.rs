//! Keeps the files of a private directory private, although members do not install that directory.
//!
//! A version has no entry for its top directory, and an overlay's files are installed without theirs. So each file loses
//! the permissions that such a directory denies. That holds for every layout, release and reader of a version.
//!
//! Invariant: a file that other users can read in the newest version never becomes private this way. A running program
//! may depend on it, so the publisher must decide.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;

use leaseward_state::Code;
use leaseward_state::config::exposure::overlay_of;
use leaseward_state::config::{Manifest, ManifestEntry, ManifestNode};

use super::{Scanned, mode_within};
use crate::EncodedManifest;
use crate::format::record::Stamp;
use crate::origin::Origin;
use crate::publication::Rejection;

/// Returns what remains of `mode` below the directories of a path. That of an overlay does not count.
fn mode_below(tree: &Manifest, path: &str, mode: u32) -> u32 {
    let directories = path.match_indices('/').skip(usize::from(overlay_of(path).is_some()));
    directories.fold(mode, |mode, (end, _)| mode_within(mode, directory_mode(tree, &path[..end])))
}

fn directory_mode(tree: &Manifest, path: &str) -> u32 {
    match tree.entry(path).map(|entry| &entry.node) {
        Some(ManifestNode::Directory { mode }) => *mode,
        _ => 0o777,
    }
}

/// Where the modes of a source's files come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SourceKind {
    /// From the publisher.
    Own,
    /// A member's directory. Its unchanged files are published already, and keep their modes.
    Member,
    /// A pulled copy. The files that the set has already keep their modes.
    Pulled,
}

/// The top directory of a source.
#[derive(Debug, Clone)]
pub struct SourceTop {
    /// How the user knows it.
    pub name: String,
    /// Its permission bits.
    pub mode: u32,
    /// What it holds.
    pub kind: SourceKind,
}

impl SourceTop {
    /// Examines a local directory, which `has_origin` if it records a version of the set.
    #[must_use]
    pub fn of(directory: &Path, has_origin: bool) -> Self {
        let kind = match has_origin {
            true if Origin::is_member_directory(directory) => SourceKind::Member,
            true => SourceKind::Pulled,
            false => SourceKind::Own,
        };
        let mode = directory.metadata().map_or(0o700, |found| found.mode() & 0o777);
        Self { name: directory.display().to_string(), mode, kind }
    }

    /// Returns the permissions of a file that only the top directory, or its overlay directory, denies.
    fn denied(&self, tree: &Manifest, ManifestEntry { path, node }: &ManifestEntry) -> u32 {
        let ManifestNode::File { mode, .. } = node else { return 0 };
        let overlay_mode = overlay_of(path).map_or(0o777, |overlay| directory_mode(tree, overlay));
        match mode & !mode_within(*mode, self.mode & overlay_mode) {
            0 => 0,
            denied => mode_below(tree, path, denied),
        }
    }

    /// Returns whether [`SourceTop::narrow`] has anything to decide.
    #[must_use]
    pub fn keeps_private(&self, tree: &Manifest) -> bool {
        tree.entries.iter().any(|entry| self.denied(tree, entry) != 0)
    }

    /// Names the directory that keeps a file private, with its mode.
    fn describe(&self, tree: &Manifest, path: &str) -> String {
        let overlay = overlay_of(path).map(|overlay| (overlay, directory_mode(tree, overlay)));
        match overlay.filter(|_| mode_within(0o777, self.mode) == 0o777) {
            Some((overlay, mode)) => format!("{overlay} has mode {mode:o}"),
            None => format!("{} has mode {:o}", self.name, self.mode),
        }
    }

    /// Takes from each file the permissions that its top or overlay directory denies. Returns a message for the
    /// publisher if that affects files which `newest` lacks.
    ///
    /// # Errors
    /// `LW0101` if users who can read a file in `newest` would lose it.
    pub fn narrow(&self, tree: &mut Manifest, newest: &Manifest) -> Result<Option<String>, Rejection> {
        let (mut narrowed, mut added, mut contested) = (Vec::new(), Vec::new(), Vec::new());
        for (index, entry) in tree.entries.iter().enumerate() {
            let (path, denied) = (entry.path.as_str(), self.denied(tree, entry));
            if denied == 0 {
                continue;
            }
            match newest.entry(path).map(|old| &old.node) {
                Some(old @ ManifestNode::File { mode, .. })
                    if mode_below(newest, path, *mode) & denied & 0o044 != 0 =>
                {
                    let is_published = match self.kind {
                        SourceKind::Own => false,
                        SourceKind::Member => *old == entry.node,
                        SourceKind::Pulled => true,
                    };
                    contested.extend((!is_published).then_some(path));
                    continue;
                }
                Some(ManifestNode::File { .. }) => {}
                _ => added.push(path),
            }
            narrowed.push((index, denied));
        }

        if let Some(first) = contested.first() {
            let reason = format!(
                "{}, but other users can read {} in the set; nothing was published. For a program under another user, \
                 run `chmod 755` on that directory. To make the files private, run `chmod go-rwx` on them",
                self.describe(tree, first),
                named(&contested)
            );
            return Err(Rejection::new(Code::Invalid, reason));
        }
        let message = added.first().map(|first| {
            format!(
                "{}, so {} will be private. For a program under another user, run `chmod 755` on that directory and \
                 publish again, or name the user in the policy's `owner`",
                self.describe(tree, first),
                named(&added)
            )
        });

        for (index, denied) in narrowed {
            if let ManifestNode::File { mode, .. } = &mut tree.entries[index].node {
                *mode &= !denied;
            }
        }
        Ok(message)
    }

    /// As [`SourceTop::narrow`], for a scanned directory.
    ///
    /// # Errors
    /// As [`SourceTop::narrow`].
    pub fn narrow_scanned(&self, scanned: &mut Scanned, newest: &Manifest) -> Result<Option<String>, Rejection> {
        let mut tree = scanned.manifest().clone();
        let message = self.narrow(&mut tree, newest)?;
        // The stat cache must not hide the real modes from the next scan.
        for ((new, old), stamp) in tree.entries.iter().zip(&scanned.manifest.entries).zip(&mut scanned.stamps) {
            if new != old {
                *stamp = Stamp::default();
            }
        }
        scanned.manifest = Arc::new(EncodedManifest::new(tree));
        Ok(message)
    }
}

fn named(paths: &[&str]) -> String {
    let (first, rest) = paths.split_at(paths.len().min(3));
    if rest.is_empty() { first.join(", ") } else { format!("{} and {} more", first.join(", "), rest.len()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::digest_of;

    /// A path that ends in a slash is a directory.
    fn tree(paths: &[(&str, u32)], content: &[u8]) -> Manifest {
        let entry = |&(path, mode): &(&str, u32)| ManifestEntry {
            path: path.trim_end_matches('/').into(),
            node: match path.ends_with('/') {
                true => ManifestNode::Directory { mode },
                false => ManifestNode::File { mode, size: 0, digest: digest_of(content), chunks: Vec::new() },
            },
        };
        Manifest { entries: paths.iter().map(entry).collect(), xattrs: None }
    }

    #[test]
    fn file_loses_what_its_top_or_overlay_directory_denies() {
        let files = |[overlay, top, below]: [u32; 3]| {
            let directories = [("@a=b/", 0o700), ("d/", 0o755), ("e/", 0o700)];
            let [a, d, e] = directories;
            tree(&[a, ("@a=b/f", overlay), ("a", top), d, ("d/f", below), e, ("e/f", 0o644)], b"")
        };
        for (mode, expected) in
            [(0o755, [0o600, 0o644, 0o755]), (0o750, [0o600, 0o640, 0o750]), (0o700, [0o600, 0o600, 0o700])]
        {
            let (top, mut tree) =
                (SourceTop { name: "src".into(), mode, kind: SourceKind::Own }, files([0o644, 0o644, 0o755]));
            assert!(top.narrow(&mut tree, &Manifest::default()).unwrap().unwrap().contains("chmod 755"));
            assert_eq!(tree, files(expected), "{mode:o}");
            assert!(!top.keeps_private(&tree));
            assert_eq!(top.narrow(&mut files([0o644, 0o644, 0o755]), &tree).unwrap(), None, "it is named once");
        }
    }

    #[test]
    fn readable_file_is_neither_taken_from_its_readers_nor_filled_with_private_content() {
        use SourceKind::{Member, Own, Pulled};
        let newest = tree(&[("a", 0o644)], b"old");
        for (kind, content, is_accepted) in [
            (Own, b"old", false),
            (Own, b"new", false),
            (Member, b"old", true),
            (Member, b"new", false),
            (Pulled, b"new", true),
        ] {
            let mut new = tree(&[("a", 0o644), ("b", 0o644)], content);
            let narrowed = SourceTop { name: "src".into(), mode: 0o700, kind }.narrow(&mut new, &newest);
            let expected = is_accepted.then(|| tree(&[("a", 0o644), ("b", 0o600)], content));
            assert_eq!(narrowed.ok().map(|_| new), expected, "{kind:?}");
        }
    }
}
