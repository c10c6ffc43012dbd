//! The pending reload marker, written before a version becomes live and removed after its reload.
//!
//! Invariants:
//! - A crash in between leaves the marker, so no program keeps its old config on a machine that reports the new
//!   version. A reload may run twice but is never skipped.
//! - The marker names the previously loaded version, which is the only rollback target.
//! - The marker is replaced atomically.
//!
//! The file holds the version number and manifest digest, or is empty if no version was recorded.

use std::path::PathBuf;

use leaseward_os::spawn_blocking;
use leaseward_state::config::Digest;

use crate::error::{Result, at};
use crate::fs::dir::Dir;
use crate::install::tree::{Live, SetDirs};

const NAME: &str = "reload-due";

/// An empty marker file that exists while a reload runs on a drained machine.
const DRAINED: &str = "reload-out";

pub(in crate::member) struct ReloadMarker {
    state_dir: PathBuf,
}

impl ReloadMarker {
    pub(super) fn new(dirs: &SetDirs) -> Self {
        Self::at(dirs.state_dir.clone())
    }

    /// Returns the markers in a set's state directory.
    pub(in crate::member) fn at(state_dir: PathBuf) -> Self {
        Self { state_dir }
    }

    fn path(&self) -> PathBuf {
        self.state_dir.join(NAME)
    }

    pub(super) fn is_pending(&self) -> bool {
        self.path().exists()
    }

    /// Returns the previous version that the marker names.
    pub(super) fn before(&self) -> Option<Live> {
        let text = std::fs::read_to_string(self.path()).ok()?;
        let (version, manifest) = text.trim().split_once(' ')?;
        Some(Live { version: version.parse().ok()?, manifest: Digest::parse(manifest)? })
    }

    /// Durably writes the marker. A crash or a full disk during the write leaves the previous marker.
    pub(super) fn write(&self, before: Option<Live>) -> Result<()> {
        let text = before.map_or_else(String::new, |live| format!("{} {}\n", live.version, live.manifest));
        Dir::open(&self.state_dir)?.write_durably(NAME, &[text.as_bytes()])
    }

    /// Records whether a reload is running on a drained machine. This need not be durable, because no partly reloaded
    /// program survives a power loss.
    pub(super) async fn set_drained(&self, is_drained: bool) {
        let path = self.state_dir.join(DRAINED);
        let update = move || {
            let result = if is_drained { std::fs::write(&path, "") } else { std::fs::remove_file(&path) };
            if let Some(error) = result.err().filter(|error| error.kind() != std::io::ErrorKind::NotFound) {
                tracing::debug!(path = %path.display(), %error,
                    "cannot update the marker that detects an interrupted reload");
            }
        };
        spawn_blocking(update).await.ok();
    }

    /// Returns whether an agent crashed during a reload on a drained machine. A failed reload is also pending, but was
    /// not interrupted.
    pub(in crate::member) fn was_reload_interrupted(&self) -> bool {
        self.is_pending() && self.state_dir.join(DRAINED).exists()
    }

    /// Removes the marker without syncing. If a power loss restores it, the reload only runs again.
    pub(super) fn remove(&self) -> Result<()> {
        match std::fs::remove_file(self.path()) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(at("remove", self.path())(error)),
            _ => Ok(()),
        }
    }
}
