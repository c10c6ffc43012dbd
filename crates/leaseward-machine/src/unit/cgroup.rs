//! Finds, freezes and kills the cgroup of a unit, without help from systemd. No call waits for a disk.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};

use crate::os::cgroup;

/// systemd prefixes a name with `_` if it could be taken for a file of the cgroup file system.
const RESERVED: &str = "cgroup cpu cpuacct cpuset io blkio memory devices pids bpf-firewall bpf-devices bpf-foreign \
                        bpf-socket-bind bpf-restrict-network-interfaces";

/// A cgroup and its descendants. It need not exist.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Cgroup {
    /// Where the unified hierarchy is mounted.
    mount: PathBuf,
    /// The path in that hierarchy, as systemd and `/proc` show it.
    pub(crate) name: String,
}

impl Cgroup {
    /// Returns the cgroup that systemd will give a unit in a slice. It must be known before the unit starts.
    pub(crate) fn for_unit(unit: &str, slice: &str) -> Result<Self, String> {
        let read = |path: &str| fs::read_to_string(path).map_err(|e| format!("read {path}: {e}"));
        let legacy = "systemd does not use cgroup v2: boot with systemd.unified_cgroup_hierarchy=1";
        let mount = cgroup::mount_point()?.ok_or(legacy)?;
        let init_cgroups = read("/proc/1/cgroup")?;
        let root =
            cgroup::unified_path(&init_cgroups).and_then(|path| path.strip_suffix("/init.scope")).ok_or(legacy)?;
        Ok(Self { mount, name: name_of(root, slice, unit) })
    }

    fn path(&self) -> PathBuf {
        self.mount.join(self.name.trim_start_matches('/'))
    }

    fn write(&self, file: &str, value: &str) -> io::Result<()> {
        fs::File::options().write(true).open(self.path().join(file))?.write_all(value.as_bytes())
    }

    pub(crate) fn child(self, name: &str) -> Self {
        Self { name: format!("{}/{name}", self.name), ..self }
    }

    /// Creates the cgroup, and moves this process into it.
    pub(crate) fn enter(&self) -> Result<(), String> {
        fs::create_dir(self.path())
            .and_then(|()| self.write("cgroup.procs", "0"))
            .map_err(|e| format!("enter the cgroup {}: {e}", self.name))
    }

    /// Returns whether a process is in the cgroup; `None` if the process is gone.
    pub(crate) fn contains(&self, pid: u32) -> Option<bool> {
        let cgroups = fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?;
        // A zombie is shown in a deleted cgroup.
        let path = cgroup::unified_path(&cgroups).filter(|path| !path.ends_with(" (deleted)"))?;
        Some(Path::new(path).starts_with(&self.name))
    }

    /// Returns whether the kernel reports that no process is left. An error proves nothing.
    pub(crate) fn is_empty(&self) -> bool {
        match fs::read_to_string(self.path().join("cgroup.events")) {
            Ok(events) => events.lines().any(|line| line == "populated 0"),
            // Only an empty cgroup can be removed.
            Err(error) => {
                matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ENODEV))
                    && self.mount.join("cgroup.procs").exists()
            }
        }
    }

    pub(crate) fn set_frozen(&self, is_frozen: bool) -> io::Result<()> {
        self.write("cgroup.freeze", if is_frozen { "1" } else { "0" })
    }

    /// Sends SIGKILL to every process, including frozen ones and those that are being forked.
    pub(crate) fn kill(&self) {
        if self.write("cgroup.kill", "1").is_err() {
            self.freeze_and_kill();
        }
        // systemd's cleanup commands would hang in a frozen cgroup.
        let _ = self.set_frozen(false);
    }

    /// For kernels before 5.14. The freezer ends the forks, so that a round without a new process is the last one.
    fn freeze_and_kill(&self) {
        let _ = self.set_frozen(true);
        let mut killed = BTreeSet::new();
        loop {
            let (before, mut open) = (killed.len(), vec![self.path()]);
            while let Some(path) = open.pop() {
                // A process of another PID namespace is listed as 0, which `kill` would take for our own group.
                let members = cgroup::members(&path).unwrap_or_default().into_iter().filter(|pid| *pid > 0);
                for pid in members.filter(|pid| killed.insert(*pid)) {
                    let _ = kill(Pid::from_raw(pid.cast_signed()), Signal::SIGKILL);
                }
                open.extend(
                    fs::read_dir(path)
                        .into_iter()
                        .flatten()
                        .flatten()
                        .map(|entry| entry.path())
                        .filter(|path| path.is_dir()),
                );
            }
            if killed.len() == before {
                return;
            }
        }
    }
}

/// The slice `a-b.slice` is inside `a.slice`.
fn name_of(root: &str, slice: &str, unit: &str) -> String {
    let stem = slice.strip_suffix(".slice").filter(|stem| *stem != "-");
    let slices = stem.into_iter().flat_map(|stem| {
        stem.match_indices('-').map(|(at, _)| at).chain([stem.len()]).map(|end| format!("{}.slice", &stem[..end]))
    });
    slices.chain([unit.to_owned()]).fold(root.to_owned(), |path, part| {
        let prefix = part.rsplit_once('.').map_or("", |(prefix, _)| prefix);
        let is_reserved = part.starts_with(['_', '.'])
            || part.starts_with("cgroup.")
            || RESERVED.split_whitespace().any(|reserved| reserved == prefix);
        format!("{path}/{}{part}", if is_reserved { "_" } else { "" })
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::time::Duration;

    use super::*;
    use crate::os::clock::BootInstant;

    #[test]
    fn cgroup_of_a_unit_follows_from_its_slice() {
        for (root, slice, unit, expected) in [
            ("", "system.slice", "nginx.service", "/system.slice/nginx.service"),
            ("", "system-pg.slice", "pg@15-main.service", "/system.slice/system-pg.slice/pg@15-main.service"),
            ("/payload", "-.slice", "a.service", "/payload/a.service"),
            ("", r"a-b\x2dc-d.slice", "io.service", r"/a.slice/a-b\x2dc.slice/a-b\x2dc-d.slice/_io.service"),
            ("", "cpu.slice", "_x.service", "/_cpu.slice/__x.service"),
        ] {
            assert_eq!(name_of(root, slice, unit), expected);
        }
    }

    #[test]
    fn without_cgroup_kill_the_freezer_ends_a_forking_tree() {
        let Ok(path) = cgroup::make_for_hook() else {
            return leaseward_test_support::left_out!("it needs root and cgroup v2");
        };
        let mount = cgroup::mount_point().unwrap().unwrap();
        let group = Cgroup { name: format!("/{}", path.strip_prefix(&mount).unwrap().display()), mount };
        fs::create_dir(path.join("inner")).unwrap();
        let script = "echo 0 >\"$0/inner/cgroup.procs\"; for _ in $(seq 2000); do setsid sleep 60 & done; wait";
        let mut shell = std::process::Command::new("sh").args(["-c", script]).arg(&path).spawn().unwrap();
        let wait = |condition: &dyn Fn() -> bool| {
            let until = BootInstant::now() + Duration::from_secs(30);
            while !condition() {
                assert!(BootInstant::now() < until, "timed out");
                std::thread::sleep(Duration::from_millis(1));
            }
        };
        wait(&|| cgroup::members(&path.join("inner")).unwrap().len() > 5);
        assert_eq!((group.is_empty(), group.contains(shell.id())), (false, Some(true)));

        group.freeze_and_kill();
        wait(&|| group.is_empty());
        assert_eq!(shell.wait().unwrap().signal(), Some(libc::SIGKILL));
        [path.join("inner"), path].iter().try_for_each(fs::remove_dir).unwrap();
        assert!(group.is_empty());
    }
}
