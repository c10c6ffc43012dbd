//! The checks accept a valid history, and reject it after any one defect is added.

use super::*;

fn locked(value: &str, lease: i64, modified: i64) -> Vec<Entry> {
    let entry = Entry { value: value.into(), created: modified, modified, version: 1, lease, ..Entry::default() };
    ["d", "e"].map(|key| Entry { key: key.into(), ..entry.clone() }).to_vec()
}

fn freed(modified: i64) -> Vec<Entry> {
    ["d", "e"].map(|key| Entry { key: key.into(), modified, ..Entry::default() }).to_vec()
}

fn call(sent: u64, request: Request, revision: i64, wrote: bool, entries: Vec<Entry>) -> Observation {
    Observation::Call { sent, request, outcome: Outcome::Done(Response { at: sent + 1, revision, wrote, entries }) }
}

fn events(after: i64, until: i64, events: Vec<Entry>) -> Observation {
    Observation::Events { at: 10 * until as u64, end: END.into(), after, until, events }
}

/// A lock is taken and expires, and a request with an unknown outcome takes it again.
fn valid_and(more: Vec<Observation>) -> Vec<Observation> {
    let valid = vec![
        call(10, Request::lock("x".into(), 7), 2, true, locked("x", 7, 2)),
        call(10, Request::Read(0), 1, false, vec![]),
        call(12, Request::lock("y".into(), 8), 2, false, locked("x", 7, 2)),
        Observation::Call { sent: 12, request: Request::lock("z".into(), 9), outcome: Outcome::Unknown },
        Observation::Renewed { lease: 7, until: 29 },
        Observation::Ended { lease: 7, revision: 3 },
        events(1, 3, [locked("x", 7, 2), freed(3)].concat()),
        events(3, 4, locked("z", 9, 4)),
        events(4, 4, vec![]),
        call(41, Request::Read(2), 4, false, locked("x", 7, 2)),
    ];
    [valid, more].concat()
}

#[test]
fn defects_of_watches_are_found() {
    assert_eq!(check_watches(&valid_and(vec![])), Ok(()));
    for (defect, observation) in [
        ("gap", events(1, 3, freed(3))),
        ("gap in all watchers", events(4, 6, freed(6))),
        ("repeat", events(3, 3, freed(3))),
        ("reordering", events(1, 3, [freed(3), locked("x", 7, 2)].concat())),
        ("split revision", events(2, 3, freed(3)[..1].to_vec())),
        ("other value", events(1, 2, locked("y", 7, 2))),
        ("early progress", events(2, 3, vec![])),
        ("old progress", events(3, 2, vec![])),
    ] {
        assert!(check_watches(&valid_and(vec![observation])).is_err(), "{defect}");
    }
}

#[test]
fn defects_of_calls_are_found() {
    assert_eq!(check_calls(&valid_and(vec![])), Ok(()));
    let lock = |lease| Request::lock("w".into(), lease);
    let applied = |sent, lease, outcome| {
        let events = events(4, 6, [freed(5), locked("w", lease, 6)].concat());
        vec![Observation::Call { sent, request: lock(lease), outcome }, events]
    };
    assert_eq!(check_calls(&valid_and(applied(50, 5, Outcome::Unknown))), Ok(()));
    for (defect, more) in [
        ("stale read", vec![call(12, Request::Read(0), 1, false, vec![])]),
        ("read behind a watcher", vec![call(31, Request::Read(0), 2, false, locked("x", 7, 2))]),
        ("wrong read", vec![call(12, Request::Read(0), 2, false, vec![])]),
        ("lost write", vec![call(12, lock(5), 4, true, locked("w", 5, 4))]),
        ("false conflict", vec![call(12, lock(5), 3, false, vec![])]),
        ("two holders", vec![events(4, 5, locked("y", 8, 5))]),
        ("write from the future", applied(70, 5, Outcome::Unknown)),
        ("refused write", applied(50, 5, Outcome::Refused)),
        ("write under an ended lease", applied(50, 7, Outcome::Unknown)),
        ("partial expiry", vec![events(4, 5, freed(5)[..1].to_vec())]),
        ("early expiry", vec![Observation::Renewed { lease: 7, until: 31 }]),
        ("orphaned key", vec![Observation::Ended { lease: 9, revision: 4 }]),
    ] {
        assert!(check_calls(&valid_and(more)).is_err(), "{defect}");
    }
}

#[test]
fn two_holders_of_the_lock_are_found() {
    let held = |from, until| Observation::Held { from, until, key: format!("{QUEUE}/{from}") };
    assert_eq!(check_calls(&valid_and(vec![held(5, 9), held(1, 5)])), Ok(()));
    assert!(check_calls(&valid_and(vec![held(5, 9), held(1, 6)])).unwrap_err().contains("at once"));
}
