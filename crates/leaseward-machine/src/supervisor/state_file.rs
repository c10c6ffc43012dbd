//! Writes a server's state in the format of WebLogic's Node Manager, for scripts that read it.
//!
//! Invariants:
//! - The file holds one complete line, `STATE:started:failed`, and the latest state is written last. Leaseward never
//!   reads it.
//! - A separate task writes the file, because its disk may hang.
//! - A file on one of the server's own mounts is written only while that is mounted. Directories are not created.

use std::path::{Path, PathBuf};
use std::{fmt, io};

use leaseward_os::{Durability, Replacement, spawn, spawn_blocking};
use leaseward_state::server::ServerSpec;
use tokio::sync::watch;
use tracing::warn;

use crate::resources::mount;

/// A server state, as WebLogic's Node Manager names it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NodeManagerState {
    Starting,
    Running,
    ShuttingDown,
    ForceShuttingDown,
    Shutdown,
    Failed,
    FailedRestarting,
    FailedNotRestartable,
    FailedMigratable,
}

/// One line of the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Line {
    pub(crate) manager_state: NodeManagerState,
    /// Whether the server has been ready since it was started.
    pub(crate) started: bool,
    /// Whether the server failed before it became ready.
    pub(crate) failed: bool,
}

impl fmt::Display for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = match self.manager_state {
            NodeManagerState::Starting => "STARTING",
            NodeManagerState::Running => "RUNNING",
            NodeManagerState::ShuttingDown => "SHUTTING_DOWN",
            NodeManagerState::ForceShuttingDown => "FORCE_SHUTTING_DOWN",
            NodeManagerState::Shutdown => "SHUTDOWN",
            NodeManagerState::Failed => "FAILED",
            NodeManagerState::FailedRestarting => "FAILED_RESTARTING",
            NodeManagerState::FailedNotRestartable => "FAILED_NOT_RESTARTABLE",
            NodeManagerState::FailedMigratable => "FAILED_MIGRATABLE",
        };
        let letter = |yes| if yes { 'Y' } else { 'N' };
        writeln!(f, "{name}:{}:{}", letter(self.started), letter(self.failed))
    }
}

/// Maintains one server's state file. When this is dropped, its task writes the latest state and ends.
#[derive(Debug)]
pub(crate) struct StateFile(watch::Sender<Option<StateUpdate>>);

/// The file's path, the mounts that contain it, and the line to write.
type StateUpdate = (PathBuf, Vec<PathBuf>, Line);

impl StateFile {
    /// Must be called inside the runtime.
    pub(crate) fn new() -> Self {
        let (update, mut update_rx) = watch::channel(None::<StateUpdate>);
        spawn(async move {
            while update_rx.changed().await.is_ok() {
                let Some((path, mounts, line)) = update_rx.borrow_and_update().clone() else { continue };
                let written = spawn_blocking(move || write(&path, &mounts, line).map_err(|error| (path, error)));
                if let Ok(Err((path, error))) = written.await {
                    warn!(path = %path.display(), %error, "cannot write a state file");
                }
            }
        });
        Self(update)
    }

    /// Queues a line for writing, unless it equals the previous one.
    pub(crate) fn set(&self, spec: &ServerSpec, line: Line) {
        let Some(path) = &spec.state_file else { return };
        let path = PathBuf::from(path);
        let mounts: Vec<_> = spec.mounts.iter().map(|mount| PathBuf::from(&mount.at)).collect();
        let mounts = mounts.into_iter().filter(|at| path.starts_with(at)).collect();
        let update = Some((path, mounts, line));
        self.0.send_if_modified(|last| {
            let has_changed = *last != update;
            *last = update;
            has_changed
        });
    }
}

fn write(path: &Path, mounts: &[PathBuf], line: Line) -> io::Result<()> {
    if !mounts.is_empty() {
        let table = mount::table()?;
        let is_mounted = |at: &PathBuf| {
            let mount_point = mount::resolve_point(&at.to_string_lossy());
            table.iter().any(|mounted| mounted.point == mount_point)
        };
        if !mounts.iter().all(is_mounted) {
            return Ok(());
        }
    }
    Replacement::new(path, Durability::Volatile).mode(0o644).write(line.to_string().as_bytes())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn lines_match_the_node_manager_format() {
        let line = |manager_state, started, failed| Line { manager_state, started, failed }.to_string();
        assert_eq!(line(NodeManagerState::Running, true, false), "RUNNING:Y:N\n");
        assert_eq!(line(NodeManagerState::FailedNotRestartable, false, true), "FAILED_NOT_RESTARTABLE:N:Y\n");
        assert_eq!(line(NodeManagerState::ShuttingDown, true, false), "SHUTTING_DOWN:Y:N\n");
    }

    #[tokio::test]
    async fn latest_state_is_written_atomically_and_not_below_a_missing_mount() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("srv.state");
        let mut spec = ServerSpec::new(["x"]);
        spec.state_file = path.to_str().map(str::to_owned);
        let file = StateFile::new();
        for manager_state in [NodeManagerState::Starting, NodeManagerState::Running, NodeManagerState::Shutdown] {
            file.set(&spec, Line { manager_state, started: true, failed: false });
        }
        drop(file);
        while fs::read_to_string(&path).unwrap_or_default() != "SHUTDOWN:Y:N\n" {
            tokio::task::yield_now().await;
        }
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
        let line = Line { manager_state: NodeManagerState::Running, started: true, failed: false };
        write(&path, &[dir.path().to_owned()], line).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "SHUTDOWN:Y:N\n");
    }
}
