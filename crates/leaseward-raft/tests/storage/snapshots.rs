//! Tests that a damaged snapshot is skipped in favour of an older one.

use std::assert_matches;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use leaseward_raft::storage::snapshot::{SnapshotError, Snapshots};
use leaseward_raft::storage::store::AppliedPosition;
use leaseward_raft::stored::LogPosition;
use leaseward_state::lease::{Lease, LeaseState, Waiter};
use leaseward_state::limits::{META_BYTES_MAX, WAITERS_MAX};
use leaseward_state::record::{Record, RecordKey};
use leaseward_state::{
    ClusterMillis, Command, Entry, FencingToken, LeaseName, Revision, SessionId, State, Term, UnixMillis,
};

fn state(entries: u64) -> State {
    let mut state = State::default();
    for revision in 1..=entries {
        let request = Command::OpenSession { name: "c".into(), ttl_ms: 1_000 }.into();
        state.apply(&Entry {
            revision: Revision(revision),
            term: Term(1),
            at: UnixMillis(revision),
            elapsed: ClusterMillis(0),
            request,
        });
    }
    state
}

fn applied(index: u64) -> AppliedPosition {
    AppliedPosition { position: Some(LogPosition { term: 1, node: 1, index }), ..AppliedPosition::default() }
}

fn newest(dir: &Path) -> Option<u64> {
    let snapshots = Snapshots::open(dir, 5).expect("a directory");
    let (_, head, state) = snapshots.newest().expect("readable")?;
    let index = head.applied.position.expect("a position").index;
    assert_eq!(state.revision(), Revision(index), "the state that belongs to the head");
    Some(index)
}

/// The most waiters that a lease may have, each with the most metadata, in the smallest entries.
#[test]
fn largest_record_round_trips() {
    let letters = || (b'a'..=b'z').map(char::from);
    let pairs = letters().flat_map(|first| letters().map(move |second| format!("{first}{second}")));
    let mut meta: BTreeMap<String, String> =
        letters().map(String::from).chain(pairs).map(|key| (key, String::new())).collect();
    while meta.keys().map(String::len).sum::<usize>() > META_BYTES_MAX {
        meta.pop_last();
    }
    let waiter = |number: u64| Waiter {
        session: SessionId(1),
        holder: format!("{number:0128}"),
        priority: 0,
        queued: Revision(number),
        meta: meta.clone(),
        lock_delay_ms: 0,
    };
    let lease = Lease {
        created: Revision(1),
        modified: Revision(2),
        state: LeaseState::Delayed { token: FencingToken(1), delay_ms: 1 },
        waiters: (0..WAITERS_MAX as u64).map(waiter).collect(),
    };
    let name = LeaseName::new("l").expect("a name");
    let record = (RecordKey::Lease(name.clone()), Record::Lease(Arc::new(lease.clone())));
    let state = State::restore(state(3).records().chain([record]).collect::<Vec<_>>()).expect("intact");
    let dir = tempfile::tempdir().expect("a directory");
    let snapshots = Snapshots::open(dir.path(), 5).expect("a directory");
    snapshots.write(&state, &applied(3)).expect("written");
    let (.., read) = snapshots.newest().expect("readable").expect("it is intact");
    assert!(read.lease(&name) == Some(&lease), "another lease");
}

#[test]
fn two_are_kept_and_the_newest_intact_one_is_used() {
    let dir = tempfile::tempdir().expect("a directory");
    assert_eq!(newest(dir.path()), None);
    let snapshots = Snapshots::open(dir.path(), 5).expect("a directory");
    let files: Vec<_> =
        [3, 9, 12].map(|index| snapshots.write(&state(index), &applied(index)).expect("written").path).into();
    assert!(!files[0].exists() && files[1].exists() && files[2].exists());
    assert_eq!(newest(dir.path()), Some(12));

    let intact = std::fs::read(&files[2]).expect("readable");
    let step = (intact.len() / 60).max(1);
    for cut in (0..intact.len()).step_by(step) {
        std::fs::write(&files[2], &intact[..cut]).expect("written");
        assert_eq!(newest(dir.path()), Some(9), "cut at {cut}");
    }
    for at in (0..intact.len()).step_by(7) {
        let mut bytes = intact.clone();
        bytes[at] ^= 0x04;
        std::fs::write(&files[2], &bytes).expect("written");
        assert_eq!(newest(dir.path()), Some(9), "byte {at}");
    }
    let mut longer = intact.clone();
    longer.push(0);
    std::fs::write(&files[2], &longer).expect("written");
    assert_eq!(newest(dir.path()), Some(9), "a byte too many");
    std::fs::write(&files[1], b"").expect("written");
    assert_eq!(newest(dir.path()), None, "no snapshot is intact");
    std::fs::write(&files[2], &intact).expect("written");
    assert_eq!(newest(dir.path()), Some(12));
}

#[test]
fn a_snapshot_of_another_cluster_is_not_read() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = Snapshots::open(dir.path(), 6).expect("a directory").write(&state(2), &applied(2)).expect("written");
    let result = Snapshots::open(dir.path(), 5).expect("a directory").read(&file.path);
    assert_matches!(result, Err(SnapshotError::Unfit(_)));
    assert_eq!(newest(dir.path()), None);
}

#[test]
fn crash_during_a_write_keeps_older_snapshots() {
    let dir = tempfile::tempdir().expect("a directory");
    let snapshots = Snapshots::open(dir.path(), 5).expect("a directory");
    snapshots.write(&state(4), &applied(4)).expect("written");
    std::fs::write(dir.path().join("writing.tmp"), b"half").expect("written");
    std::fs::write(snapshots.incoming("1-9"), b"half").expect("written");
    assert_eq!(newest(dir.path()), Some(4));
    assert!(!dir.path().join("writing.tmp").exists(), "a partial snapshot still takes space");
    // The next snapshot's name is already taken.
    let occupied = dir.path().join(format!("snapshot-{:020}-{:020}.lws", 5, 1));
    std::fs::create_dir_all(occupied.join("in-the-way")).expect("created");
    snapshots.write(&state(5), &applied(5)).expect_err("there is no name for it");
    assert!(!dir.path().join("writing.tmp").exists(), "a refused snapshot still takes space");
    std::fs::remove_dir_all(occupied).expect("gone");
    snapshots.forget_incoming("2-2").expect("removed");
    assert!(!snapshots.incoming("1-9").exists());
}
