//! Records file metadata at staging to detect changes before the switch.
//!
//! Invariant: any change to a file after the baseline was taken is detected.
//!
//! Unmanaged files are not tracked. Nor are ignored paths that the version does not replace.

use std::collections::BTreeMap;

use leaseward_state::config::Digest;

use crate::error::{Error, Result};
use crate::fs::dir::{Dir, Kind, Parents, hash_file, is_unreachable, kind};
use crate::install::tree::Stamp;

/// The metadata of a path, or `None` if it does not exist.
type PathState = Option<PathMetadata>;

#[derive(Debug, Clone, PartialEq, Eq)]
struct PathMetadata {
    kind: Kind,
    mode: u32,
    owner: (u32, u32),
    /// The default stamp for a directory, because other programs write in it.
    stamp: Stamp,
    /// Set for a file that changed so recently that another edit could produce the same stamp.
    digest: Option<Digest>,
}

/// The metadata of a set's paths at staging.
#[derive(Debug, Default)]
pub(super) struct Baseline(BTreeMap<String, PathState>);

impl Baseline {
    /// Records the metadata of `paths`. Call this before reading them, so that any later change is detected.
    pub(super) fn record<'a>(root: &Dir, paths: impl Iterator<Item = &'a str>) -> Result<Self> {
        let mut parents = Parents::new(root);
        paths
            .map(|path| Ok((path.to_owned(), read_state(&mut parents, path, is_recent)?)))
            .collect::<Result<_>>()
            .map(Self)
    }

    /// Like [`Self::record`], but skips paths that cannot be examined: programs may remove ignored files at any moment.
    pub(super) fn record_reachable(root: &Dir, paths: Vec<&str>) -> Self {
        let mut parents = Parents::new(root);
        let read_entry = |path: &str| Some((path.to_owned(), read_state(&mut parents, path, is_recent).ok()?));
        Self(paths.into_iter().filter_map(read_entry).collect())
    }

    /// Adds the entries of `other` for `paths`.
    pub(super) fn add<'a>(&mut self, mut other: Self, paths: impl Iterator<Item = &'a str>) {
        self.0.extend(paths.filter_map(|path| other.0.remove_entry(path)));
    }

    /// Checks that no recorded path has changed.
    ///
    /// # Errors
    /// [`Error::Changed`] with the first path that has.
    pub(super) fn check(&self, root: &Dir) -> Result<()> {
        let mut parents = Parents::new(root);
        for (path, recorded) in &self.0 {
            let was_recent = recorded.as_ref().is_some_and(|recorded| recorded.digest.is_some());
            // A path that cannot be examined counts as changed.
            if !read_state(&mut parents, path, |_| was_recent).is_ok_and(|now| now == *recorded) {
                return Err(Error::Changed { path: root.path().join(path) });
            }
        }
        Ok(())
    }
}

fn is_recent(stamp: &Stamp) -> bool {
    !stamp.is_old_enough()
}

/// Returns the metadata of a path. `should_hash` decides from a file's stamp whether to hash the file too.
fn read_state(parents: &mut Parents<'_>, path: &str, should_hash: impl Fn(&Stamp) -> bool) -> Result<PathState> {
    let (dir, name) = match parents.resolve(path) {
        // Without its parent directory, the path counts as missing.
        Err(error) if is_unreachable(&error) => return Ok(None),
        result => result?,
    };
    let Some(stat) = dir.stat(name)? else { return Ok(None) };
    let kind = kind(&stat);
    let stamp = if kind == Kind::Directory { Stamp::default() } else { Stamp::from_stat(&stat) };
    let digest = match kind {
        Kind::File if should_hash(&stamp) => Some(hash_file(&mut dir.file(name)?, &dir.path().join(name))?),
        _ => None,
    };
    Ok(Some(PathMetadata { kind, mode: stat.st_mode & 0o7777, owner: (stat.st_uid, stat.st_gid), stamp, digest }))
}
