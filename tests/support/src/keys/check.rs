//! Checks the observations of the key-value workload against a model of the store.
//!
//! The watch events propose an order of the writes. The history is linearizable if that order explains every response
//! and respects real time, so no search is needed. Each check returns its first anomaly, which may cause many more.

use std::collections::BTreeMap;

use super::{END, Entry, FIRST_REVISION, Observation, Outcome, QUEUE, Request, Write};

type Store = BTreeMap<String, Entry>;

/// Returns the events of each revision, as a watcher of all keys first received them.
fn events_by_revision(history: &[Observation]) -> BTreeMap<i64, &[Entry]> {
    let mut event_history = BTreeMap::new();
    for observation in history {
        if let Observation::Events { end, events, .. } = observation
            && end == END
        {
            for events in events.chunk_by(|one, next| one.modified == next.modified) {
                event_history.entry(events[0].modified).or_insert(events);
            }
        }
    }
    event_history
}

/// Checks that all watchers received the same events, with no gap, repeat, reordering or split revision.
///
/// # Errors
/// The first anomaly.
pub fn check_watches(history: &[Observation]) -> Result<(), String> {
    let event_history = events_by_revision(history);
    let last = event_history.keys().last().copied().unwrap_or(FIRST_REVISION);
    if let Some(missing) = (FIRST_REVISION + 1..last).find(|revision| !event_history.contains_key(revision)) {
        return Err(format!("no watcher received revision {missing}"));
    }
    for observation in history {
        let Observation::Events { end, after, until, events, .. } = observation else { continue };
        if until < after {
            return Err(format!("a watcher went back from revision {after} to {until}"));
        }
        let due =
            event_history.range(after + 1..until + 1).flat_map(|(_, events)| *events).filter(|event| event.key < *end);
        // A lease may expire after the watchers of all keys have stopped.
        if !due.eq(events.iter().filter(|event| event.modified <= last)) {
            let received: Vec<_> = events.iter().map(|event| (event.modified, &event.key)).take(20).collect();
            return Err(format!("a watcher went from revision {after} to {until} with the wrong events: {received:?}"));
        }
    }
    Ok(())
}

/// Checks that the calls are linearizable, that keys last exactly as long as their leases, and that a lock has one
/// holder at a time. The watchers must have reached the revision of every response.
///
/// # Errors
/// The first anomaly.
pub fn check_calls(history: &[Observation]) -> Result<(), String> {
    let (replay, observed) = (Replay::from_history(history)?, ObservedRevisions::from_history(history));
    for observation in history {
        let checked = match observation {
            Observation::Call { sent, request, outcome } => replay.explain(request, outcome, observed.before(*sent)),
            Observation::Renewed { lease, until } => require(
                replay.lease_ends.get(lease).is_none_or(|end| *end > observed.before(*until)),
                "a lease lost its keys before its TTL had passed",
            ),
            Observation::Ended { lease, revision } => replay.at(*revision).and_then(|store| {
                require(store.values().all(|entry| entry.lease != *lease), "a key outlasted its lease")
            }),
            Observation::Events { .. } | Observation::Held { .. } => Ok(()),
        };
        checked.map_err(|error| format!("{error}: {observation:?}"))?;
    }
    check_holders(history)
}

fn check_holders(history: &[Observation]) -> Result<(), String> {
    let held = history.iter().filter_map(|observation| match observation {
        Observation::Held { from, until, key } if from < until => Some((*from, *until, key)),
        _ => None,
    });
    let mut held: Vec<_> = held.collect();
    held.sort_unstable();
    match held.windows(2).find(|pair| pair[1].0 < pair[0].1) {
        Some(pair) => Err(format!("two clients held the lock at once: {pair:?}")),
        None => Ok(()),
    }
}

fn require(holds: bool, message: &'static str) -> Result<(), &'static str> {
    if holds { Ok(()) } else { Err(message) }
}

/// The highest revision that any client had seen, by time.
struct ObservedRevisions(Vec<(u64, i64)>);

impl ObservedRevisions {
    fn from_history(history: &[Observation]) -> Self {
        let observed = history.iter().filter_map(|observation| match observation {
            Observation::Call { outcome: Outcome::Done(response), .. } => Some((response.at, response.revision)),
            Observation::Events { at, until, .. } => Some((*at, *until)),
            _ => None,
        });
        let (mut observed, mut highest) = (observed.collect::<Vec<_>>(), FIRST_REVISION);
        observed.sort_unstable();
        for (_, revision) in &mut observed {
            highest = highest.max(*revision);
            *revision = highest;
        }
        Self(observed)
    }

    fn before(&self, time: u64) -> i64 {
        self.0[..self.0.partition_point(|(at, _)| *at < time)].last().map_or(FIRST_REVISION, |(_, revision)| *revision)
    }
}

/// The model's states, and the revisions at which values were written and leases ended.
#[derive(Default)]
struct Replay<'a> {
    stores: BTreeMap<i64, Store>,
    written: BTreeMap<&'a str, i64>,
    lease_ends: BTreeMap<i64, i64>,
}

impl<'a> Replay<'a> {
    /// Requires each revision to be the whole effect of one write, or of the end of one lease.
    fn from_history(history: &'a [Observation]) -> Result<Self, String> {
        let writes = history.iter().filter_map(|observation| match observation {
            Observation::Call { request: Request::Write(write), .. } => Some((&write.value, write)),
            _ => None,
        });
        let (writes, mut replay, mut store) = (writes.collect::<BTreeMap<_, _>>(), Self::default(), Store::new());
        replay.stores.insert(FIRST_REVISION, Store::new());
        for (revision, events) in events_by_revision(history) {
            let write = writes.get(&events[0].value);
            let expected = match write {
                // The services choose these writes, and `check_holders` checks their effect.
                _ if events.iter().all(|event| event.key.starts_with(QUEUE)) => Some(events.to_vec()),
                Some(write) => {
                    let is_first = replay.written.insert(&write.value, revision).is_none();
                    let may_apply = is_first && holds(write, &store) && !replay.lease_ends.contains_key(&write.lease);
                    may_apply.then(|| effect(write, &store, revision))
                }
                None => store.get(&events[0].key).filter(|first| first.lease != 0).map(|first| {
                    replay.lease_ends.insert(first.lease, revision);
                    let attached = store.values().filter(|entry| entry.lease == first.lease);
                    attached.map(|entry| deletion(entry, revision)).collect()
                }),
            };
            if expected.as_deref() != Some(events) {
                return Err(format!("revision {revision} has {events:?}, but {write:?} should give {expected:?}"));
            }
            store.extend(events.iter().map(|event| (event.key.clone(), event.clone())));
            store.retain(|_, entry| entry.version > 0);
            replay.stores.insert(revision, store.clone());
        }
        Ok(replay)
    }

    fn at(&self, revision: i64) -> Result<&Store, &'static str> {
        self.stores.get(&revision).ok_or("no watcher received the revision of a response")
    }

    /// `floor` is the highest revision that was known when the request was sent.
    fn explain(&self, request: &Request, outcome: &Outcome, floor: i64) -> Result<(), &'static str> {
        let written = match request {
            Request::Write(write) => self.written.get(write.value.as_str()).copied(),
            Request::Read(_) => None,
        };
        require(written.is_none_or(|revision| revision > floor), "a write took effect before it was sent")?;
        let response = match outcome {
            Outcome::Done(response) => response,
            Outcome::Refused => return require(written.is_none(), "a refused write took effect"),
            Outcome::Unknown => return Ok(()),
        };
        require(response.revision >= floor, "a response is stale")?;
        let store = self.at(if let Request::Read(past @ 1..) = request { *past } else { response.revision })?;
        require(written == response.wrote.then_some(response.revision), "a write's effect differs from its response")?;
        if let Request::Write(write) = request {
            require(response.wrote || !holds(write, store), "a true comparison failed")?;
        }
        require(store.values().eq(&response.entries), "a read differs from the store at its revision")
    }
}

fn holds(write: &Write, store: &Store) -> bool {
    write.compare.iter().all(|(key, modified)| store.get(key).map_or(0, |entry| entry.modified) == *modified)
}

fn effect(write: &Write, store: &Store, modified: i64) -> Vec<Entry> {
    let puts = write.puts.iter().map(|key| {
        let (created, version) = store.get(key).map_or((modified, 1), |old| (old.created, old.version + 1));
        Entry { key: key.clone(), value: write.value.clone(), created, modified, version, lease: write.lease }
    });
    puts.chain(write.delete.iter().filter_map(|key| Some(deletion(store.get(key)?, modified)))).collect()
}

fn deletion(entry: &Entry, modified: i64) -> Entry {
    Entry { key: entry.key.clone(), modified, ..Entry::default() }
}
