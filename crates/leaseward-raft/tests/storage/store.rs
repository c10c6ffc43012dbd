//! Runs the same state store tests on sled and in memory.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use leaseward_raft::codec::encoded_len;
use leaseward_raft::limits::STORE_BATCH_RECORDS;
use leaseward_raft::storage::sled_store::SledStore;
use leaseward_raft::storage::store::{AppliedPosition, Change, MemoryStore, StateStore};
use leaseward_raft::stored::LogPosition;
use leaseward_state::lease::{Lease, LeaseState, Waiter};
use leaseward_state::record::{Record, RecordKey, StoredReply};
use leaseward_state::{
    ClusterMillis, FencingToken, LeaseName, MachineName, Reply, RequestKey, Revision, SessionId, SetName,
};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

type Model = BTreeMap<RecordKey, Record>;

fn applied(index: u64) -> AppliedPosition {
    AppliedPosition { position: Some(LogPosition { term: 1, node: 1, index }), ..AppliedPosition::default() }
}

fn lease(waiters: usize) -> Record {
    let waiter = |number: usize| Waiter {
        session: SessionId(number as u64),
        holder: "x".repeat(40),
        priority: 0,
        queued: Revision(number as u64),
        meta: BTreeMap::new(),
        lock_delay_ms: 0,
    };
    Record::Lease(Arc::new(Lease {
        created: Revision(1),
        modified: Revision(2),
        state: LeaseState::Delayed { token: FencingToken(1), delay_ms: 1 },
        waiters: (0..waiters).map(waiter).collect(),
    }))
}

fn key(random: &mut SmallRng) -> RecordKey {
    let name = ["a", "b", "ab", "a/b"][random.random_range(0..4)];
    let number = random.random_range(0..4);
    match random.random_range(0..7) {
        0 => RecordKey::Lease(LeaseName::new(name).expect("a name")),
        1 => RecordKey::Session(SessionId(number * 257)),
        2 => RecordKey::Answer(RequestKey { client: u128::from(number), sequence: number }),
        3 => RecordKey::Ledger(Revision(number), number as u32),
        4 => RecordKey::Sync(
            SetName::new(name.replace('/', "-")).expect("a name"),
            MachineName::new("m").expect("a name"),
        ),
        5 => RecordKey::Program(SessionId(number * 257)),
        _ => RecordKey::Version(SetName::new(name.replace('/', "-")).expect("a name"), number),
    }
}

fn record(random: &mut SmallRng) -> Record {
    if random.random_bool(0.2) {
        return lease(random.random_range(0..1_500));
    }
    let revision = Revision(random.random_range(0..1_000));
    Record::Answer(Arc::new(StoredReply { reply: Reply::Done, revision, until: ClusterMillis(1) }))
}

fn check(store: &mut dyn StateStore, model: &Model, index: u64) {
    let (loaded, records) = store.load().expect("usable").expect("written before");
    assert_eq!(loaded, applied(index));
    assert!(records.into_iter().collect::<Model>() == *model, "other records");
}

/// Random changes; now and then everything is replaced, and the store is opened again.
fn random_changes(mut open: impl FnMut() -> Box<dyn StateStore>) {
    let mut random = SmallRng::seed_from_u64(17);
    let mut store = open();
    assert!(store.load().expect("usable").is_none(), "a new store is empty");
    let mut model = Model::new();
    for index in 1..=150 {
        if random.random_range(0..25) == 0 {
            model = (0..random.random_range(0..30)).map(|_| (key(&mut random), record(&mut random))).collect();
            let records: Vec<_> = model.clone().into_iter().collect();
            store.replace(&records, &applied(index)).expect("usable");
        } else {
            let changes: BTreeMap<RecordKey, Option<Record>> = (0..random.random_range(1..8))
                .map(|_| (key(&mut random), random.random_bool(0.7).then(|| record(&mut random))))
                .collect();
            let changes: Vec<Change> = changes.into_iter().collect();
            store.write(&changes, &applied(index)).expect("usable");
            for (key, record) in changes {
                match record {
                    Some(record) => model.insert(key, record),
                    None => model.remove(&key),
                };
            }
        }
        if index % 10 == 0 {
            store.make_durable().expect("usable");
            drop(store);
            store = open();
            check(store.as_mut(), &model, index);
        }
    }
}

/// A record of many parts leaves nothing behind when it shrinks or is deleted.
fn large_values(mut open: impl FnMut() -> Box<dyn StateStore>) {
    let name = || RecordKey::Lease(LeaseName::new("large").expect("a name"));
    let mut store = open();
    for (index, waiters) in (1..).zip([4_096, 1_000, 0, 4_096, 1]) {
        let record = lease(waiters);
        store.write(&[(name(), Some(record.clone()))], &applied(index)).expect("usable");
        drop(store);
        store = open();
        check(store.as_mut(), &Model::from([(name(), record)]), index);
    }
    store.write(&[(name(), Some(lease(4_096)))], &applied(9)).expect("usable");
    store.write(&[(name(), None)], &applied(10)).expect("usable");
    drop(store);
    check(open().as_mut(), &Model::new(), 10);
}

fn sled(dir: &Path) -> Box<dyn StateStore> {
    let mut store = SledStore::open(dir).expect("it opens");
    // Like a node, load the store before writing to it.
    store.load().expect("usable");
    assert!(!dir.with_extension("bad-0").exists(), "a good store was set aside");
    Box::new(store)
}

#[test]
fn sled_store_matches_the_model() {
    let dir = tempfile::tempdir().expect("a directory");
    random_changes(|| sled(&dir.path().join("state")));
}

#[test]
fn memory_store_matches_the_model() {
    let store = MemoryStore::default();
    random_changes(|| Box::new(store.clone()));
}

/// The simulation rebuilds states from snapshots and logs only as often as this loses them.
#[test]
fn power_cut_loses_unsynced_writes_or_the_entire_memory_store() {
    let mut store = MemoryStore::default();
    store.replace(&[], &applied(3)).expect("written");
    for index in 4..=6 {
        store.write(&events(index, 1), &applied(index)).expect("written");
    }
    let mut outcomes = BTreeMap::new();
    for seed in 0..64 {
        let state = store.after_power_cut(seed).load().expect("usable");
        let index = state.as_ref().and_then(|(applied, _)| applied.position).map_or(0, |at| at.index);
        assert_eq!(state.map_or(0, |(_, records)| records.len() as u64), index.saturating_sub(3), "all of it, or none");
        *outcomes.entry(index).or_insert(0) += 1;
    }
    assert_eq!(outcomes.into_keys().collect::<Vec<_>>(), [0, 3, 4, 5, 6]);
    store.make_durable().expect("durable");
    let left = (0..64).filter_map(|seed| store.after_power_cut(seed).load().expect("usable"));
    assert!(left.map(|(at, _)| at).all(|at| at == applied(6)));
}

#[test]
fn sled_splits_large_records() {
    let dir = tempfile::tempdir().expect("a directory");
    large_values(|| sled(&dir.path().join("state")));
    let store = MemoryStore::default();
    large_values(|| Box::new(store.clone()));
}

/// So many events, from this revision on.
fn events(from: u64, count: usize) -> Vec<Change> {
    let record =
        Record::Answer(Arc::new(StoredReply { reply: Reply::Done, revision: Revision(1), until: ClusterMillis(1) }));
    (from..).take(count).map(|n| (RecordKey::Ledger(Revision(n), 0), Some(record.clone()))).collect()
}

#[test]
fn large_change_is_atomic() {
    let temp = tempfile::tempdir().expect("a directory");
    let mut store = SledStore::open(temp.path()).expect("it opens");
    let (few, many) = (3, 3 * STORE_BATCH_RECORDS + 1);
    store.write(&events(0, few), &applied(1)).expect("usable");
    store.write(&events(few as u64, many), &applied(2)).expect("usable");
    let (loaded, records) = store.load().expect("usable").expect("written before");
    assert_eq!((loaded, records.len()), (applied(2), few + many));
    // An oversized record in the last batch interrupts the write, as a crash would.
    let mut cut = events(10_000, many);
    cut.push((RecordKey::Ledger(Revision(99_999), 0), Some(lease(200_000))));
    store.write(&cut, &applied(3)).expect_err("it is too large");
    drop(store);
    let mut store = SledStore::open(temp.path()).expect("it opens");
    assert_eq!(store.load().expect("usable"), None, "half of a change");
    store.write(&events(0, few), &applied(4)).expect("usable");
    let (loaded, records) = store.load().expect("usable").expect("written before");
    assert_eq!((loaded, records.len()), (applied(4), few), "the interrupted change left no records");
}

#[test]
fn oversized_record_is_refused() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut store = SledStore::open(&dir.path().join("state")).expect("it opens");
    let name = RecordKey::Lease(LeaseName::new("large").expect("a name"));
    store.write(&[(name, Some(lease(80_000)))], &applied(1)).expect_err("six megabytes are too many");
}

#[test]
fn a_store_that_cannot_be_opened_is_set_aside() {
    let dir = tempfile::tempdir().expect("a directory");
    let state = dir.path().join("state");
    for (round, file) in ["db", "conf", "db"].into_iter().enumerate() {
        std::fs::create_dir_all(&state).expect("created");
        std::fs::write(state.join(file), b"this is no database at all, but it is long enough to look like one")
            .expect("written");
        let mut store = SledStore::open(&state).expect("a new one is made");
        assert!(store.load().expect("usable").is_none_or(|(_, records)| records.is_empty()));
        store.write(&[], &applied(1)).expect("usable");
        drop(store);
        let aside = std::fs::read_dir(dir.path()).expect("a list").count() - 1;
        assert!(aside <= round + 1);
        std::fs::remove_dir_all(&state).expect("removed");
    }
    assert!(dir.path().join("state.bad-0").exists(), "the damaged store is kept for inspection");
}

#[test]
fn partial_sled_snapshot_is_removed() {
    let dir = tempfile::tempdir().expect("a directory");
    let state = dir.path().join("state");
    let mut store = sled(&state);
    store.write(&[], &applied(4)).expect("usable");
    store.make_durable().expect("usable");
    drop(store);
    let half = state.join("snap.0000000000000000.generating");
    std::fs::write(&half, b"half").expect("written");
    let mut store = SledStore::open(&state).expect("it opens");
    assert!(!half.exists());
    check(&mut store, &Model::new(), 4);
}

/// After one byte anywhere on the disk is corrupted, the store is complete, is older, or reports the damage.
/// `LEASEWARD_ROT_ROUNDS` sets the number of rounds.
#[test]
fn corrupt_store_is_never_served_and_can_be_used_again() {
    let mut random = SmallRng::seed_from_u64(23);
    let dir = tempfile::tempdir().expect("a directory");
    let intact = dir.path().join("whole");
    let mut store = sled(&intact);
    let (mut model, mut models) = (Model::new(), vec![Model::new()]);
    for index in 1..=20 {
        let changes: BTreeMap<RecordKey, Option<Record>> =
            (0..10).map(|_| (key(&mut random), Some(record(&mut random)))).collect();
        model.extend(changes.clone().into_iter().filter_map(|(key, record)| Some((key, record?))));
        models.push(model.clone());
        store.write(&changes.into_iter().collect::<Vec<_>>(), &applied(index)).expect("usable");
    }
    store.make_durable().expect("usable");
    let db = std::fs::read(intact.join("db")).expect("read");
    let (mut rejected, mut served) = (0, 0);
    let rounds = std::env::var("LEASEWARD_ROT_ROUNDS").map_or(40, |rounds| rounds.parse().expect("a number"));
    for round in 0..rounds {
        let state = dir.path().join(format!("state-{round}"));
        std::fs::create_dir(&state).expect("created");
        for entry in std::fs::read_dir(&intact).expect("a list").flatten().filter(|entry| entry.path().is_file()) {
            std::fs::copy(entry.path(), state.join(entry.file_name())).expect("copied");
        }
        let mut corrupt = db.clone();
        let written = db.iter().rposition(|byte| *byte != 0).expect("something is written");
        corrupt[random.random_range(0..=written)] ^= 1 << random.random_range(0..8);
        std::fs::write(state.join("db"), corrupt).expect("written");

        let mut store = SledStore::open(&state).expect("it opens");
        match store.load() {
            Ok(None) | Err(_) => rejected += 1,
            Ok(Some((at, records))) => {
                let index = at.position.expect("an entry").index as usize;
                assert!(
                    records.into_iter().collect::<Model>() == models[index],
                    "round {round}: not what entry {index} left"
                );
                served += 1;
            }
        }
        let records: Vec<_> = model.clone().into_iter().collect();
        store.replace(&records, &applied(21)).expect("usable");
        check(&mut store, &model, 21);
    }
    println!("{rejected} were reported damaged or empty, {served} served an earlier state");
}

#[test]
fn closed_store_frees_its_file_and_keeps_its_records() {
    let dir = tempfile::tempdir().expect("a directory");
    let state = dir.path().canonicalize().expect("a path").join("state");
    for round in 0..30 {
        let mut store = sled(&state);
        assert_eq!(store.load().expect("usable").map_or(0, |(_, records)| records.len() as u64), 2 * round);
        store.write(&events(2 * round, 1), &applied(2 * round)).expect("usable");
        store.make_durable().expect("usable");
        store.write(&events(2 * round + 1, 1), &applied(2 * round + 1)).expect("usable");
        drop(store);
        SledStore::close_unused(&state);
        let descriptors = std::fs::read_dir("/proc/self/fd").expect("a list").flatten();
        let mut open = descriptors.filter_map(|fd| std::fs::read_link(fd.path()).ok());
        assert_eq!(open.find(|path| path.starts_with(&state)), None, "round {round}");
    }
}

#[test]
fn store_that_cannot_close_blocks_no_other_and_is_replaced() {
    let dir = tempfile::tempdir().expect("a directory");
    let (state, other) = (dir.path().join("state"), dir.path().join("other"));
    let mut store = sled(&state);
    // sled writes a large page to a file of its own. If that fails, it never writes the current buffer.
    std::fs::remove_dir_all(state.join("blobs")).expect("removed");
    // A page is large from 128 KiB. sled applies a batch in random order, so the only pages that it is sure to write
    // are the halves of a split, with 8 values or more. The store divides this record into 128 values.
    let record = lease(40_000);
    assert!(8 * (encoded_len(&record) / 128) > 128 << 10, "the record is too small");
    let large = [(RecordKey::Lease(LeaseName::new("large").expect("a name")), Some(record))];
    let error = store.write(&large, &applied(1)).expect_err("a large page cannot be written");
    assert!(error.to_string().contains("No such file"), "{error}");
    drop(store);
    let (done, finished) = mpsc::channel();
    thread::spawn(move || {
        SledStore::close_unused(&state);
        for dir in [other, state] {
            let mut store = SledStore::open(&dir).expect("it opens");
            assert_eq!(store.load().expect("usable"), None);
            store.replace(&[], &applied(1)).expect("usable");
        }
        done.send(()).ok();
    });
    finished.recv_timeout(Duration::from_secs(90)).expect("both stores work");
}

#[test]
fn store_with_much_dead_space_is_rewritten_and_keeps_its_records() {
    let dir = tempfile::tempdir().expect("a directory");
    let state = dir.path().join("state");
    let mut changes = events(0, 100);
    changes.push((RecordKey::Lease(LeaseName::new("large").expect("a name")), Some(lease(1_000))));
    sled(&state).write(&changes, &applied(1)).expect("usable");

    // sled never deletes such a file once the page that it held is gone.
    let dead = state.join("blobs/1");
    std::fs::write(&dead, vec![1; 40 << 20]).expect("written");
    let mut store = sled(&state);
    for index in [2, 3] {
        let change = events(1_000 + index, 1);
        store.write(&change, &applied(index)).expect("usable");
        changes.extend(change);
    }
    assert!(!dead.exists());
    assert_eq!(std::fs::read_dir(dir.path()).expect("a list").count(), 1, "a copy is left");

    drop(store);
    SledStore::close_unused(&state);
    let model = changes.into_iter().filter_map(|(key, record)| Some((key, record?))).collect();
    check(sled(&state).as_mut(), &model, 3);
}
