//! Finds the processes that keep a mount busy. The result may be incomplete, so no proof rests on it.

use std::fs;
use std::path::Path;

use super::table;
use crate::limits::HOLDERS_NAMED_MAX;
use crate::os::process::processes;

/// Describes the processes that keep the mount at `point` busy, or returns an empty string if none is found. Blocks
/// while it scans all processes.
pub(crate) fn holders(point: &Path) -> String {
    let inside = |path: &Path| path.starts_with(point);
    let mut names = Vec::new();
    for pid in processes().unwrap_or_default() {
        let dir = Path::new("/proc").join(pid.to_string());
        let link = |name: &str| fs::read_link(dir.join(name)).is_ok_and(|target| inside(&target));
        let files = || {
            let mut open = fs::read_dir(dir.join("fd")).into_iter().flatten().flatten();
            open.any(|fd| fs::read_link(fd.path()).is_ok_and(|target| inside(&target)))
        };
        let mapped = || {
            let maps = fs::read_to_string(dir.join("maps")).unwrap_or_default();
            maps.lines().any(|line| line.find('/').is_some_and(|at| inside(Path::new(&line[at..]))))
        };
        if link("cwd") || link("root") || link("exe") || files() || mapped() {
            names.push(format!("{pid} ({})", name(pid)));
        }
    }

    let more = names.len().saturating_sub(HOLDERS_NAMED_MAX);
    names.truncate(HOLDERS_NAMED_MAX);
    let mut description =
        if names.is_empty() { String::new() } else { format!("held by process {}", names.join(", ")) };
    if more > 0 {
        description.push_str(&format!(" and {more} more"));
    }

    // A nested mount keeps its parent busy even if no process uses either.
    let is_below = |other: &Path| inside(other) && other != point;
    for below in table().unwrap_or_default().iter().filter(|other| is_below(&other.point)) {
        description.push_str(&format!("; {} is mounted below it", below.point.display()));
    }
    description.trim_start_matches("; ").to_owned()
}

pub(super) fn name(pid: u32) -> String {
    fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default().trim().to_owned()
}
