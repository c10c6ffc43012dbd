//! Finds the processes of a server, its unit and its hooks that were killed but have not exited.
//!
//! The result is a snapshot, and no proof of death rests on it. Of `/proc`, only `status`, `wchan` and `cgroup` are read
//! for such a process: its other files can wait for a lock that it holds.

use std::collections::BTreeSet;
use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};

use crate::files::{self, Files, LiveRecord};
use crate::hook::Tree;
use crate::limits::HOLDERS_NAMED_MAX;
use crate::os::clock::BootInstant;
use crate::os::process::processes;
use crate::os::progress::disk_writes;
use crate::resources;

/// The bit of SIGKILL in a set of pending signals.
const KILL_BIT: u64 = 1 << (libc::SIGKILL - 1);

/// A server to look at.
pub(super) struct Subject {
    pub(super) files: Files,
    /// The init of a server that should be running. Nothing was killed unless that init is ending.
    pub(super) running_init: Option<u32>,
}

/// The processes of one server that should have exited.
#[derive(Debug)]
pub(super) struct Survivors {
    /// Changes whenever one of them runs, or a disk of the server completes a write.
    pub(super) mark: u64,
    pub(super) why: String,
}

/// The `status` file of a process or a thread.
struct Status {
    id: u32,
    text: String,
}

impl Status {
    fn read(directory: &str, id: u32) -> Option<Self> {
        Some(Self { id, text: String::from_utf8_lossy(&fs::read(format!("{directory}/{id}/status")).ok()?).into() })
    }

    fn field(&self, name: &str) -> Option<&str> {
        self.text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).map(str::trim)
    }

    fn number(&self, name: &str) -> Option<u32> {
        self.field(name)?.split_whitespace().next()?.parse().ok()
    }

    fn state(&self) -> char {
        self.field("State").and_then(|state| state.chars().next()).unwrap_or('X')
    }

    /// Returns whether the process was killed, or is exiting. The kernel drops signals for one that is exiting.
    fn is_ending(&self) -> bool {
        let pending = |name| self.field(name).and_then(|set| u64::from_str_radix(set, 16).ok()).unwrap_or(0);
        let is_exiting = self.field("VmRSS").is_none() && self.state() != 'Z';
        (pending("SigPnd") | pending("ShdPnd")) & KILL_BIT != 0 || is_exiting
    }

    /// Returns the threads that have not exited.
    fn threads(&self) -> Vec<Self> {
        let directory = format!("/proc/{}/task", self.id);
        let entries = fs::read_dir(&directory).into_iter().flatten().flatten();
        let threads = entries.filter_map(|entry| Self::read(&directory, entry.file_name().to_str()?.parse().ok()?));
        threads.filter(|thread| !matches!(thread.state(), 'Z' | 'X')).collect()
    }
}

/// Returns the survivors of each subject. Blocks while it scans all processes, if any subject may have some.
pub(super) fn find(subjects: &[Subject]) -> Vec<Option<Survivors>> {
    let mut all = None;
    let scan = || Vec::from_iter(processes().into_iter().flatten().filter_map(|pid| Status::read("/proc", pid)));
    let is_intact = |init| Status::read("/proc", init).is_some_and(|init| !init.is_ending());
    let survivors = |subject: &Subject| match subject.running_init.is_some_and(is_intact) {
        true => None,
        false => survivors_of(&subject.files, all.get_or_insert_with(scan).as_slice()),
    };
    subjects.iter().map(survivors).collect()
}

fn survivors_of(files: &Files, all: &[Status]) -> Option<Survivors> {
    let record = resources::record(files).ok().flatten();
    let members = members(files, record.as_ref(), all);
    let ending = all.iter().filter(|process| members.contains(&process.id) && process.is_ending());
    let mut threads: Vec<_> =
        ending.flat_map(|process| process.threads().into_iter().map(move |thread| (process, thread))).collect();

    // An init sleeps until the rest of its namespace is gone, so it is the cause only if nothing else is.
    let is_busy = |thread: &Status| matches!(thread.state(), 'D' | 'R');
    if threads.iter().any(|(_, thread)| is_busy(thread)) {
        threads.retain(|(_, thread)| is_busy(thread));
    }

    let mut mark = DefaultHasher::new();
    for (_, thread) in &threads {
        let running_at = (thread.state() == 'R').then(BootInstant::now);
        (thread.id, thread.field("voluntary_ctxt_switches"), running_at).hash(&mut mark);
    }
    record.iter().flat_map(resources::Record::mount_sources).for_each(|source| disk_writes(source).hash(&mut mark));

    threads.dedup_by_key(|(process, _)| process.id);
    let named = threads.iter().take(HOLDERS_NAMED_MAX).map(|(process, thread)| describe(process, thread));
    let why = format!("SIGKILL does not end process {}", Vec::from_iter(named).join(", "));
    (!threads.is_empty()).then(|| Survivors { mark: mark.finish(), why })
}

/// Returns the processes under the server's shim, in its unit, or in the session of its hook.
fn members(files: &Files, record: Option<&resources::Record>, all: &[Status]) -> BTreeSet<u32> {
    let recorded = files::read::<LiveRecord>(&files.live()).into_iter().flat_map(|live| [live.shim, live.init]);
    let mut members: BTreeSet<_> = recorded.filter(|id| matches!(id.open(), Ok(Some(_)))).map(|id| id.pid).collect();

    let hook = files::read::<Tree>(&files.hook()).ok().and_then(|tree| tree.leader).map(|leader| leader.pid);
    let cgroups = record.map(resources::Record::unit_cgroups).unwrap_or_default();
    let is_member = |process: &&Status| {
        hook.is_some() && process.number("NSsid") == hook
            || process.is_ending() && cgroups.iter().any(|cgroup| cgroup.contains(process.id) == Some(true))
    };
    members.extend(all.iter().filter(is_member).map(|process| process.id));

    // A child may be listed before its parent, so repeat until no member is added.
    let parents: Vec<_> = all.iter().filter_map(|process| Some((process.id, process.number("PPid")?))).collect();
    while parents.iter().filter(|(id, parent)| members.contains(parent) && members.insert(*id)).count() > 0 {}
    members
}

fn describe(process: &Status, thread: &Status) -> String {
    let wchan = fs::read_to_string(format!("/proc/{}/task/{}/wchan", process.id, thread.id)).unwrap_or_default();
    let place = if wchan.len() > 1 { format!(" in {wchan}") } else { String::new() };
    format!("{} ({}, state {}{place})", process.id, process.field("Name").unwrap_or_default(), thread.state())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_killed_or_exiting_process_is_ending() {
        for (text, is_ending) in [
            ("State:\tD (disk sleep)\nVmRSS:\t4 kB\nSigPnd:\t0000\nShdPnd:\t4000\n", false),
            ("State:\tD (disk sleep)\nVmRSS:\t4 kB\nSigPnd:\t0000\nShdPnd:\t4100\n", true),
            ("State:\tD (disk sleep)\nSigPnd:\t0000\nShdPnd:\t0000\n", true),
            // Its first thread has exited, and the others go on.
            ("State:\tZ (zombie)\nSigPnd:\t0000\nShdPnd:\t0000\n", false),
        ] {
            assert_eq!(Status { id: 1, text: text.to_owned() }.is_ending(), is_ending, "{text}");
        }
    }
}
