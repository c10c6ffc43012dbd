//! Runs all checkers on one history.
//!
//! Checks without relevant operations are skipped, and the counts show it: finding no anomaly in zero operations proves
//! nothing.

use std::collections::BTreeMap;

use leaseward_state::FencingToken;
use leaseward_test_support::keys::{Observation, check_calls, check_watches};
use serde::Deserialize;
use serde_json::Value;

use super::converge::{self, DiskRollback, TreeObservation};
use super::lease::{self, Additions, Effect, Hold};
use super::once::{self, Request};
use super::watch::{self, Committed, Event, WatchLog};
use super::{Outcome, Record, number, op, sets};

/// An anomaly in a history.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Anomaly {
    /// The checker that found the anomaly.
    pub checker: &'static str,
    /// A description of the anomaly.
    pub message: String,
}

/// The expected final state.
#[derive(Debug, Clone, Default)]
pub struct Expected {
    /// The members that must have the newest version in the end.
    pub members: Vec<String>,
    /// The set to check, if any.
    pub healed: Option<String>,
}

/// Operations by kind: how many succeeded, failed, and are unknown.
pub type Counts = BTreeMap<String, [usize; 3]>;

/// Returns how many operations there are of each kind.
#[must_use]
pub fn counts(records: &[Record]) -> Counts {
    let mut counts = Counts::new();
    for record in records.iter().filter(|record| record.op != op::FAULT) {
        let column = match record.outcome {
            Outcome::Ok => 0,
            Outcome::Failed => 1,
            Outcome::Unknown => 2,
        };
        counts.entry(record.op.clone()).or_default()[column] += 1;
    }
    counts
}

/// The checkers, by name.
pub const CHECKERS: [&str; 8] =
    ["linearizable", "exclusive", "tokens", "guarded", "lock-set", "once", "watch", "converge"];

/// Returns the anomalies.
#[must_use]
pub fn judge(records: &[Record], expected: &Expected) -> Vec<Anomaly> {
    let watchers = watchers(records);
    let event_history = watch::merge_events(&watchers);
    let holds = holds(records);
    let lock_sets = additions(records);
    let lock_sets = lock_sets.iter().flat_map(|(resource, added)| lease::set_violations(resource, added));
    let (members, healed) = (&expected.members, expected.healed.as_deref());
    let converged = converge::check(&tree_observations(records), &event_history, &rollbacks(records), members, healed);
    let keys = records.iter().filter(|record| record.object == op::KEYS);
    let keys: Vec<_> = keys.map(|record| Observation::deserialize(&record.output).expect("an observation")).collect();
    let found = [
        ("linearizable", sets::check(records, &event_history)),
        ("exclusive", lease::overlaps(&holds)),
        ("tokens", lease::token_regressions(&holds)),
        ("guarded", lease::stale_token_effects(&effects(records))),
        ("lock-set", lock_sets.collect()),
        ("once", once::check(&requests(records), &event_history)),
        ("watch", watch::check(&watchers, &committed(records))),
        ("converge", converged),
        ("linearizable", Vec::from_iter(check_calls(&keys).err())),
        ("watch", Vec::from_iter(check_watches(&keys).err())),
    ];
    let to_anomalies = |(checker, found): (&'static str, Vec<String>)| {
        found.into_iter().map(move |message| Anomaly { checker, message })
    };
    found.into_iter().flat_map(to_anomalies).collect()
}

/// Returns the name under which watchers record the grants of a lease.
#[must_use]
pub fn lease_set(lease: &str) -> String {
    format!("lease {lease}")
}

fn of_kind<'a>(records: &'a [Record], kind: &'a str) -> impl Iterator<Item = &'a Record> {
    records.iter().filter(move |record| record.op == kind)
}

/// Returns when clients considered leases valid, and when servers executed.
#[must_use]
pub fn holds(records: &[Record]) -> Vec<Hold> {
    let held = records.iter().filter(|record| [op::HOLD, op::INSTANCE].contains(&record.op.as_str()));
    let hold = |record: &Record| {
        let owner = format!("{} {}", record.process, record.client);
        let (token, to) = (record.number("token")?, record.ret?);
        let location = record.number("machine").map_or_else(|| owner.clone(), |machine| format!("machine {machine}"));
        Some(Hold { lease: record.object.clone(), owner, location, token, from: record.invoke, to })
    };
    held.filter_map(hold).collect()
}

fn effects(records: &[Record]) -> Vec<Effect> {
    let effect = |record: &Record| {
        Some(Effect { resource: record.object.clone(), token: record.number("token")?, at: record.invoke })
    };
    of_kind(records, op::EFFECT).filter_map(effect).collect()
}

fn additions(records: &[Record]) -> BTreeMap<&str, Additions> {
    let mut sets: BTreeMap<&str, Additions> = BTreeMap::new();
    for record in of_kind(records, op::FINAL) {
        let elements = record.output["elements"].as_array().into_iter().flatten();
        sets.entry(&record.object).or_default().last = elements.filter_map(Value::as_u64).collect();
    }
    for record in of_kind(records, op::ADD) {
        // Without an end there is nothing to compare with.
        let (Some(set), Some(element)) = (sets.get_mut(record.object.as_str()), number(&record.input["element"]))
        else {
            continue;
        };
        match record.outcome {
            Outcome::Ok => set.ok.insert(element),
            Outcome::Failed => set.failed.insert(element),
            Outcome::Unknown => set.unknown.insert(element),
        };
    }
    sets
}

fn requests(records: &[Record]) -> Vec<Request> {
    let version = |record: &Record| record.output["versions"].as_array()?.first().and_then(number);
    let request = |record: &Record| {
        let value = record.input["value"].as_str()?.to_owned();
        Some(Request { value, outcome: record.outcome, version: version(record) })
    };
    of_kind(records, op::ONCE).filter_map(request).collect()
}

/// Returns the events that each watcher received, from one gap to the next.
#[must_use]
pub fn watchers(records: &[Record]) -> Vec<WatchLog> {
    let mut open: BTreeMap<&str, WatchLog> = BTreeMap::new();
    let mut closed = Vec::new();
    for record in records {
        if record.op == op::GAP {
            closed.extend(open.remove(record.process.as_str()));
        }
        let (op::EVENT, Some(until)) = (record.op.as_str(), record.revision) else { continue };
        let watched = open.entry(&record.process).or_insert_with(|| WatchLog {
            watcher: record.process.clone(),
            after: number(&record.input["after"]).unwrap_or(0),
            ..WatchLog::default()
        });
        watched.until = until;
        watched.events.extend(record.output["events"].as_array().into_iter().flatten().filter_map(event));
    }
    closed.extend(open.into_values());
    closed
}

fn event(value: &Value) -> Option<Event> {
    Some(Event {
        revision: number(&value["revision"])?,
        part: number(&value["part"])?,
        set: value["set"].as_str()?.to_owned(),
        version: number(&value["version"])?,
        value: value["value"].as_str()?.to_owned(),
    })
}

/// Returns the commits that were acknowledged to clients: versions that they wrote, and grants that they held. A
/// holder's token names the entry that granted its lease.
fn committed(records: &[Record]) -> Vec<Committed> {
    let writes = records.iter().filter(|record| [op::WRITE, op::ONCE].contains(&record.op.as_str()));
    let mut committed = Vec::new();
    for write in writes.filter(|write| write.outcome == Outcome::Ok) {
        let (sets, versions) = (write.input["sets"].as_array(), write.output["versions"].as_array());
        for (set, version) in sets.into_iter().flatten().zip(versions.into_iter().flatten()) {
            if let (Some(revision), Some(set), Some(version)) = (write.revision, set["set"].as_str(), number(version)) {
                committed.push(Committed { revision, set: set.to_owned(), version });
            }
        }
    }
    let granted = |hold: &Record| {
        let token = hold.number("token")?;
        let revision = FencingToken(token).revision().0;
        Some(Committed { revision, set: lease_set(&hold.object), version: token })
    };
    committed.extend(of_kind(records, op::HOLD).filter_map(granted));
    committed
}

/// A version that readers see is durable after this time, however busy the disk is.
const DURABLE_AFTER_NS: u64 = 10_000_000_000;

/// Returns when members' disks were rolled back.
fn rollbacks(records: &[Record]) -> Vec<DiskRollback> {
    let goes_back = |record: &&Record| match &*record.object {
        _ if record.op != op::FAULT => false,
        // Even if nothing was lost that its peers had recorded.
        op::LOST_FSYNC => true,
        op::POWER => record.outcome != Outcome::Failed,
        _ => false,
    };
    let lost = records.iter().filter(goes_back);
    // A power loss also takes what readers saw before it was durable. If syncs are lost, nothing is durable.
    let durable_until =
        |record: &Record| if record.object == op::POWER { record.invoke.saturating_sub(DURABLE_AFTER_NS) } else { 0 };
    let rollback = |record: &Record| DiskRollback {
        member: record.process.clone(),
        durable_until: durable_until(record),
        from: record.invoke,
        to: record.ret.unwrap_or(u64::MAX),
    };
    lost.map(rollback).collect()
}

fn tree_observations(records: &[Record]) -> Vec<TreeObservation> {
    let to_observation = |record: &Record| {
        let values = record.output["values"].as_array()?.iter();
        Some(TreeObservation {
            member: record.process.clone(),
            set: record.object.clone(),
            at: record.invoke,
            values: values.filter_map(|value| Some(value.as_str()?.to_owned())).collect(),
        })
    };
    of_kind(records, op::DISK).filter_map(to_observation).collect()
}
