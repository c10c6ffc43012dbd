//! The result of a run, as text and as one line of JSON.

use std::collections::BTreeMap;
use std::fmt;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::{Value, json};

use super::nemesis::{Fault, Nemesis};
use super::upgrade::Upgraded;
use super::{Plan, WORKLOADS, Workload, lockset, publishes, registers};
use crate::history::judge::{Anomaly, CHECKERS, Counts, counts};
use crate::history::{Outcome, Record, op};

/// The maximum number of anomalies shown for each checker. The history has them all.
const SHOWN: usize = 5;

/// The result of a run.
#[derive(Debug)]
pub struct Report {
    /// Operations by kind: succeeded, failed, unknown.
    pub operations: Counts,
    /// Faults that had an effect, by kind.
    pub faults: BTreeMap<String, usize>,
    /// Requested fault kinds that do not fit into a run as short as this.
    pub not_planned: Vec<Nemesis>,
    /// The anomalies in the history.
    pub anomalies: Vec<Anomaly>,
    /// Problems other than anomalies, such as a component that did not recover in time.
    pub problems: Vec<String>,
    /// How long the recovery took.
    pub healed_after: Duration,
    /// The number of spontaneous agent exits, by expected reason.
    pub spontaneous_exits: BTreeMap<String, usize>,
    /// The number of agents that were verified to use the wall clock set for them.
    pub clocks_verified: usize,
    /// Shims that were killed or stopped without anything else on their host.
    pub shims_hit: usize,
    /// How often a node installed a snapshot.
    pub snapshots: usize,
    /// The result of the upgrade, if one was planned.
    pub upgraded: Option<Upgraded>,
    /// Where the history is.
    pub history: PathBuf,
    /// The log directory of a failed run.
    pub logs: Option<PathBuf>,
    command: String,
    seed: u64,
}

impl Report {
    /// Returns the report of a history.
    #[must_use]
    pub fn new(plan: &Plan, records: &[Record], anomalies: Vec<Anomaly>) -> Self {
        let mut faults = BTreeMap::new();
        for fault in records.iter().filter(|record| record.op == op::FAULT && record.outcome == Outcome::Ok) {
            *faults.entry(fault.object.clone()).or_default() += 1;
        }
        Self {
            operations: counts(records),
            faults,
            not_planned: Vec::new(),
            anomalies,
            problems: Vec::new(),
            healed_after: Duration::ZERO,
            spontaneous_exits: BTreeMap::new(),
            clocks_verified: 0,
            shims_hit: 0,
            snapshots: 0,
            upgraded: None,
            history: PathBuf::new(),
            logs: None,
            command: plan.repro_command(),
            seed: plan.seed,
        }
    }

    /// Returns whether nothing is wrong.
    #[must_use]
    pub fn passed(&self) -> bool {
        self.anomalies.is_empty() && self.problems.is_empty()
    }

    /// Returns the same as one line.
    #[must_use]
    pub fn line(&self) -> Value {
        let operations: BTreeMap<_, _> = self
            .operations
            .iter()
            .map(|(kind, [ok, failed, unknown])| (kind, json!({ "ok": ok, "failed": failed, "unknown": unknown })))
            .collect();
        json!({
            "chaos": self.seed,
            "operations": operations,
            "faults": self.faults,
            "not_planned": self.not_planned.iter().map(|kind| kind.name()).collect::<Vec<_>>(),
            "anomalies": self.by_checker(),
            "not_well": self.problems,
            "well_after_ms": u64::try_from(self.healed_after.as_millis()).unwrap_or(u64::MAX),
            "ended_by_themselves": self.spontaneous_exits,
            "clocks_seen": self.clocks_verified,
            "shims_hit": self.shims_hit,
            "snapshots": self.snapshots,
            "upgraded": self.upgraded.map(|Upgraded { from, to, mixed_version_starts }| {
                json!({ "from_level": from, "to_level": to, "old_started_among_new": mixed_version_starts })
            }),
            "history": self.history,
            "logs": self.logs,
            "again": self.command,
        })
    }

    fn by_checker(&self) -> BTreeMap<&'static str, usize> {
        let count = |checker| self.anomalies.iter().filter(|anomaly| anomaly.checker == checker).count();
        CHECKERS.into_iter().map(|checker| (checker, count(checker))).collect()
    }

    /// Copies the logs next to the history, before their directory is deleted.
    pub fn keep_logs(&mut self, from: &Path) {
        let to = self.history.with_extension("logs");
        copy_logs(from, &to);
        self.logs = Some(to);
    }
}

pub(super) fn copy_logs(from: &Path, to: &Path) {
    fs::create_dir_all(to).ok();
    for entry in fs::read_dir(from).into_iter().flatten().flatten() {
        fs::copy(entry.path(), to.join(entry.file_name())).ok();
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{:<14}{:>8}{:>8}{:>8}", "operations", "ok", "failed", "unknown")?;
        for (kind, [ok, failed, unknown]) in &self.operations {
            writeln!(f, "  {kind:<12}{ok:>8}{failed:>8}{unknown:>8}")?;
        }
        let faults: Vec<String> = self.faults.iter().map(|(kind, count)| format!("{kind} {count}")).collect();
        writeln!(f, "faults        {}", faults.join(", "))?;
        if !self.not_planned.is_empty() {
            let names: Vec<&str> = self.not_planned.iter().map(|kind| kind.name()).collect();
            writeln!(f, "too short for {}", names.join(", "))?;
        }
        let found: Vec<String> =
            self.by_checker().iter().map(|(checker, count)| format!("{checker} {count}")).collect();
        writeln!(f, "anomalies     {}", found.join(", "))?;
        let mut printed: BTreeMap<&str, usize> = BTreeMap::new();
        for anomaly in &self.anomalies {
            let before = printed.entry(anomaly.checker).or_default();
            *before += 1;
            if *before <= SHOWN {
                writeln!(f, "  {}: {}", anomaly.checker, anomaly.message)?;
            }
        }
        match &self.problems[..] {
            [] => writeln!(f, "well again    {:.1} s after the last fault", self.healed_after.as_secs_f64())?,
            problems => writeln!(f, "NOT WELL      {}", problems.join("; "))?,
        }
        for (reason, count) in &self.spontaneous_exits {
            writeln!(f, "ended         {count} agents exited and were restarted: {reason}")?;
        }
        if self.clocks_verified > 0 {
            writeln!(f, "clocks seen   {} agents followed the injected wall clock", self.clocks_verified)?;
        }
        if self.snapshots > 0 {
            writeln!(f, "snapshots     {} installed", self.snapshots)?;
        }
        if self.shims_hit > 0 {
            writeln!(f, "shims hit     {} were killed or stopped, and nothing else on their hosts", self.shims_hit)?;
        }
        if let Some(Upgraded { from, to, mixed_version_starts }) = self.upgraded {
            let old = format!("{mixed_version_starts} agents of the older release were started among newer ones");
            writeln!(f, "upgraded      from feature level {from} to {to}; {old}")?;
        }
        writeln!(f, "history       {}", self.history.display())?;
        if let Some(logs) = &self.logs {
            writeln!(f, "logs          {}", logs.display())?;
        }
        writeln!(f, "again         {}", self.command)
    }
}

/// Returns the kinds of faults that were planned but never had an effect. A passing run proves nothing about them.
#[must_use]
pub fn missed(planned: &[Fault], records: &[Record]) -> Vec<String> {
    let mut kinds: Vec<Nemesis> = Vec::new();
    for fault in planned {
        if !kinds.contains(&fault.nemesis) {
            kinds.push(fault.nemesis);
        }
    }
    let missed = |kind: Nemesis| {
        let of_kind = records.iter().filter(|record| record.op == op::FAULT && record.object == kind.name());
        let (hit, missed): (Vec<_>, Vec<_>) = of_kind.partition(|record| record.outcome == Outcome::Ok);
        let reason =
            missed.last().and_then(|record| record.text("what")).unwrap_or("it was planned, but never injected");
        hit.is_empty().then(|| format!("no {} found a target: {reason}", kind.name()))
    };
    kinds.into_iter().filter_map(missed).collect()
}

/// Returns the workloads without a successful operation that began at `since` or later. Their checkers had nothing to
/// check. The final records count only for the whole run, with `since` at 0.
#[must_use]
pub fn idle(workloads: &[Workload], records: &[Record], since: u64) -> Vec<String> {
    let mut idle = Vec::new();
    for workload in workloads {
        let (kinds, objects): (&[&str], &[&str]) = match workload {
            Workload::Registers => (&[op::READ, op::WRITE], &registers::SETS),
            Workload::Publishes => (&[op::ONCE, op::DISK], &[publishes::SET]),
            Workload::Unguarded => (&[op::ADD], &[lockset::UNGUARDED]),
            Workload::Guarded => (&[op::ADD, op::EFFECT], &[lockset::GUARDED]),
            Workload::Servers => (&[op::INSTANCE], &[]),
            Workload::Keys => (&[op::KEY_READ, op::KEY_WRITE, op::KEY_EVENT, op::KEY_LEASE], &[op::KEYS]),
        };
        let is_relevant = |record: &&Record| objects.is_empty() || objects.contains(&record.object.as_str());
        for kind in kinds.iter().filter(|kind| since == 0 || ![op::INSTANCE, op::DISK].contains(*kind)) {
            let succeeded =
                |record: &&Record| record.op == *kind && record.outcome == Outcome::Ok && record.invoke >= since;
            if !records.iter().filter(succeeded).any(|record| is_relevant(&record)) {
                let name = WORKLOADS.iter().find(|(_, candidate)| candidate == workload).map_or("?", |(name, _)| name);
                idle.push(format!("no {kind} of the workload {name} succeeded, so nothing was checked"));
            }
        }
    }
    idle
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chaos::nemesis::schedule;

    #[test]
    fn planned_fault_that_never_ran_or_missed_is_reported() {
        let kinds = [Nemesis::Kill, Nemesis::KillShims, Nemesis::Flap];
        let planned = schedule(7, &kinds, 3, Duration::from_secs(60), 1);
        let fault = |kind: Nemesis| Record::begin(op::FAULT, 0, "h1", kind.name(), 1);
        let missed_one = fault(Nemesis::KillShims).failed(2, json!({ "what": "no shim was there" }));
        let records = [fault(Nemesis::Kill).done(2, json!({})), missed_one.clone()];
        let mut found = missed(&planned, &records);
        found.sort();
        assert_eq!(
            found,
            [
                "no flap found a target: it was planned, but never injected",
                "no kill-shims found a target: no shim was there"
            ]
        );
        // Once is enough, and what was not planned need not come.
        let hit = fault(Nemesis::KillShims).done(4, json!({}));
        assert_eq!(missed(&schedule(7, &kinds[1..2], 3, Duration::from_secs(60), 1), &[missed_one, hit]), [""; 0]);
        assert_eq!(missed(&[], &records), [""; 0]);
    }

    #[test]
    fn each_idle_workload_is_reported() {
        let added = Record::begin(op::ADD, 1, "client", lockset::GUARDED, 1).done(2, json!({}));
        let effect = Record::begin(op::EFFECT, 1, "client", lockset::GUARDED, 1).done(2, json!({}));
        let refused = Record::begin(op::ADD, 1, "client", lockset::UNGUARDED, 1).failed(2, json!({}));
        let records = [added, effect, refused];
        assert_eq!(idle(&[Workload::Guarded], &records, 0), Vec::<String>::new());
        assert_eq!(idle(&[Workload::Guarded], &records, 2).len(), 2, "every success came earlier");
        let [unguarded] = &idle(&[Workload::Guarded, Workload::Unguarded], &records, 0)[..] else {
            panic!("one is idle")
        };
        assert!(unguarded.contains("unguarded"), "{unguarded}");
        assert_eq!(idle(&[Workload::Servers, Workload::Registers], &records, 0).len(), 3);
    }
}
