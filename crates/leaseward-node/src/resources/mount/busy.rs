//! Predicts which mounts would stay busy after this machine's servers have stopped.
//!
//! Invariant: in doubt, a mount is not busy. The result refuses an operator's command.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use super::holders::holders_among;
use super::resolve_point;
use crate::files::live_records;
use crate::os::process::stat;
use crate::shim::protocol::Work;

/// Bounds the walk to a process's ancestors, whose IDs may be reused meanwhile.
const ANCESTORS_MAX: usize = 256;

/// Describes each of these mount points that something other than a server uses. Blocks while it scans all processes.
#[must_use]
pub fn busy_mounts(run_dir: &Path, points: &[String]) -> Vec<String> {
    let live = live_records(run_dir);
    let units: Vec<_> = live.iter().filter_map(|record| record.order.unit_run()).collect();
    // The processes of such a unit belong to a daemon, and cannot be distinguished from others.
    if units.iter().any(|unit| unit.delegates) {
        return Vec::new();
    }

    // Hooks and checks are children of the agent.
    let roots: Vec<_> =
        live.iter().flat_map(|record| [record.shim.pid, record.init.pid]).chain([std::process::id()]).collect();
    let dependents = units.iter().flat_map(|unit| unit.dependents_to_stop()).filter_map(|dependent| dependent.cgroup);
    let cgroups: Vec<_> = units.iter().map(|unit| unit.cgroup.clone()).chain(dependents).collect();
    let belongs_to_server = |pid| {
        std::iter::successors(Some(pid), |pid| parent(*pid))
            .take(ANCESTORS_MAX)
            .any(|ancestor| roots.contains(&ancestor))
            || cgroups.iter().any(|cgroup| cgroup.contains(pid) != Some(false))
    };
    let specs = live
        .iter()
        .filter_map(|record| if let Work::Server { spec, .. } = &record.order.work { Some(spec) } else { None });
    let server_mounts: Vec<_> = specs.flat_map(|spec| &spec.mounts).map(|mount| resolve_point(&mount.at)).collect();

    let busy =
        points.iter().map(|at| resolve_point(at)).filter(|point| server_mounts.contains(point)).filter_map(|point| {
            let is_foreign = |below: &Path| server_mounts.iter().all(|mount| mount != below);
            let holders = holders_among(&point, |pid| !belongs_to_server(pid) && sees(pid, &point), is_foreign);
            (!holders.is_empty()).then(|| format!("{}: {holders}", point.display()))
        });
    busy.collect()
}

fn parent(pid: u32) -> Option<u32> {
    stat(pid).ok()?.rsplit_once(')')?.1.split_ascii_whitespace().nth(1)?.parse().ok()
}

/// Returns whether a process has the same directory at this path. In a container, it may be another.
fn sees(pid: u32, point: &Path) -> bool {
    let id = |path: &Path| fs::metadata(path).ok().map(|metadata| (metadata.dev(), metadata.ino()));
    id(point).is_some_and(|expected| id(format!("/proc/{pid}/root{}", point.display()).as_ref()) == Some(expected))
}
