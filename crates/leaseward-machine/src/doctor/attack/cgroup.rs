//! A temporary v2 cgroup for freezing processes. Dropping it thaws the members and removes the cgroup.

use std::path::PathBuf;
use std::time::Duration;
use std::{fs, io};

use crate::os::cgroup::{mount_point, unified_path};

/// A directory in the unified hierarchy, below this process's own.
#[derive(Debug)]
pub struct Cgroup {
    path: PathBuf,
}

impl Cgroup {
    /// Creates the cgroup.
    ///
    /// # Errors
    /// Why this process cannot create one.
    pub fn make() -> Result<Self, String> {
        let read = |path: &str| fs::read_to_string(path).map_err(|e| format!("read {path}: {e}"));
        let root = mount_point()?.ok_or("no cgroup v2 hierarchy is mounted")?;
        let cgroups = read("/proc/self/cgroup")?;
        let own_cgroup = unified_path(&cgroups).ok_or("this process is not in a v2 cgroup")?;
        let n = crate::os::random_suffix();
        let parent = root.join(own_cgroup.trim_start_matches('/'));
        let path = parent.join(format!("leaseward-doctor-{}-{n}", std::process::id()));
        fs::create_dir(&path).map_err(|e| format!("create a cgroup in {}: {e}", parent.display()))?;
        let cgroup = Self { path };
        if cgroup.path.join("cgroup.freeze").exists() {
            Ok(cgroup)
        } else {
            Err("the kernel does not support cgroup.freeze".into())
        }
    }

    /// Moves processes into the cgroup, and skips those that have exited.
    pub(super) fn add_processes(&self, pids: &[u32]) -> io::Result<()> {
        for pid in pids {
            match fs::write(self.path.join("cgroup.procs"), pid.to_string()) {
                Err(error) if error.raw_os_error() == Some(libc::ESRCH) => {}
                done => done?,
            }
        }
        Ok(())
    }

    /// Requests a freeze, which the kernel completes a moment later.
    pub(super) fn freeze(&self) -> io::Result<()> {
        fs::write(self.path.join("cgroup.freeze"), "1")
    }

    /// Returns whether every process in the cgroup is frozen.
    pub(super) fn is_frozen(&self) -> bool {
        let events = fs::read_to_string(self.path.join("cgroup.events")).unwrap_or_default();
        events.lines().any(|line| line == "frozen 1")
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        let _ = fs::write(self.path.join("cgroup.freeze"), "0");
        // The last of its processes may be about to be reaped.
        for _ in 0..500 {
            match fs::remove_dir(&self.path) {
                Err(error) if error.raw_os_error() == Some(libc::EBUSY) => {
                    std::thread::sleep(Duration::from_millis(2));
                }
                _ => return,
            }
        }
    }
}
