//! Checks the directories that a node will write to. A missing directory is judged by its nearest existing ancestor.
//!
//! Invariant: the only write is a scratch directory that is removed at once. It is never inside the config target
//! being checked, where it would count as drift.

use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::{Access, access};

use super::checkup::{Finding, ScratchDir, State, bad, exchange, ok, space};
use crate::resources::mount;

/// Returns `path` if it exists, otherwise the directory in which it would be created.
#[must_use]
pub fn nearest_existing(path: &Path) -> PathBuf {
    let is_missing = |path: &Path| path.symlink_metadata().is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
    path.ancestors().find(|path| !is_missing(path)).unwrap_or(Path::new(".")).to_owned()
}

fn unwritable(name: &'static str, path: &Path, error: &io::Error, setting: &str) -> Finding {
    let advice = format!("run as the agent's user and give it write access, or change {setting}");
    bad(name, State::Failed, format!("cannot write to {}: {error}", path.display()), &advice)
}

/// Checks that the directory named by `setting` can be created or written to.
#[must_use]
pub fn writable(name: &'static str, path: &Path, setting: &str) -> Finding {
    // The trailing dot fails unless the path is a directory.
    match access(nearest_existing(path).join("."), Access::WRITE_OK | Access::EXEC_OK) {
        Ok(()) => ok(name, format!("{} is writable", path.display())),
        Err(errno) => unwritable(name, path, &errno.into(), setting),
    }
}

/// Checks the data directory, without measuring the disk's speed.
#[must_use]
pub fn data(path: &Path) -> Vec<Finding> {
    let existing = nearest_existing(path);
    match ScratchDir::create(&existing) {
        Ok(scratch) => {
            vec![ok("data", format!("{} is writable", path.display())), space(&existing), exchange(&scratch.0)]
        }
        Err(error) => vec![unwritable("data", path, &error, "node.data")],
    }
}

/// Checks the directory of the shims' sockets.
#[must_use]
pub fn run_dir(path: &Path) -> Finding {
    writable("run directory", path, "machine.run_dir")
}

/// Checks the target of a config set with the tree layout, which is exchanged with a sibling directory.
#[must_use]
pub fn tree_target(target: &Path) -> Finding {
    const NAME: &str = "config target";
    let mount_point = mount::resolve_point(&target.to_string_lossy());
    if mount::table().is_ok_and(|table| table.iter().any(|mounted| mounted.point == mount_point)) {
        let fact = format!("{} is a mount point, which cannot be exchanged", target.display());
        return bad(
            NAME,
            State::Failed,
            fact,
            "use a directory below it, or set layout = \"files\" in the set's policy",
        );
    }
    if target.exists() && !target.is_dir() {
        let fact = format!("{} is not a directory", target.display());
        return bad(NAME, State::Failed, fact, "move the file away, or change machine.targets");
    }
    let parent = target.parent().unwrap_or(target);
    match ScratchDir::create(&nearest_existing(parent)) {
        Ok(scratch) => Finding { name: NAME, ..exchange(&scratch.0) }.about(target.display()),
        Err(error) => unwritable(NAME, parent, &error, "machine.targets or machine.config_dir"),
    }
}
