//! Compares etcd and Leaseward on the lock-set workload. Three nodes have separate disks, and the leader's disk stalls
//! for longer than the lease TTL. Both systems get the same workers, timing, faults and machine; etcd runs first.
//!
//! The etcd holders are more careful than etcd's own clients. They count the TTL from sending an acknowledged
//! keepalive, not from its response, and renew at their original node for as long as it responds. In both systems, the
//! holder at the time of the stall is connected to the leader.

mod etcd;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use leaseward_test_support::wait::until;
use serde_json::{Value, json};
use tokio::task::LocalSet;
use tokio::time::{Instant, sleep};

use super::lockset::{self, Ours, Worker};
use super::{ClientContext, StopOnDrop, missing};
use crate::history::judge::{Expected, counts, holds, judge};
use crate::history::{History, Record, lease, op};
use crate::hosts::outage::Timing;
use crate::hosts::{CLIENT, Hosts, Setup};
use crate::stamps::boot_ns;
use etcd::Etcd;

/// Time to live of leases: the least that etcd gives with its usual timing.
const TTL: Duration = Duration::from_secs(2);

/// How long the leader's disk stalls.
const STALL: Duration = Duration::from_secs(20);

/// How long the holder works under its lock during a stall: long enough for others to get it, and shorter than the
/// stall.
const LONG: Duration = Duration::from_secs(15);

/// The maximum work time otherwise.
const SHORT: Duration = Duration::from_millis(150);

/// How long both holders at the leader have their locks before its disk stalls. While locks change hands, etcd writes
/// leases, and a write that stalls blocks all keepalive responses. Its clients then move to another node, which hides
/// the anomaly by luck, and not by design.
const SETTLE_TIME: Duration = Duration::from_millis(500);

/// The time limit for a holder or a leader to appear.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Bytes of a node's disk.
const DISK_BYTES: u64 = 512 << 20;

/// A lock service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Service {
    Etcd,
    Leaseward,
}

impl Service {
    fn name(self) -> &'static str {
        match self {
            Self::Etcd => "etcd",
            Self::Leaseward => "leaseward",
        }
    }
}

/// The result for one service.
#[derive(Debug, Clone)]
pub struct Row {
    /// The service, with its version.
    pub service: String,
    /// How often the leader's disk stalled.
    pub stalls: usize,
    /// In how many of them there were two holders at one time.
    pub with_two_holders: usize,
    /// The total time with two holders.
    pub two_holders_for: Duration,
    /// Elements that were acknowledged, without and with a resource that checks tokens.
    pub acknowledged: [usize; 2],
    /// How many of them were lost.
    pub lost: [usize; 2],
    /// The number of other anomalies, such as decreasing tokens.
    pub anomalies: usize,
    /// Where the history is.
    pub history: PathBuf,
}

impl Row {
    /// Returns it as one line of JSON.
    #[must_use]
    pub fn line(&self) -> Value {
        let by_lock = |numbers: [usize; 2]| json!({ "unguarded": numbers[0], "guarded": numbers[1] });
        json!({
            "lock_set": self.service,
            "stalls": self.stalls,
            "with_two_holders": self.with_two_holders,
            "two_holders_ms": u64::try_from(self.two_holders_for.as_millis()).unwrap_or(u64::MAX),
            "acknowledged": by_lock(self.acknowledged),
            "lost": by_lock(self.lost),
            "anomalies": self.anomalies,
            "history": self.history,
        })
    }

    /// Returns whether nothing was lost, and no two holders overlapped.
    #[must_use]
    pub fn passed(&self) -> bool {
        self.with_two_holders == 0 && self.two_holders_for.is_zero() && self.lost == [0, 0] && self.anomalies == 0
    }
}

/// Compares. The last row is ours. Without etcd there is only that one; without root none.
///
/// # Panics
/// If a cluster cannot be started.
pub async fn compare(stalls: usize, out: &Path) -> Vec<Row> {
    let mut rows = Vec::new();
    if let Some(missing) = missing() {
        println!("left out: needs {missing}");
        return rows;
    }
    std::fs::create_dir_all(out).expect("a directory for the histories");
    match etcd::version() {
        Some(version) => rows.extend(row(Service::Etcd, version, stalls, out).await),
        None => println!("left out: etcd is not installed (etcd-server)"),
    }
    let version = format!("leaseward {}", env!("CARGO_PKG_VERSION"));
    rows.extend(row(Service::Leaseward, version, stalls, out).await);
    rows
}

/// Returns why the run shows no difference, if no holders overlapped in any system: since 3.4.34 and 3.5.16, etcd first
/// confirms its leadership.
#[must_use]
pub fn no_difference(rows: &[Row]) -> Option<String> {
    let (_, others) = rows.split_last()?;
    let without_overlap = others.iter().find(|row| row.with_two_holders == 0)?;
    let Row { service, stalls, .. } = without_overlap;
    Some(format!("{service} never had two holders in {stalls} stalls, so this run shows no difference"))
}

/// Returns the rows as a table for people.
#[must_use]
pub fn table(rows: &[Row]) -> String {
    let mut table = String::from(
        "| | stalls | with two holders | two holders for | acknowledged, lost (unguarded) | acknowledged, lost (guarded) |\n\
         |---|---|---|---|---|---|\n",
    );
    for row in rows {
        let Row { service, stalls, with_two_holders, two_holders_for, acknowledged, lost, .. } = row;
        let line = format!(
            "| {service} | {stalls} | {with_two_holders} | {:.1} s | {}, **{}** | {}, **{}** |\n",
            two_holders_for.as_secs_f64(),
            acknowledged[0],
            lost[0],
            acknowledged[1],
            lost[1]
        );
        table.push_str(&line);
    }
    table
}

/// Runs one service through the given number of stalls.
async fn row(service: Service, version: String, stalls: usize, out: &Path) -> Option<Row> {
    let setup = Setup {
        timing: Timing { profile: "default", ttl: "3s".to_owned() },
        disk_bytes: Some(DISK_BYTES),
        with_agents: service == Service::Leaseward,
        ..Setup::default()
    };
    let mut hosts = Hosts::set_up(setup).await?;
    let _etcd = match service {
        Service::Etcd => Some(Etcd::start(&hosts).await),
        Service::Leaseward => None,
    };
    let history = History::create(&out.join(format!("lock-set-{}.jsonl", service.name()))).expect("a history");
    let should_stop = Arc::<AtomicBool>::default();
    let _over = StopOnDrop(Arc::clone(&should_stop));
    let context = ClientContext {
        history: history.clone(),
        apis: hosts.all_apis(),
        peers: hosts.all_peers(),
        seed: 1,
        clients: Arc::new(AtomicU32::new(1)),
        writing: Arc::default(),
        should_stop: Arc::clone(&should_stop),
    };
    let resources = lockset::resources();
    let mut holding = Vec::new();
    let mut workers = Vec::new();
    for node in 0..hosts.names().len() {
        for guarded in [false, true] {
            let worker =
                Worker::new(&context, &resources, guarded, hosts.names()[node], TTL).with_work_times(SHORT, LONG);
            holding.push((node, guarded, Arc::clone(&worker.is_slow), Arc::clone(&worker.is_holding)));
            workers.push((node, worker));
        }
    }
    let (thread_context, endpoints) = (context.clone(), etcd::endpoints(&hosts));
    let thread = hosts.network().spawn(CLIENT, move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        let local = LocalSet::new();
        for (node, worker) in workers {
            match service {
                Service::Etcd => {
                    local.spawn_local(worker.work(etcd::Locks::new(endpoints.clone(), node, TTL)));
                }
                Service::Leaseward => {
                    local.spawn_local(worker.work(Ours::new(thread_context.client(node), TTL)));
                }
            }
        }
        runtime.block_on(local);
    });

    let mut times = Vec::new();
    for stall in 0..stalls {
        let leader = leader(service, &hosts).await;
        let leader_holders = holding.iter().filter(|(node, ..)| *node == leader);
        leader_holders.clone().for_each(|(_, _, is_slow, _)| is_slow.store(true, Ordering::Relaxed));
        let both_hold = || leader_holders.clone().all(|(_, _, _, is_holding)| is_holding.load(Ordering::Relaxed));
        until("both clients of the leader hold", both_hold).await;
        sleep(SETTLE_TIME).await;
        let record = Record::begin(op::FAULT, 0, hosts.names()[leader], "disk-stall", boot_ns());
        println!("{}: stall {} of {stalls}, at {}", service.name(), stall + 1, hosts.names()[leader]);
        hosts.disk(leader).freeze();
        sleep(STALL).await;
        hosts.disk(leader).thaw();
        holding.iter().for_each(|(_, _, is_slow, _)| is_slow.store(false, Ordering::Relaxed));
        let record = record.done(boot_ns(), json!({}));
        times.push((record.invoke, record.ret.unwrap_or(u64::MAX)));
        history.add(record);
        // Each resource takes something again before the next stall.
        for guarded in [false, true] {
            let name = lockset::name(guarded);
            let before = added(&history, name);
            until("elements are added again", || added(&history, name) > before + 5).await;
        }
    }
    should_stop.store(true, Ordering::Relaxed);
    thread.join().expect("clients do not panic");
    lockset::record_final(&resources, &history);
    Some(row_from_history(version, &history, &times))
}

fn row_from_history(service: String, history: &History, stalls: &[(u64, u64)]) -> Row {
    let records = history.records();
    println!("{service}: {:?}", counts(&records));
    let anomalies = judge(&records, &Expected::default());
    for anomaly in anomalies.iter().take(4) {
        println!("  {}: {}", anomaly.checker, anomaly.message);
    }
    let held = holds(&records);
    let during = |(from, to): &&(u64, u64)| {
        // A hold that began in a stall, or went on into it, may end after it.
        let during_stall: Vec<_> = held.iter().filter(|hold| hold.to >= *from && hold.from <= *to).cloned().collect();
        lease::overlap_ns(&during_stall) > 0
    };
    let holds_of = |guarded: bool| {
        let name = lockset::name(guarded);
        let is_last = |record: &&Record| record.op == op::FINAL && record.object == name;
        let last = records.iter().find(is_last).map(|record| record.output["elements"].clone()).unwrap_or_default();
        let last: Vec<u64> = serde_json::from_value(last).unwrap_or_default();
        let ok = |record: &&Record| {
            record.op == op::ADD && record.object == name && record.outcome == crate::history::Outcome::Ok
        };
        let ok: Vec<u64> = records.iter().filter(ok).filter_map(|record| record.input["element"].as_u64()).collect();
        let lost = ok.iter().filter(|element| !last.contains(element)).count();
        (ok.len(), lost)
    };
    let (unguarded, guarded) = (holds_of(false), holds_of(true));
    Row {
        service,
        stalls: stalls.len(),
        with_two_holders: stalls.iter().filter(during).count(),
        two_holders_for: Duration::from_nanos(lease::overlap_ns(&held)),
        acknowledged: [unguarded.0, guarded.0],
        lost: [unguarded.1, guarded.1],
        anomalies: anomalies.len(),
        history: history.path().to_owned(),
    }
}

fn added(history: &History, name: &str) -> usize {
    let records = history.records();
    let ok = |record: &&Record| record.outcome == crate::history::Outcome::Ok;
    records.iter().filter(|record| record.op == op::ADD && record.object == name).filter(ok).count()
}

async fn leader(service: Service, hosts: &Hosts) -> usize {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        let found = match service {
            Service::Etcd => etcd::leader(hosts),
            Service::Leaseward => hosts.cluster().and_then(|cluster| {
                let name = cluster["leader"].as_str()?.to_owned();
                hosts.names().iter().position(|candidate| *candidate == name)
            }),
        };
        if let Some(found) = found {
            return found;
        }
        assert!(Instant::now() < deadline, "never: there is a leader");
        sleep(Duration::from_millis(100)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_without_overlapping_holders_reports_no_difference() {
        let row = |service: &str, with_two_holders| Row {
            service: service.to_owned(),
            stalls: 2,
            with_two_holders,
            two_holders_for: Duration::from_secs(with_two_holders as u64),
            acknowledged: [9, 9],
            lost: [0, 0],
            anomalies: 0,
            history: PathBuf::new(),
        };
        let ours = || row("leaseward", 0);
        assert_eq!(no_difference(&[row("etcd 3.4.23", 2), ours()]), None);
        assert!(
            no_difference(&[row("etcd 3.5.16", 0), ours()]).is_some_and(|why| why.starts_with("etcd 3.5.16 never"))
        );
        // The absence of another service is reported elsewhere.
        assert_eq!(no_difference(&[ours()]), None);
    }
}
