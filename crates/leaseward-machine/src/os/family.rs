//! Lists the children and descendants of a process, also when `/proc` belongs to an outer PID namespace.

use nix::unistd::Pid;

use super::process::processes;

/// A live descendant of a process.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Descendant {
    /// Its ID in `/proc`.
    pub(crate) listed: u32,
    /// Its ID in the ancestor's PID namespace.
    pub(crate) pid: Pid,
    /// Its parent's ID in `/proc`.
    pub(crate) parent: u32,
    pub(crate) is_child: bool,
}

/// Returns this process's ID in `/proc`.
pub(crate) fn own_id() -> Option<u32> {
    std::fs::read_link("/proc/self").ok()?.to_str()?.parse().ok()
}

/// Returns the descendants of a process, parents first. The list is a snapshot, and proves no death.
pub(crate) fn descendants(ancestor: u32) -> Vec<Descendant> {
    let Some(depth) = read(ancestor).and_then(|(_, ids)| ids.len().checked_sub(1)) else { return Vec::new() };
    let mut others: Vec<_> = processes().into_iter().flatten().filter_map(|id| Some((id, read(id)?))).collect();
    let (mut result, mut parents) = (Vec::new(), vec![ancestor]);
    while let Some(parent) = parents.pop() {
        for (listed, (_, ids)) in others.extract_if(.., |(_, (parent_id, _))| *parent_id == parent) {
            parents.push(listed);
            let pid = ids.get(depth).filter(|id| **id > 0).map(|id| Pid::from_raw(*id));
            result.extend(pid.map(|pid| Descendant { listed, pid, parent, is_child: parent == ancestor }));
        }
    }
    result
}

/// Returns the parent of a live process, and its IDs from the outermost namespace to the innermost.
fn read(id: u32) -> Option<(u32, Vec<i32>)> {
    let status = std::fs::read(format!("/proc/{id}/status")).ok()?;
    parse_status(&String::from_utf8_lossy(&status))
}

pub(crate) fn parse_status(status: &str) -> Option<(u32, Vec<i32>)> {
    let field = |name| status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
    // A process whose first thread has exited shows as a zombie too.
    if field("State:")?.starts_with('Z') && field("Threads:")? == "1" {
        return None;
    }
    let ids = field("NSpid:").or(field("Pid:"))?.split_whitespace().filter_map(|id| id.parse().ok());
    Some((field("PPid:")?.parse().ok()?, ids.collect()))
}
