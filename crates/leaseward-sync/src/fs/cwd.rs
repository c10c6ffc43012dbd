//! Finds processes whose working directory is in a set's directories. Like a bind mount, a working directory follows
//! the inode, so it stays in a tree that was replaced.
//!
//! Invariant: only a working directory with a matching name is examined, so a hung file system elsewhere blocks
//! nothing.

use std::path::{Path, PathBuf};

use super::location::identity;
use crate::error::{Result, at};

/// The working directory of a process.
#[derive(Debug)]
pub(crate) struct WorkingDirectory {
    pub(crate) process: u32,
    /// Relative to the examined directory.
    pub(crate) path: PathBuf,
}

impl WorkingDirectory {
    /// Returns the name of the process, unless it reads from a terminal or has exited.
    pub(crate) fn daemon_name(&self) -> Option<String> {
        let input = std::fs::read_link(format!("/proc/{}/fd/0", self.process)).unwrap_or_default();
        let is_interactive = ["/dev/pts/", "/dev/tty"].iter().any(|prefix| input.to_string_lossy().starts_with(prefix));
        let name = std::fs::read_to_string(format!("/proc/{}/comm", self.process)).ok()?;
        (!is_interactive).then(|| name.trim_end().to_owned())
    }
}

/// Returns the working directories in these entries of `parent`, of all processes that this user may inspect.
pub(crate) fn within(parent: &Path, names: &[&str]) -> Result<Vec<WorkingDirectory>> {
    let mut directories = Vec::new();
    if !names.iter().any(|name| parent.join(name).exists()) {
        return Ok(directories);
    }

    for entry in std::fs::read_dir("/proc").map_err(at("list", "/proc"))?.flatten() {
        let Some(process) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
        let link = entry.path().join("cwd");
        let Ok(link_target) = std::fs::read_link(&link) else { continue };
        // A container may have the parent at another path.
        let mut suffixes = link_target.ancestors().filter_map(|ancestor| link_target.strip_prefix(ancestor).ok());
        let path = suffixes.find(|path| {
            names.iter().any(|name| path.starts_with(name))
                && identity(&parent.join(path)).is_some_and(|ours| identity(&link) == Some(ours))
        });
        directories.extend(path.map(|path| WorkingDirectory { process, path: path.to_owned() }));
    }
    Ok(directories)
}
