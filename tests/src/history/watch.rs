//! Checks that watchers receive every event once and in order.
//!
//! A watcher that is notified of a gap starts over. Only unreported gaps are errors.

use std::collections::BTreeMap;

/// A version that a watcher received.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Event {
    /// The entry that made it.
    pub revision: u64,
    /// Its place among that entry's events.
    pub part: u64,
    /// The set.
    pub set: String,
    /// The version.
    pub version: u64,
    /// The written value.
    pub value: String,
}

/// The events that one watcher received, without a reported gap.
#[derive(Debug, Clone, Default)]
pub struct WatchLog {
    /// The watcher's name.
    pub watcher: String,
    /// It should receive every event after this revision.
    pub after: u64,
    /// Up to this revision at least.
    pub until: u64,
    /// In the order of their arrival.
    pub events: Vec<Event>,
}

/// Returns every event that any watcher received, each once and in order.
#[must_use]
pub fn merge_events(watchers: &[WatchLog]) -> Vec<Event> {
    let mut all: Vec<Event> = watchers.iter().flat_map(|watched| watched.events.iter().cloned()).collect();
    all.sort();
    all.dedup();
    all
}

/// An entry that was acknowledged to a client. A lease's grant is treated like a set's version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Committed {
    /// Its revision.
    pub revision: u64,
    /// The set.
    pub set: String,
    /// The version.
    pub version: u64,
}

/// Returns the events that were missing, repeated, reordered, or different between watchers.
#[must_use]
pub fn check(watchers: &[WatchLog], committed: &[Committed]) -> Vec<String> {
    let mut violations = Vec::new();
    let all = merge_events(watchers);
    for pair in all.windows(2) {
        if (pair[0].revision, pair[0].part) == (pair[1].revision, pair[1].part) {
            violations
                .push(format!("revision {} has conflicting events: {:?} and {:?}", pair[0].revision, pair[0], pair[1]));
        }
    }
    let mut versions: BTreeMap<&str, u64> = BTreeMap::new();
    for event in &all {
        let before = versions.insert(&event.set, event.version);
        if before.is_some_and(|before| before >= event.version) {
            violations.push(format!(
                "{} v{} came at revision {}, after v{}",
                event.set,
                event.version,
                event.revision,
                before.unwrap_or_default()
            ));
        }
    }
    for WatchLog { watcher, after, until, events } in watchers {
        for pair in events.windows(2) {
            let (before, next) = ((pair[0].revision, pair[0].part), (pair[1].revision, pair[1].part));
            if before == next {
                violations.push(format!("{watcher} received revision {} twice", next.0));
            } else if before > next {
                violations.push(format!("{watcher} received revision {} after {}", next.0, before.0));
            }
        }
        if let Some(early) = events.iter().find(|event| event.revision <= *after) {
            violations
                .push(format!("{watcher} requested events after {after}, and received revision {}", early.revision));
        }
        let is_due = |revision: u64| revision > *after && revision <= *until;
        for due in all.iter().filter(|event| is_due(event.revision) && !events.contains(event)) {
            violations
                .push(format!("{watcher} did not receive {} v{} at revision {}", due.set, due.version, due.revision));
        }
        for due in committed.iter().filter(|entry| is_due(entry.revision)) {
            let was_received = events
                .iter()
                .any(|event| (event.revision, event.version, &event.set) == (due.revision, due.version, &due.set));
            if !was_received {
                violations.push(format!(
                    "{watcher} did not receive {} v{}, committed at {}",
                    due.set, due.version, due.revision
                ));
            }
        }
    }
    violations.sort();
    violations.dedup();
    violations
}
