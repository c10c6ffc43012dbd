//! Keeps the modes of a source from giving other users access on the members.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;

use leaseward_state::config::{Manifest, ManifestNode};

use super::Scanned;
use crate::EncodedManifest;
use crate::format::record::Stamp;

/// Returns a mode without write permission for others. A source that grants that has no real modes, as under WSL or
/// with umask 0, so the group loses it too.
#[must_use]
pub fn narrowed_mode(mode: u32) -> u32 {
    if mode & 0o002 == 0 { mode } else { mode & !0o022 }
}

fn is_world_writable(node: &ManifestNode) -> bool {
    matches!(node, ManifestNode::File { mode, .. } | ManifestNode::Directory { mode } if mode & 0o002 != 0)
}

/// Applies [`narrowed_mode`] to each path that is not world-writable in `base` already. Returns the changed paths.
pub fn narrow_modes(tree: &mut Manifest, base: &Manifest) -> Vec<String> {
    let mut narrowed = Vec::new();
    for entry in tree.entries.iter_mut().filter(|entry| is_world_writable(&entry.node)) {
        if let ManifestNode::File { mode, .. } | ManifestNode::Directory { mode } = &mut entry.node
            && base.entry(&entry.path).is_none_or(|old| !is_world_writable(&old.node))
        {
            *mode = narrowed_mode(*mode);
            narrowed.push(entry.path.clone());
        }
    }
    narrowed
}

/// Applies [`narrowed_mode`] to every path of a scanned directory. Returns the changed paths.
pub fn narrow_scanned(scanned: &mut Scanned) -> Vec<String> {
    let entries = scanned.manifest.entries.iter();
    if !entries.clone().any(|entry| is_world_writable(&entry.node)) {
        return Vec::new();
    }
    // The stat cache must not hide the real modes from the next scan.
    for (_, stamp) in entries.zip(&mut scanned.stamps).filter(|(entry, _)| is_world_writable(&entry.node)) {
        *stamp = Stamp::default();
    }
    let mut tree = scanned.manifest().clone();
    let narrowed = narrow_modes(&mut tree, &Manifest::default());
    scanned.manifest = Arc::new(EncodedManifest::new(tree));
    narrowed
}

/// Returns the mode of a directory that other users cannot enter.
#[must_use]
pub fn private_mode(directory: &Path) -> Option<u32> {
    directory.metadata().ok().map(|found| found.mode() & 0o777).filter(|mode| mode & 0o001 == 0)
}
