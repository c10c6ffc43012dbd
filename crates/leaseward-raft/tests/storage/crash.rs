//! Tests log recovery after repeated power failures, injected at every disk operation.

use std::collections::BTreeMap;
use std::sync::Arc;

use leaseward_raft::codec;
use leaseward_raft::runtime::disk::Disk;
use leaseward_raft::storage::wal::{Record, RecordKind, Recovered, Wal, WalIdentity};
use leaseward_raft::stored::{Entry, LogPosition, Membership, Payload, Vote};
use leaseward_state::{ClusterMillis, Command, Request, SessionId, UnixMillis};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use leaseward_raft::runtime::simulation::SimDisk;

const SEGMENT: u64 = 4096;
pub(crate) const IDENTITY: WalIdentity = WalIdentity { cluster: 7, node: 3 };

/// What the log should hold.
#[derive(Debug, Clone, Default, PartialEq)]
struct Model {
    entries: BTreeMap<u64, Entry>,
    vote: Option<Vote>,
    committed: Option<LogPosition>,
    purged: Option<LogPosition>,
}

enum Operation {
    Append(Vec<Entry>),
    Vote(Vote),
    Committed(LogPosition),
    Truncate(u64),
    Purge(LogPosition),
}

impl Model {
    fn next(&self) -> u64 {
        let last = self.entries.last_key_value().map(|(index, _)| *index);
        last.or(self.purged.map(|purged| purged.index)).map_or(1, |last| last + 1)
    }

    fn apply(&mut self, operation: &Operation) {
        match operation {
            Operation::Append(entries) => {
                self.entries.extend(entries.iter().map(|entry| (entry.position.index, entry.clone())));
            }
            Operation::Vote(vote) => self.vote = Some(*vote),
            Operation::Committed(position) => self.committed = Some(*position),
            Operation::Truncate(from) => drop(self.entries.split_off(from)),
            Operation::Purge(position) => {
                self.purged = Some(*position);
                self.entries = self.entries.split_off(&(position.index + 1));
            }
        }
    }

    fn choose(&self, random: &mut SmallRng) -> Operation {
        let term = self.vote.map_or(1, |vote| vote.term);
        match random.random_range(0..12) {
            0 => Operation::Vote(Vote {
                term: term + 1,
                node: random.random_range(1..4),
                committed: random.random_bool(0.5),
            }),
            1 if self.entries.len() > 3 => {
                let (first, last) = (self.entries.keys().next(), self.entries.keys().next_back());
                Operation::Truncate(random.random_range(*first.expect("some") + 1..=*last.expect("some")))
            }
            2 | 3 if self.entries.len() > 6 => {
                let index = self.entries.keys().nth(random.random_range(0..self.entries.len() / 2)).expect("some");
                Operation::Purge(self.entries[index].position)
            }
            4 if !self.entries.is_empty() => {
                Operation::Committed(self.entries.values().next_back().expect("some").position)
            }
            _ => {
                let first = self.next();
                let count = random.random_range(1..4);
                Operation::Append((first..first + count).map(|index| entry(term, index, random)).collect())
            }
        }
    }
}

fn entry(term: u64, index: u64, random: &mut SmallRng) -> Entry {
    let payload = match random.random_range(0..10) {
        0 => Payload::Blank,
        1 => Payload::Membership(Membership { voters: vec![[index].into()], nodes: BTreeMap::new() }),
        _ => {
            let command = Command::EndSession { session: SessionId(index) };
            let requests = vec![Request::from(command); random.random_range(1..30)];
            Payload::Commands { at: UnixMillis(index), requests, elapsed: ClusterMillis(index) }
        }
    };
    Entry { position: LogPosition { term, node: 1, index }, payload }
}

fn records(operation: &Operation) -> Vec<Record> {
    match operation {
        Operation::Append(entries) => {
            entries.iter().map(|entry| Record::new(RecordKind::Entry, codec::encode(entry))).collect()
        }
        Operation::Vote(vote) => vec![Record::new(RecordKind::Vote, codec::encode(vote))],
        Operation::Committed(position) => vec![Record::new(RecordKind::Committed, codec::encode(&Some(*position)))],
        Operation::Truncate(from) => vec![Record::new(RecordKind::TruncateFrom, codec::encode(from))],
        Operation::Purge(position) => vec![Record::new(RecordKind::PurgeTo, codec::encode(position))],
    }
}

fn read(disk: &SimDisk, wal: &Wal, recovered: &Recovered) -> Model {
    let files = wal.files();
    let mut model = Model {
        entries: BTreeMap::new(),
        vote: recovered.vote,
        committed: recovered.committed,
        purged: recovered.purged,
    };
    for (index, (position, location)) in &recovered.entries {
        let mut bytes = vec![0; location.length as usize];
        files[&location.segment].read_at(&mut bytes, location.offset).expect("readable");
        let entry: Entry = codec::decode("entry", &bytes).expect("intact");
        assert_eq!((entry.position, entry.position.index), (*position, *index));
        model.entries.insert(*index, entry);
    }
    assert!(disk.operations() < u64::MAX);
    model
}

fn members(model: &Model) -> BTreeMap<u64, Membership> {
    let memberships = model.entries.iter().filter_map(|(index, entry)| match &entry.payload {
        Payload::Membership(membership) => Some((*index, membership.clone())),
        _ => None,
    });
    memberships.collect()
}

/// One run: opens and checks the log, then writes until the power fails. Returns the states that may be on disk.
fn run_until_crash(disk: &SimDisk, allowed: &[Model], operations: u64, random: &mut SmallRng) -> Vec<Model> {
    let handle: Arc<dyn Disk> = Arc::new(disk.clone());
    let (mut wal, recovered) = Wal::open(Arc::clone(&handle), IDENTITY, SEGMENT).expect("a log always opens");
    let mut model = read(disk, &wal, &recovered);
    assert!(allowed.contains(&model), "after the crash: {model:#?}\nallowed: {allowed:#?}");
    let recovered_memberships: BTreeMap<_, _> =
        recovered.memberships.into_iter().filter(|(index, _)| *index >= 1).collect();
    assert!(members(&model).iter().all(|(index, membership)| recovered_memberships.get(index) == Some(membership)));
    disk.fail_after(operations);
    loop {
        let operation = model.choose(random);
        let mut after = model.clone();
        after.apply(&operation);
        if random.random_bool(0.2) {
            Wal::prepare_segment(handle.as_ref(), SEGMENT);
        }
        if wal.commit(&records(&operation)).is_err() {
            // The write was not acknowledged: it may be complete or absent.
            return vec![model, after];
        }
        model = after;
        if matches!(operation, Operation::Purge(_)) && wal.remove_purged().is_err() {
            return vec![model];
        }
    }
}

#[test]
fn acknowledged_writes_survive_repeated_power_cuts() {
    for seed in 0..150 {
        let mut random = SmallRng::seed_from_u64(seed);
        let mut disk = SimDisk::default();
        let mut allowed = vec![Model::default()];
        for run in 0..12 {
            let operations = random.random_range(0..120);
            println!("seed {seed} run {run} operations {operations}");
            // The power may fail while the log is opened, too.
            if random.random_bool(0.3) {
                disk.fail_after(random.random_range(0..4));
                Wal::open(Arc::new(disk.clone()), IDENTITY, SEGMENT).ok();
                disk = disk.after_power_cut(random.random());
            }
            allowed = run_until_crash(&disk, &allowed, operations, &mut random);
            disk = disk.after_power_cut(random.random());
        }
    }
}

#[test]
fn a_power_cut_at_each_single_operation_loses_nothing() {
    for cut in 0..200 {
        for seed in 0..4 {
            let mut random = SmallRng::seed_from_u64(99);
            let disk = SimDisk::default();
            Wal::open(Arc::new(disk.clone()), IDENTITY, SEGMENT).expect("a log");
            let allowed = run_until_crash(&disk, &[Model::default()], cut, &mut random);
            let disk = disk.after_power_cut(seed);
            run_until_crash(&disk, &allowed, 10, &mut random);
        }
    }
}

/// After a process crash, the next process sees the unsynced writes. It relies on them and acknowledges them.
#[test]
fn unsynced_writes_of_a_dead_process_are_synced_before_use() {
    for crash_point in 0..200 {
        let mut random = SmallRng::seed_from_u64(99);
        let disk = SimDisk::default();
        Wal::open(Arc::new(disk.clone()), IDENTITY, SEGMENT).expect("a log");
        run_until_crash(&disk, &[Model::default()], crash_point, &mut random);
        disk.only_the_process_died();
        let (wal, recovered) = Wal::open(Arc::new(disk.clone()), IDENTITY, SEGMENT).expect("a log");
        let after_restart = read(&disk, &wal, &recovered);
        for seed in 0..8 {
            let disk = disk.after_power_cut(seed);
            let (wal, recovered) = Wal::open(Arc::new(disk.clone()), IDENTITY, SEGMENT).expect("a log");
            assert_eq!(read(&disk, &wal, &recovered), after_restart, "crash at {crash_point}, seed {seed}");
        }
    }
}

#[test]
fn segments_rotate_and_purged_ones_are_removed() {
    let disk = SimDisk::default();
    let handle: Arc<dyn Disk> = Arc::new(disk.clone());
    let (mut wal, _) = Wal::open(Arc::clone(&handle), IDENTITY, SEGMENT).expect("a log");
    let mut random = SmallRng::seed_from_u64(1);
    let mut model = Model::default();
    let vote = Operation::Vote(Vote { term: 5, node: 2, committed: true });
    wal.commit(&records(&vote)).expect("written");
    model.apply(&vote);
    while wal.segment_count() < 6 {
        let operation = Operation::Append(vec![entry(5, model.next(), &mut random)]);
        wal.commit(&records(&operation)).expect("written");
        model.apply(&operation);
    }
    let operation = Operation::Purge(model.entries.values().nth_back(1).expect("some").position);
    wal.commit(&records(&operation)).expect("written");
    model.apply(&operation);
    assert!(wal.remove_purged().expect("removed").len() >= 4);
    assert!(wal.segment_count() <= 2);
    let names = disk.list().expect("a list");
    assert!(names.iter().filter(|name| name.ends_with(".log")).count() <= 2, "{names:?}");
    drop(wal);
    let (wal, recovered) = Wal::open(handle, IDENTITY, SEGMENT).expect("a log");
    assert_eq!(read(&disk, &wal, &recovered), model, "the vote survives the purge of its segment");
}

#[test]
fn an_entry_larger_than_a_segment_has_a_segment_of_its_size() {
    let disk = SimDisk::default();
    let handle: Arc<dyn Disk> = Arc::new(disk.clone());
    let (mut wal, _) = Wal::open(Arc::clone(&handle), IDENTITY, SEGMENT).expect("a log");
    let requests = vec![Request::from(Command::EndSession { session: SessionId(1) }); 1_000];
    let payload = Payload::Commands { at: UnixMillis(1), requests, elapsed: ClusterMillis(1) };
    let large = Entry { position: LogPosition { term: 1, node: 1, index: 1 }, payload };
    let steps = [Operation::Append(vec![large]), Operation::Append(vec![entry(1, 2, &mut SmallRng::seed_from_u64(1))])];
    let mut model = Model::default();
    for operation in &steps {
        wal.commit(&records(operation)).expect("written");
        model.apply(operation);
    }
    drop(wal);
    let (wal, recovered) = Wal::open(handle, IDENTITY, SEGMENT).expect("a log");
    assert_eq!(read(&disk, &wal, &recovered), model);
}
