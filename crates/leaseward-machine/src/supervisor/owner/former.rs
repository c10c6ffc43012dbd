//! Removes the logs and records of servers that no longer run on this machine, and the logs of such timers.
//!
//! A machine does not learn whether such a server was removed or only moved, and its last log may explain a failure. So
//! the files stay for a week, within limits on their number and size.
//!
//! Invariants:
//! - The files of a server stay while any record says that a process or a resource of it may exist.
//! - No server starts while files are being removed, because its lock could be one of them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use leaseward_state::name::ServerName;
use tracing::debug;

use super::Owner;
use crate::files::{Files, job_dirs, job_log_stem, live_records};
use crate::limits::{FORMER_LOG_BYTES_MAX, FORMER_SERVER_RETENTION, FORMER_SERVER_RETENTION_MIN, FORMER_SERVERS_MAX};
use crate::supervisor::entry::State;

const LOGS: [&str; 6] = [".log", ".log.1", ".shim", ".shim.1", ".standby.out", ".preference.out"];

/// The records that a finished run leaves.
const FINISHED: [&str; 4] = [".token", ".exit", ".lock", ".cause"];

/// The records of something that may still exist.
const ACTIVE: [&str; 9] =
    [".live", ".sock", ".unfenced", ".around", ".ocf", ".hook", ".prepare", ".standby", ".preference"];

/// The files of one server.
#[derive(Debug, Default)]
pub(super) struct FormerServer {
    /// With their inodes and times of change, to notice a run since the scan.
    files: Vec<(PathBuf, (u64, i64, i64))>,
    bytes: u64,
    /// The time since the last change of any file.
    age: Option<Duration>,
    is_active: bool,
}

/// Servers by the stems of their records.
pub(super) type FormerServers = BTreeMap<String, FormerServer>;

impl Owner {
    /// Returns a blocking function that finds the servers whose files are beyond the limits.
    pub(super) fn scan_former(&self) -> impl FnOnce() -> FormerServers + use<> {
        let (run_dir, log_dir) = (self.config.run_dir.clone(), self.config.log_dir.clone());
        move || beyond_limits(scan(&run_dir, &log_dir))
    }

    pub(super) fn remove_former(&mut self, mut servers: FormerServers) {
        let run_dir = self.config.run_dir.clone();
        let stem = |server: &ServerName| Files::new(&run_dir, server.as_str()).stem().to_owned();
        for (server, _) in self.entries.iter().filter(|(_, entry)| !matches!(entry.state, State::Over(_))) {
            servers.remove(&stem(server));
        }
        let Some(paused) = self.tokens.pause().filter(|_| !servers.is_empty()) else { return };

        let stems: BTreeSet<_> = servers.keys().cloned().collect();
        let is_removed = |server: &ServerName| stems.contains(&stem(server));
        self.entries.retain(|server, _| !is_removed(server));
        self.state_files.retain(|server, _| !is_removed(server));
        self.tokens.remove_where(is_removed);
        self.tasks.spawn_blocking(move || {
            servers.into_iter().for_each(|(server, former)| former.remove(&server));
            drop(paused);
        });
    }
}

impl FormerServer {
    fn remove(self, server: &str) {
        if self.files.iter().all(|(path, scanned)| path.symlink_metadata().is_ok_and(|now| version(&now) == *scanned)) {
            debug!(server, "removing the logs and records of a server that no longer runs here");
            self.files.iter().for_each(|(path, _)| drop(fs::remove_file(path)));
        }
    }
}

fn version(file: &fs::Metadata) -> (u64, i64, i64) {
    (file.ino(), file.mtime(), file.mtime_nsec())
}

fn scan(run_dir: &Path, log_dir: &Path) -> FormerServers {
    let mut servers = FormerServers::new();
    for (server, suffix, path, file) in files_in(run_dir, &[&FINISHED[..], &ACTIVE].concat()) {
        let former = servers.entry(server).or_default();
        former.is_active |= ACTIVE.contains(&suffix);
        former.add(path, &file);
    }

    // The log directory may be shared with other programs, so only the logs of servers and timers that ran here count.
    let logs = files_in(log_dir, &LOGS);
    let stem = |server: &str| Files::new(run_dir, server).stem().to_owned();
    let of_timers = job_log_stem("timer/");
    for (server, ..) in logs.iter().filter(|(name, suffix, ..)| *suffix == ".shim" || name.starts_with(&of_timers)) {
        servers.entry(stem(server)).or_default();
    }
    for live in job_dirs(run_dir).flat_map(|dir| live_records(&dir)) {
        servers.entry(stem(&job_log_stem(&live.order.lease))).or_default().is_active = true;
    }
    for (server, _, path, file) in logs {
        servers.get_mut(&stem(&server)).into_iter().for_each(|former| former.add(path.clone(), &file));
    }
    servers
}

impl FormerServer {
    fn add(&mut self, path: PathBuf, file: &fs::Metadata) {
        let age = file.modified().ok().and_then(|at| at.elapsed().ok()).unwrap_or_default();
        self.age = Some(self.age.map_or(age, |known| known.min(age)));
        self.bytes += file.blocks() * 512;
        self.files.push((path, version(file)));
    }
}

/// Returns the files with one of these suffixes, each with its name before the suffix.
fn files_in(dir: &Path, suffixes: &[&'static str]) -> Vec<(String, &'static str, PathBuf, fs::Metadata)> {
    let describe = |entry: fs::DirEntry| {
        let name = entry.file_name().into_string().ok()?;
        let (server, suffix) = suffixes.iter().find_map(|suffix| Some((name.strip_suffix(suffix)?, *suffix)))?;
        Some((server.to_owned(), suffix, entry.path(), entry.metadata().ok()?))
    };
    fs::read_dir(dir).into_iter().flatten().flatten().filter_map(describe).collect()
}

/// Returns the inactive servers that are too old, or for which the newer ones leave no capacity.
fn beyond_limits(servers: FormerServers) -> FormerServers {
    let mut inactive: Vec<_> = servers.into_iter().filter(|(_, former)| !former.is_active).collect();
    inactive.sort_by_key(|(_, former)| former.age);
    let (mut count, mut bytes) = (0, 0);
    inactive.retain(|(_, former)| {
        (count, bytes) = (count + 1, bytes + former.bytes);
        let is_within_limits = count <= FORMER_SERVERS_MAX && bytes <= FORMER_LOG_BYTES_MAX;
        former.age > Some(if is_within_limits { FORMER_SERVER_RETENTION } else { FORMER_SERVER_RETENTION_MIN })
    });
    inactive.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;

    const DAY: Duration = Duration::from_secs(86_400);

    #[test]
    #[expect(clippy::disallowed_methods, reason = "files have wall-clock times")]
    fn only_old_files_of_finished_servers_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let create = |name: &str, days: u32| {
            fs::File::create(dir.path().join(name)).unwrap().set_modified(SystemTime::now() - DAY * days).unwrap();
        };
        for name in ["gone.token", "gone.lock", "gone.log", "gone.log.1", "rebooted.shim", "rebooted.log"] {
            create(name, 8);
        }
        let kept = ["foreign.log", "mounted.around", "mounted.token", "quiet.live", "quiet.log", "recent.token"];
        kept.iter().for_each(|name| create(name, 8));
        create("recent.log", 6);
        create("returns.token", 8);

        let servers = beyond_limits(scan(dir.path(), dir.path()));
        create("returns.token", 0);
        servers.into_iter().for_each(|(server, former)| former.remove(&server));

        let remaining: BTreeSet<_> =
            fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        assert_eq!(remaining, kept.into_iter().chain(["recent.log", "returns.token"]).map(String::from).collect());
    }

    #[test]
    fn newest_servers_stay_within_the_limits() {
        let removed = |servers: u64, bytes, step: Duration| {
            let former = |n| FormerServer { age: Some(step * n as u32), bytes, ..FormerServer::default() };
            Vec::from_iter(beyond_limits((1..=servers).map(|n| (n.to_string(), former(n))).collect()).into_keys())
        };
        assert_eq!(removed(102, 0, DAY / 100), ["101", "102"]);
        assert_eq!(removed(3, FORMER_LOG_BYTES_MAX / 2, DAY), ["3"]);
        assert!(removed(200, 0, Duration::from_millis(100)).is_empty());
    }
}
