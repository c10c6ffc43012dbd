//! Counts the context switches and CPU time of the nodes and the client during the timed spans of a row.
//!
//! Linux reports context switches only for live threads, so a thread that exits within a span adds only its CPU time.
//! The threads of [`slow_disk`] and [`distance`] run in the client's process, but are not counted.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use serde_json::{Value, json};

use super::system::{NODES, System};
use super::{distance, kernel, slow_disk};
use crate::figures::ratio;

#[derive(Clone, Copy, Default)]
struct Usage {
    voluntary: u64,
    involuntary: u64,
    cpu: Duration,
}

/// The counters of one process at one time.
#[derive(Default)]
struct Sample {
    cpu: Duration,
    threads: BTreeMap<PathBuf, Thread>,
}

#[derive(Clone, Copy, Default)]
struct Thread {
    voluntary: u64,
    involuntary: u64,
    /// The time to subtract from that of the process.
    excluded_cpu: Duration,
}

impl Sample {
    fn read(pid: u32) -> io::Result<Self> {
        let dirs = fs::read_dir(format!("/proc/{pid}/task"))?.flatten().map(|entry| entry.path());
        let threads = dirs.filter_map(|dir| Thread::read(&dir).map(|thread| (dir, thread))).collect();
        Ok(Self { cpu: kernel::cpu_time(pid)?, threads })
    }
}

impl Thread {
    /// Returns `None` if the thread has exited.
    fn read(dir: &Path) -> Option<Self> {
        let status = fs::read_to_string(dir.join("status")).ok()?;
        let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
        if [slow_disk::THREAD, distance::THREAD].contains(&field("Name:")?) {
            let nanos = fs::read_to_string(dir.join("schedstat")).ok()?.split(' ').next()?.parse().ok()?;
            return Some(Self { excluded_cpu: Duration::from_nanos(nanos), ..Self::default() });
        }
        Some(Self {
            voluntary: field("voluntary_ctxt_switches:")?.parse().ok()?,
            involuntary: field("nonvoluntary_ctxt_switches:")?.parse().ok()?,
            excluded_cpu: Duration::ZERO,
        })
    }
}

impl Usage {
    fn add_span(&mut self, before: &Sample, after: &Sample) {
        self.cpu += after.cpu.saturating_sub(before.cpu);
        for (dir, new) in &after.threads {
            let old = before.threads.get(dir).copied().unwrap_or_default();
            self.voluntary += new.voluntary.saturating_sub(old.voluntary);
            self.involuntary += new.involuntary.saturating_sub(old.involuntary);
            self.cpu = self.cpu.saturating_sub(new.excluded_cpu.saturating_sub(old.excluded_cpu));
        }
    }
}

struct Process {
    pid: u32,
    at_start: Sample,
    usage: Usage,
}

/// Sums the usage between each `start` and the following `stop`.
pub(super) struct Meter {
    /// The leader, the followers, then the client.
    processes: Vec<Process>,
    syncs_at_start: u64,
    syncs: u64,
}

impl Meter {
    pub(super) fn new(system: &impl System, leader: usize) -> Self {
        let pids = (0..NODES).map(|i| system.pid((leader + i) % NODES)).chain([std::process::id()]);
        let processes = pids.map(|pid| Process { pid, at_start: Sample::default(), usage: Usage::default() }).collect();
        Self { processes, syncs_at_start: 0, syncs: 0 }
    }

    pub(super) fn start(&mut self) -> io::Result<()> {
        for process in &mut self.processes {
            process.at_start = Sample::read(process.pid)?;
        }
        self.syncs_at_start = slow_disk::delayed_syncs();
        Ok(())
    }

    pub(super) fn stop(&mut self) -> io::Result<()> {
        self.syncs += slow_disk::delayed_syncs() - self.syncs_at_start;
        // In reverse, so that reading the nodes' counters does not count as the client's work.
        for process in self.processes.iter_mut().rev() {
            process.usage.add_span(&process.at_start, &Sample::read(process.pid)?);
        }
        Ok(())
    }

    /// Returns the usage divided by `count`. The followers are summed, and so are the delayed syncs of all nodes.
    pub(super) fn per_operation(&self, count: usize) -> Value {
        let average = |total: u64| ratio(Some(total as f64), Some(count as f64));
        let mut figures = json!({});
        let all_processes = self.processes.as_slice();
        let roles = [
            ("leader", &all_processes[..1]),
            ("followers", &all_processes[1..NODES]),
            ("client", &all_processes[NODES..]),
            ("total", all_processes),
        ];
        for (role, processes) in roles {
            let sum = |part: fn(Usage) -> u64| average(processes.iter().map(|process| part(process.usage)).sum());
            figures[role] = json!({
                "switches": sum(|usage| usage.voluntary + usage.involuntary),
                "voluntary": sum(|usage| usage.voluntary),
                "involuntary": sum(|usage| usage.involuntary),
                "cpu_us": sum(|usage| usage.cpu.as_micros() as u64),
            });
        }
        if self.syncs > 0 {
            figures["delayed_syncs"] = json!(average(self.syncs));
        }
        figures
    }
}
