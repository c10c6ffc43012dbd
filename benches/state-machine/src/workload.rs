//! Generates encoded log entries, as the clients of the `peers` benchmark cause them. Every run gets the same ones.

use std::collections::{BTreeMap, VecDeque};

use leaseward_raft::codec;
use leaseward_raft::stored::{Entry, LogPosition, Payload};
use leaseward_state::command::Acquire;
use leaseward_state::feature::FEATURE_LEVEL;
use leaseward_state::kv::{Compare, Delete, KeyRange, KvCommand, Op, Put, Target, Txn};
use leaseward_state::limits::REPLIES_KEPT_MAX;
use leaseward_state::{ClusterMillis, Command, LeaseName, Request, RequestKey, SessionId, Term, UnixMillis};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

const CLIENTS: usize = 64;
const KEYS: usize = 10_000;
const LEASES_HELD: usize = 20_480;

/// The pace of the cluster's clock. At this rate, replies are evicted before they expire.
const COMMANDS_PER_MS: u64 = 10;

#[derive(Clone, Copy)]
pub(crate) enum Operation {
    /// Opens a session and acquires a new name, as the library does.
    Acquire,
    /// Ends the oldest of those sessions, which releases its lease.
    Release,
    /// Overwrites a random key with 256 bytes.
    Put,
    /// Puts a new key under the client's etcd lease if the key does not exist, as an etcd client acquires a lock.
    ConditionalPut,
    /// Deletes the oldest of those keys.
    Delete,
}

pub(crate) struct Workload {
    random: SmallRng,
    clients: [u128; CLIENTS],
    sessions: VecDeque<SessionId>,
    locks: VecDeque<KeyRange>,
    revision: u64,
    index: u64,
}

impl Workload {
    /// Returns a workload, and the entries that fill the reply cache and both histories for it.
    pub(crate) fn new() -> (Self, Vec<Vec<u8>>) {
        let mut random = SmallRng::seed_from_u64(1);
        let clients = std::array::from_fn(|_| random.random());
        let mut workload =
            Self { random, clients, sessions: VecDeque::new(), locks: VecDeque::new(), revision: 1, index: 0 };

        let mut entries =
            vec![workload.entry(vec![Command::RaiseFeatureLevel { to: FEATURE_LEVEL, term: Term(1) }.into()])];
        entries.extend(workload.entries(Operation::Put, REPLIES_KEPT_MAX, 256));
        entries.extend(workload.entries(Operation::Acquire, LEASES_HELD, 256));

        let grants = (1..=CLIENTS as i64).map(|id| Command::from(KvCommand::Grant { id, ttl: 60 }).into());
        entries.push(workload.entry(grants.collect()));
        workload.revision += CLIENTS as u64;
        entries.extend(workload.entries(Operation::ConditionalPut, LEASES_HELD, 256));
        (workload, entries)
    }

    pub(crate) fn entries(&mut self, operation: Operation, commands: usize, batch: usize) -> Vec<Vec<u8>> {
        let next = |_| {
            let requests = (0..batch).map(|_| self.request(operation)).collect();
            self.entry(requests)
        };
        (0..commands / batch).map(next).collect()
    }

    fn entry(&mut self, requests: Vec<Request>) -> Vec<u8> {
        self.index += 1;
        let now = self.revision / COMMANDS_PER_MS;
        let payload = Payload::Commands { at: UnixMillis(now), elapsed: ClusterMillis(now), requests };
        codec::encode(&Entry { position: LogPosition { term: 1, node: 1, index: self.index }, payload })
    }

    fn request(&mut self, operation: Operation) -> Request {
        self.revision += 1;
        let command = match operation {
            Operation::Acquire => {
                self.sessions.push_back(SessionId(self.revision));
                let acquire = Acquire {
                    lease: LeaseName::new(format!("lease-{}", self.revision)).expect("the name is valid"),
                    session: SessionId(0),
                    holder: "bench".into(),
                    meta: BTreeMap::new(),
                    lock_delay_ms: 0,
                    wait: false,
                    priority: 0,
                };
                Command::AcquireOpening { name: "bench".into(), ttl_ms: 60_000, acquire }
            }
            Operation::Release => Command::EndSession { session: self.sessions.pop_front().expect("a lease is held") },
            Operation::Put => {
                let key = format!("/bench/{:06}", self.random.random_range(0..KEYS)).into();
                KvCommand::Txn(Op::Put(Put { key, value: vec![b'v'; 256].into(), ..Put::default() }).into()).into()
            }
            Operation::ConditionalPut => {
                let client = self.revision % CLIENTS as u64;
                let keys = KeyRange::one(format!("lock-{client}-{}", self.revision));
                self.locks.push_back(keys.clone());
                let put =
                    Put { key: keys.key.clone(), value: "bench".into(), lease: 1 + client as i64, ..Put::default() };
                let absent = Compare { keys, target: Target::Create(0), ..Compare::default() };
                KvCommand::Txn(Txn { compare: vec![absent], ..Op::Put(put).into() }).into()
            }
            Operation::Delete => {
                let keys = self.locks.pop_front().expect("a lock is held");
                KvCommand::Txn(Op::Delete(Delete { keys, prev_kv: false }).into()).into()
            }
        };
        let key = RequestKey { client: self.clients[self.revision as usize % CLIENTS], sequence: self.revision };
        Request { key: Some(key), ..command.into() }
    }
}
