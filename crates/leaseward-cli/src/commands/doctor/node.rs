//! Selects the local checks that a node's settings call for.

use std::path::{Path, PathBuf};

use leaseward_machine::doctor::checkup::{
    Finding, State, {self},
};
use leaseward_machine::doctor::{directory, host};
use leaseward_state::server::FenceLevel;

use crate::settings::Settings;

/// Checks the kernel. `doctor` has these checks in its own list.
pub(super) fn kernel(runs_servers: bool) -> Vec<Finding> {
    let mut findings = vec![checkup::clocks(), host::clock_sync(), host::system_calls(runs_servers)];
    if runs_servers {
        // A node works at F0. Each server that needs more fails its own check.
        findings.push(checkup::namespace_support().at_most(State::Warning));
    }
    findings
}

/// Checks the data directory and the watchdog. `doctor` has these checks in its own list.
pub(super) fn devices(settings: &Settings) -> Vec<Finding> {
    let mut findings = directory::data(&settings.node.data);
    let watchdog = settings.machine.watchdog.as_deref().filter(|_| settings.is_machine());
    findings.extend(watchdog.map(|device| checkup::watchdog_at(Some(device))));
    findings
}

/// Compares a voter's disk with the size that the quota needs. `key_bytes` is the quota plus the limit of the history,
/// if the cluster is known.
pub(super) fn disk_size(data: &std::path::Path, key_bytes: Option<u64>) -> Option<Finding> {
    let disk = rustix::fs::statvfs(directory::nearest_existing(data)).ok()?;
    let dirs = ["wal", "snapshots", "state", "state/blobs"].into_iter();
    let files = dirs.flat_map(|dir| std::fs::read_dir(data.join(dir))).flatten().flatten();
    let used: u64 = files.flat_map(|file| file.metadata()).map(|file| file.len()).sum();
    Some(compare_disk(disk.f_bavail * disk.f_frsize + used, key_bytes))
}

fn compare_disk(available: u64, key_bytes: Option<u64>) -> Finding {
    /// The default quota and history.
    const DEFAULT_KEY_BYTES: u64 = leaseward_state::kv::QUOTA_BYTES + (32 << 20);
    /// The log's reserve, its preallocated segments and the rest of the state.
    const FIXED_BYTES: u64 = 256 << 20;

    let needed = 3 * key_bytes.unwrap_or(DEFAULT_KEY_BYTES) + FIXED_BYTES;
    let quota = if key_bytes.is_some() { "the cluster's quota" } else { "the default quota" };
    let fact = format!("{} MiB for the log and snapshots; {quota} of keys needs {} MiB", available >> 20, needed >> 20);
    let fix = "grow the disk, or lower the quota with `leaseward kv quota`";
    if available >= needed {
        checkup::ok("disk size", fact)
    } else {
        checkup::bad("disk size", State::Warning, fact, fix)
    }
}

/// Checks the `[machine]` settings without which the agent does not start.
pub(super) fn agent(settings: &Settings) -> Vec<Finding> {
    let run_dir = settings.machine.run_dir.clone().unwrap_or_else(|| settings.node.data.join("agent/run"));
    let mut findings = vec![directory::run_dir(&run_dir)];
    findings.extend(settings.machine.network_fence.then(host::nftables));
    // An existing directory only affects the sets in it.
    let missing = settings.machine.config_dir.as_deref().filter(|dir| !dir.is_dir());
    findings.extend(missing.map(|dir| directory::writable("config target", dir, "machine.config_dir")));
    findings
}

/// Checks the configured targets of sets whose policy is not known. They may use the files layout, which needs no
/// exchange, so only an unwritable target fails.
pub(super) fn targets(settings: &Settings, is_known: impl Fn(&str) -> bool) -> Vec<Finding> {
    let check = |target: &Path| {
        let tree = directory::tree_target(target);
        match directory::writable(tree.name, target, "machine.targets").state {
            State::Ok => tree.at_most(State::Warning),
            _ => tree,
        }
    };
    let unknown = settings.machine.targets.iter().filter(|(set, _)| !is_known(set));
    let default = settings.machine.config_dir.as_ref().map(|dir| check(&dir.join("*")));
    unknown.map(|(set, target)| check(target).about(format!("config/{set}"))).chain(default).collect()
}

/// Returns where this machine installs a config set.
pub(super) fn target_dir(settings: &Settings, set: &str, policy_directory: Option<&str>) -> PathBuf {
    let parent = settings.machine.config_dir.clone().unwrap_or_else(|| settings.node.data.join("agent/config"));
    settings
        .machine
        .targets
        .get(set)
        .cloned()
        .or(policy_directory.map(PathBuf::from))
        .unwrap_or_else(|| parent.join(set))
}

/// Returns the fence level that an agent with these settings and this process's privileges would report.
pub(super) fn fence_level(settings: &Settings) -> FenceLevel {
    let machine = &settings.machine;
    match leaseward_machine::fence::level(machine.real_time) {
        FenceLevel::F2 if machine.watchdog.is_some() => FenceLevel::F4,
        FenceLevel::F2 if machine.network_fence => FenceLevel::F3,
        level => level,
    }
}

/// Runs the checks of `init` and `join`. A problem that affects only some servers or config sets is a warning.
pub(super) fn before_start(settings: &Settings) -> Vec<Finding> {
    let mut findings = kernel(settings.is_machine());
    findings.extend(devices(settings));
    if settings.is_machine() {
        findings.extend(agent(settings));
        let partial = host::interfaces(&settings.machine.interfaces).into_iter().chain(targets(settings, |_| false));
        findings.extend(partial.map(|finding| finding.at_most(State::Warning)));
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_is_compared_with_the_size_in_the_manual() {
        for (mib, key_mib, state) in
            [(1_120, None, State::Ok), (1_119, None, State::Warning), (1_120, Some(2_080_u64), State::Warning)]
        {
            assert_eq!(compare_disk(mib << 20, key_mib.map(|mib| mib << 20)).state, state, "{mib} MiB");
        }
    }
}
