//! Commands, polls and records, with the CBOR documents in them, from their bytes to their effect on a state.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use leaseward_raft::codec;
use leaseward_state::doc::Doc;
use leaseward_state::named_polls::NamedPoll;
use leaseward_state::record::{Record, RecordKey};
use leaseward_state::{ClusterMillis, Command, Entry, State, Term, UnixMillis};

use crate::recorded::golden;

/// The term of the golden commands.
const TERM: Term = Term(2);

/// The state after those golden commands that delete no record.
static BASE: LazyLock<State> = LazyLock::new(|| {
    let empty = State::default();
    golden!("command").iter().fold(empty, |state, bytes| {
        let next = apply(&state, codec::decode("command", bytes).expect("a golden command decodes"));
        let keeps_all = state.keys().all(|key| next.record(&key).is_some());
        if keeps_all { next } else { state }
    })
});

pub(crate) fn run(bytes: &[u8]) -> bool {
    let read = |bytes: &[u8]| command(bytes) | poll(bytes) | record(bytes);
    read(bytes) || with_length(bytes).is_some_and(|bytes| read(&bytes))
}

/// Corrects the length of a document that follows a variant number and a feature level.
fn with_length(bytes: &[u8]) -> Option<Vec<u8>> {
    let body = bytes.get(16..)?;
    Some([&bytes[..8], &(body.len() as u64).to_le_bytes(), body].concat())
}

fn apply(state: &State, command: Command) -> State {
    let (mut state, revision) = (state.clone(), state.revision().next());
    let entry = Entry { revision, term: TERM, at: UnixMillis(0), elapsed: ClusterMillis(0), request: command.into() };
    let _ = state.apply(&entry);
    state
}

fn command(bytes: &[u8]) -> bool {
    let Ok(command) = codec::decode::<Command>("command", bytes) else { return false };
    let state = apply(&BASE, command);
    assert_eq!(state.check_invariants(), Ok(()));
    let restored = State::restore(state.records()).expect("a node can load the state that it stored");
    assert!(restored.records().eq(state.records()), "a restart changes the state");
    true
}

fn poll(bytes: &[u8]) -> bool {
    let Ok((_variant, document)) = codec::decode::<(u32, Doc<NamedPoll>)>("poll", bytes) else { return false };
    let Ok(poll) = document.get() else { return false };
    let _ = (poll.rules().has_update(&BASE), poll.rules().topics_in(&BASE), poll.respond(&BASE));
    true
}

/// Loads the base state with one record added or replaced.
fn record(bytes: &[u8]) -> bool {
    let Ok((key, record)) = codec::decode::<(RecordKey, Record)>("record", bytes) else { return false };
    let mut records: BTreeMap<_, _> = BASE.records().collect();
    records.insert(key, record);
    if let Ok(state) = State::restore(records) {
        assert!(State::restore(state.records()).is_ok(), "a loaded state cannot be loaded again");
    }
    true
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let polls: Vec<_> = golden!("ask").into_iter().filter(|request| poll(request)).collect();
    assert!(!polls.is_empty(), "no golden request is a poll");
    let records: Vec<_> = BASE.records().map(|record| codec::encode(&record)).collect();
    [golden!("command"), golden!("key_record"), polls, records].concat()
}
