//! Checks that a request retried under one idempotency key takes effect exactly once.
//!
//! Each request writes a unique value. The check uses the event history, which is independent of the keys.

use std::collections::BTreeMap;

use super::Outcome;
use super::watch::Event;

/// A request that was sent as often as it took.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    /// The unique value that it writes.
    pub value: String,
    /// How it ended.
    pub outcome: Outcome,
    /// The version in its response.
    pub version: Option<u64>,
}

/// Returns the requests whose effect differs from their response. The event history has each entry once.
#[must_use]
pub fn check(requests: &[Request], event_history: &[Event]) -> Vec<String> {
    let mut effects: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
    for event in event_history {
        effects.entry(&event.value).or_default().push(event.version);
    }
    let violation = |request: &Request| {
        let found = effects.get(request.value.as_str()).map_or(&[][..], Vec::as_slice);
        let Request { value, outcome, version } = request;
        match (outcome, found) {
            (_, [_, _, ..]) => Some(format!("{value} has {} effects: v{found:?}", found.len())),
            (Outcome::Ok, []) => Some(format!("{value} was acknowledged and has no effect")),
            (Outcome::Ok, [actual]) if version.is_some_and(|reported| reported != *actual) => {
                Some(format!("{value} is v{actual}, but its client received v{}", version.unwrap_or_default()))
            }
            (Outcome::Failed, [actual]) => Some(format!("{value} was refused, and is v{actual}")),
            _ => None,
        }
    };
    requests.iter().filter_map(violation).collect()
}
