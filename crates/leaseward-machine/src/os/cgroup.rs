//! Cgroups (v2) that enforce a server's resource limits, or let a hook's process tree be killed as a whole.
//!
//! Invariants:
//! - Limits apply before the server's first instruction; otherwise the server is not started.
//! - The shim and init stay outside the server's cgroup, so no limit can delay the kill at the deadline.
//! - Controllers are never enabled in a cgroup that has processes. For `cpu` and `pids` the kernel would allow it, but
//!   would then refuse every process in the cgroup's children.
//!
//! Under systemd, an agent in `NAME.service` creates servers' cgroups in the delegated unit `NAME-servers.service`.
//! Its own unit will not do: before version 254, systemd starts a service in the root of the unit's cgroup, which
//! fails while a surviving server keeps controllers enabled there.
//!
//! Out of scope: cgroup v1.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use leaseward_os::proc::mount_lines;
use leaseward_state::server::ResourceLimits;
use tracing::warn;

/// The period over which the kernel counts processor time, in microseconds: its own default.
const CPU_PERIOD_US: u64 = 100_000;

/// The name prefix of a hook's cgroup. The agent's process ID follows it.
const HOOK: &str = "leaseward-hook-";

/// Returns the controller, file and value of each setting that enforces the limits.
fn settings(limits: &ResourceLimits) -> Vec<(&'static str, &'static str, String)> {
    let mut entries = Vec::new();
    if let Some(bytes) = limits.memory_bytes {
        entries.push(("memory", "memory.max", bytes.to_string()));
        // The OOM killer must kill the whole server, because a partial one is worse than none.
        entries.push(("memory", "memory.oom.group", "1".to_owned()));
    }
    if let Some(percent) = limits.cpu_percent {
        let quota = u64::from(percent) * CPU_PERIOD_US / 100;
        entries.push(("cpu", "cpu.max", format!("{quota} {CPU_PERIOD_US}")));
    }
    if let Some(processes) = limits.processes {
        entries.push(("pids", "pids.max", processes.to_string()));
    }
    entries
}

/// Creates a server's cgroup, or updates its limits. Returns `None` if the server has no limits.
///
/// # Errors
/// Why this machine cannot enforce them.
pub(crate) fn limit(server: &str, limits: &ResourceLimits) -> Result<Option<PathBuf>, String> {
    let settings = settings(limits);
    if settings.is_empty() {
        return Ok(None);
    }
    let needed: Vec<&str> = settings.iter().map(|(controller, ..)| *controller).collect();
    let parent = parent(&needed)?;
    let path = parent.join(format!("leaseward-server-{server}"));
    create(&path).map_err(|e| format!("create the cgroup {}: {e}", path.display()))?;
    for (_, file, value) in settings {
        let file = path.join(file);
        fs::write(&file, &value).map_err(|e| format!("write `{value}` to {}: {e}", file.display()))?;
    }
    Ok(Some(path))
}

/// Removes a server's cgroup, if it has one. Its last process may be about to be reaped.
pub(crate) async fn remove(server: &str) {
    let Ok((root, own_cgroup)) = current() else { return };
    for parent in [servers_unit(&root, &own_cgroup), Some(enclosing(&root, &own_cgroup))].into_iter().flatten() {
        let path = parent.join(format!("leaseward-server-{server}"));
        for _ in 0..50 {
            match fs::remove_dir(&path) {
                Err(error) if error.raw_os_error() == Some(libc::EBUSY) => {
                    tokio::time::sleep(Duration::from_millis(2)).await;
                }
                _ => break,
            }
        }
    }
}

/// Makes a cgroup for one hook. Needs no controller.
pub(crate) fn make_for_hook() -> Result<PathBuf, String> {
    let n = crate::os::random_suffix();
    let (_, own_cgroup) = current()?;
    let path = own_cgroup.join(format!("{HOOK}{}-{n}", std::process::id()));
    create(&path).map_err(|e| format!("create the cgroup {}: {e}", path.display()))?;
    if path.join("cgroup.kill").exists() {
        return Ok(path);
    }
    let _ = fs::remove_dir(&path);
    Err("the kernel does not support cgroup.kill".to_owned())
}

/// Removes the empty cgroups of hooks whose agents have exited.
pub(crate) fn remove_orphaned() {
    let Ok((_, own_cgroup)) = current() else { return };
    for entry in fs::read_dir(own_cgroup).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let agent = name.to_str().and_then(|name| name.strip_prefix(HOOK)?.split('-').next());
        if agent.is_some_and(|agent| !Path::new("/proc").join(agent).exists()) {
            // The kernel refuses to remove a cgroup that has processes.
            let _ = fs::remove_dir(entry.path());
        }
    }
}

/// Returns the processes in a cgroup.
pub(crate) fn members(path: &Path) -> io::Result<Vec<u32>> {
    match fs::read_to_string(path.join("cgroup.procs")) {
        Ok(procs) => Ok(procs.lines().filter_map(|pid| pid.parse().ok()).collect()),
        // Only an empty cgroup can be removed.
        Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ENODEV)) => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}

fn create(path: &Path) -> io::Result<()> {
    match fs::create_dir(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        result => result,
    }
}

/// Returns the root of the unified hierarchy, and this process's cgroup.
fn current() -> Result<(PathBuf, PathBuf), String> {
    let read = |path: &str| fs::read_to_string(path).map_err(|e| format!("read {path}: {e}"));
    let root = mount_point()?.ok_or("no cgroup v2 hierarchy is mounted")?;
    let cgroups = read("/proc/self/cgroup")?;
    let own_cgroup = unified_path(&cgroups).ok_or("this process is not in a v2 cgroup")?;
    let own_cgroup = root.join(own_cgroup.trim_start_matches('/'));
    Ok((root, own_cgroup))
}

/// Returns the cgroup of the unit that is delegated for servers, if that unit is running.
fn servers_unit(root: &Path, own_cgroup: &Path) -> Option<PathBuf> {
    let unit = own_cgroup.ancestors().take_while(|path| *path != root).find_map(|path| {
        let name = path.file_name()?.to_str()?.strip_suffix(".service")?;
        Some(path.with_file_name(format!("{name}-servers.service")))
    });
    unit.filter(|unit| unit.is_dir())
}

/// Returns the cgroup above `own_cgroup`, or the root if there is none.
fn enclosing(root: &Path, own_cgroup: &Path) -> PathBuf {
    own_cgroup.parent().filter(|above| above.starts_with(root)).unwrap_or(root).to_owned()
}

/// Moves a cgroup's processes into a leaf, so that it can enable controllers.
fn move_to_leaf(path: &Path) -> io::Result<()> {
    let leaf = path.join("placeholder");
    create(&leaf)?;
    members(path)?.iter().try_for_each(|pid| fs::write(leaf.join("cgroup.procs"), pid.to_string()))
}

/// Returns the parent of servers' cgroups, with the controllers enabled.
fn parent(needed: &[&str]) -> Result<PathBuf, String> {
    let advice = "run the agent as root, with the packaged unit leaseward-servers.service (Delegate=yes)";
    let cannot = |reason| format!("this machine cannot enforce resource limits: {reason}; {advice}");
    let (root, own_cgroup) = current()?;
    let unit = servers_unit(&root, &own_cgroup);
    if let Some(unit) = &unit {
        move_to_leaf(unit).map_err(|e| cannot(format!("move the processes of {}: {e}", unit.display())))?;
    }
    let parent = unit.unwrap_or_else(|| enclosing(&root, &own_cgroup));
    enable(&parent, needed).map_err(cannot)?;
    if parent.extension().is_some_and(|extension| extension == "slice") {
        // Refusing would stop the servers of an installation that still has only the agent's unit.
        warn!(cgroup = %parent.display(), "enforcing limits in a cgroup that systemd has not delegated; {advice}");
    }
    Ok(parent)
}

fn enable(parent: &Path, needed: &[&str]) -> Result<(), String> {
    let read_words = |file: &str| {
        let text = fs::read_to_string(parent.join(file)).unwrap_or_default();
        text.split_ascii_whitespace().map(str::to_owned).collect::<Vec<_>>()
    };
    let available = read_words("cgroup.controllers");
    let enabled = read_words("cgroup.subtree_control");
    for controller in needed {
        if enabled.iter().any(|enabled| enabled == controller) {
            continue;
        }
        if !available.iter().any(|name| name == controller) {
            return Err(format!("{} has no controller `{controller}`", parent.display()));
        }
        // Only the machine's root cgroup has no type, and it is exempt from the rule.
        if !read_words("cgroup.type").is_empty() && !read_words("cgroup.procs").is_empty() {
            return Err(format!("{} has processes of its own", parent.display()));
        }
        fs::write(parent.join("cgroup.subtree_control"), format!("+{controller}"))
            .map_err(|e| format!("enable `{controller}` in {}: {e}", parent.display()))?;
    }
    Ok(())
}

/// Returns where the unified hierarchy is mounted, if it is.
pub(crate) fn mount_point() -> Result<Option<PathBuf>, String> {
    let path = "/proc/self/mountinfo";
    Ok(mount_point_in(&fs::read(path).map_err(|e| format!("read {path}: {e}"))?))
}

fn mount_point_in(table: &[u8]) -> Option<PathBuf> {
    mount_lines(table).flatten().find(|line| line.fs_type() == "cgroup2").map(|line| line.point())
}

/// Returns a process's path in the unified hierarchy, given the text of its `/proc/<pid>/cgroup`.
pub(crate) fn unified_path(cgroups: &str) -> Option<&str> {
    cgroups.lines().find_map(|line| line.strip_prefix("0::"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_use_the_kernel_format() {
        let limits = ResourceLimits { memory_bytes: Some(1 << 20), cpu_percent: Some(150), processes: Some(7) };
        let written: Vec<_> = settings(&limits).into_iter().map(|(_, file, value)| format!("{file}={value}")).collect();
        assert_eq!(written, ["memory.max=1048576", "memory.oom.group=1", "cpu.max=150000 100000", "pids.max=7"]);
        assert_eq!(limit("pay-0", &ResourceLimits::default()), Ok(None));
    }

    #[test]
    fn missing_controller_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("cgroup.controllers"), "cpu memory\n").unwrap();
        fs::write(dir.path().join("cgroup.subtree_control"), "memory\n").unwrap();
        assert_eq!(enable(dir.path(), &["memory"]), Ok(()));
        let reason = enable(dir.path(), &["memory", "pids"]).unwrap_err();
        assert!(reason.contains("no controller `pids`"), "{reason}");
    }

    #[test]
    fn controllers_are_not_enabled_in_a_populated_cgroup() {
        let dir = tempfile::tempdir().unwrap();
        for (file, text) in [("cgroup.controllers", "cpu"), ("cgroup.type", "domain"), ("cgroup.procs", "7")] {
            fs::write(dir.path().join(file), text).unwrap();
        }
        assert!(enable(dir.path(), &["cpu"]).unwrap_err().contains("has processes"));
    }

    #[test]
    fn servers_unit_is_the_sibling_of_the_agents_unit() {
        let root = tempfile::tempdir().unwrap();
        let unit = root.path().join("system.slice/leaseward-servers.service");
        fs::create_dir_all(&unit).unwrap();
        let unit_for = |own: &str| servers_unit(root.path(), &root.path().join(own));
        assert_eq!(unit_for("system.slice/leaseward.service"), Some(unit.clone()));
        assert_eq!(unit_for("system.slice/leaseward.service/agent"), Some(unit));
        assert_eq!(unit_for("system.slice/other.service"), None);
    }

    #[test]
    fn unified_hierarchy_is_found_in_the_mount_table() {
        let mounts = b"1 0 0:1 / /caf\xe9 rw - tmpfs tmpfs rw\n2 1 0:2 / /sys/fs/cgroup/cpu rw - cgroup cgroup rw\n\
                       3 1 0:3 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw\n";
        assert_eq!(mount_point_in(mounts), Some(PathBuf::from("/sys/fs/cgroup/unified")));
        assert_eq!(unified_path("4:memory:/x\n0::/user.slice\n"), Some("/user.slice"));
        assert_eq!(unified_path("4:memory:/x\n"), None);
    }
}
