//! A marker that a set's directory may contain decrypted secrets.
//!
//! The marker is written before any secret, and removed once a complete unencrypted tree has replaced them.
//!
//! Invariant: the marker outlives the set. Files remain after a set is removed, and a later set with the same name or
//! directory does not know that they were encrypted.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use leaseward_os::spawn_blocking;
use leaseward_state::config::spec::{Layout, SetSpec};

use super::inside;
use crate::error::Result;
use crate::fs::dir::Dir;
use crate::install::tree::SetDirs;

/// The marker file in the set's state directory. It lists each target that held secrets, terminated by NUL.
const NAME: &str = "had-secrets";

/// Returns this set's marker, or that of another set whose target overlaps this one. Blocks on the disk.
pub(super) fn find_marker(dirs: &SetDirs) -> Option<PathBuf> {
    let real = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let target = real(&dirs.target);
    let overlaps = |other: PathBuf| other.starts_with(&target) || target.starts_with(&other);
    let covers_target = |marker: &PathBuf| targets(&std::fs::read(marker).unwrap_or_default()).map(real).any(overlaps);
    let others = || inside(dirs.state_dir.parent()?).map(|set| set.join(NAME)).find(covers_target);
    Some(dirs.state_dir.join(NAME)).filter(|set_marker| set_marker.exists()).or_else(others)
}

fn targets(marker: &[u8]) -> impl Iterator<Item = &Path> {
    marker.split(|byte| *byte == 0).filter(|path| !path.is_empty()).map(|path| Path::new(OsStr::from_bytes(path)))
}

/// Durably adds the set's target to its marker. Blocks on the disk.
pub(super) fn mark(dirs: &SetDirs) -> Result<()> {
    let before = std::fs::read(dirs.state_dir.join(NAME)).unwrap_or_default();
    if targets(&before).any(|target| target == dirs.target) {
        return Ok(());
    }
    Dir::open(&dirs.state_dir)?.write_durably(NAME, &[&before, dirs.target.as_os_str().as_bytes(), &[0]])
}

/// Removes the marker if a directory without drift can hold no old secrets. That excludes the files layout and sets
/// with ignored paths, where other files survive a switch. A leftover marker only prevents drift from being adopted.
pub(super) async fn unmark_if_plain(state_dir: &Path, spec: &SetSpec) {
    if spec.key.is_none() && spec.layout == Layout::Tree && spec.ignore.is_empty() {
        let marker = state_dir.join(NAME);
        // Even a failing removal waits for a frozen file system.
        spawn_blocking(move || marker.exists().then(|| std::fs::remove_file(marker))).await.ok();
    }
}
