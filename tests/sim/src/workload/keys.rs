//! Runs the workload of [`leaseward_test_support::keys`] on a voter. It enters the replica where the etcd API does.

use std::sync::Arc;
use std::time::Duration;

use leaseward_raft::Replica;
use leaseward_raft::net::wire::{Renewal, Renewed};
use leaseward_state::kv::{
    Compare, Delete, KeyRange, KeyValue, KvCommand, KvError, Op, OpResult, Put, Range, Relation, Target, Txn,
    TxnOutcome,
};
use leaseward_state::propose::{NotCommitted, Propose};
use leaseward_state::{Command, Reply, State};
use leaseward_test_support::keys::{END, Entry, KEYS, Observation, Outcome, Request, Response, Write};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::pause;
use crate::checker::Checker;
use crate::clocks::{MS, WorldTime};
use crate::host::Host;

/// The TTL of leases, in seconds.
const TTL: i64 = 2;

/// How long a holder relies on a lease. The margin allows for the rates of the clocks.
const VALID_FOR: WorldTime = TTL as WorldTime * 990 * MS;

/// Starts a voter's clients.
pub(crate) fn start(host: &Arc<Host>, checker: &Checker, replica: &Replica) {
    let worker = || {
        let seed = leaseward_raft::runtime::random::between(Duration::ZERO, Duration::from_secs(3_600));
        let random = SmallRng::seed_from_u64(seed.as_nanos() as u64);
        Worker { host: Arc::clone(host), checker: checker.clone(), replica: replica.clone(), random }
    };
    tokio::spawn(worker().transact());
    tokio::spawn(worker().lock());
    tokio::spawn(worker().watch());
}

struct Worker {
    host: Arc<Host>,
    checker: Checker,
    replica: Replica,
    random: SmallRng,
}

impl Worker {
    async fn transact(mut self) {
        let mut last = Response::default();
        while !self.checker.is_stopped() {
            let request = Request::draw(&last, self.unique(), &mut |below| self.random.random_range(0..below));
            last = self.send(request).await.unwrap_or(last);
            if self.random.random_ratio(1, 100) {
                self.number(KvCommand::Compact { revision: self.checker.key_cursor(self.host.id()) }).await;
            }
            pause(20, 200).await;
        }
    }

    /// Takes a lock under a new lease. Then it either revokes the lease, or renews it for a while and abandons it.
    async fn lock(mut self) {
        while !self.checker.is_stopped() {
            pause(200, 800).await;
            let until = self.host.now() + VALID_FOR;
            let Some(lease) = self.number(KvCommand::Grant { id: 0, ttl: TTL }).await else { continue };
            let request = Request::lock(self.unique(), lease);
            if !self.send(request).await.is_some_and(|response| response.wrote) {
                continue;
            }
            self.checker.count("key locks taken");
            if self.checker.counted("key locks taken") % 2 == 1 {
                if let Some(revision) = self.number(KvCommand::Revoke { id: lease }).await {
                    self.checker.observe_keys(Observation::Ended { lease, revision });
                }
                continue;
            }
            self.checker.observe_keys(Observation::Renewed { lease, until });
            for _ in 0..self.random.random_range(1..4) {
                pause(300, 700).await;
                self.renew(lease).await;
            }
        }
    }

    async fn renew(&self, lease: i64) {
        let until = self.host.now() + VALID_FOR;
        let Some(session) = self.state().kv().lease(lease).map(|lease| lease.session) else { return };
        let renewed = self.replica.renew(vec![Renewal { session, known: session.opened() }]).await;
        if let Some([Renewed::Alive { .. }]) = renewed.as_deref() {
            self.checker.count("key leases renewed");
            self.checker.observe_keys(Observation::Renewed { lease, until });
        }
    }

    async fn watch(mut self) {
        let mut keys = self.replica.keys();
        loop {
            let (state, mut after) = (keys.state(), self.checker.key_cursor(self.host.id()));
            while after < state.kv().revision() {
                after =
                    match state.kv().changes(&all_keys(0).keys, after + 1, false, self.random.random_range(1..2_000)) {
                        Ok(changes) => {
                            let (at, until) = (self.host.now(), changes.next - 1);
                            let events = changes.events.iter().map(|event| entry(&event.kv)).collect();
                            self.checker.observe_keys(Observation::Events {
                                at,
                                end: END.into(),
                                after,
                                until,
                                events,
                            });
                            until
                        }
                        Err(KvError::Compacted(revision)) if revision > after + 1 => {
                            self.checker.count("key watchers compacted");
                            revision - 1
                        }
                        Err(error) => {
                            return self.checker.violated(self.host.now(), &format!("a watch failed: {error}"));
                        }
                    };
            }
            self.checker.move_key_cursor(self.host.id(), after);
            if !keys.changed().await {
                return;
            }
        }
    }

    async fn send(&self, request: Request) -> Option<Response> {
        // This is recorded first, because the host may crash during the call.
        let call = Observation::Call { sent: self.host.now(), request: request.clone(), outcome: Outcome::Unknown };
        let index = self.checker.observe_keys(call);
        let result = self.serve(request).await;
        self.checker.end_key_call(index, result.clone().map_or_else(|failure| failure, Outcome::Done));
        result.ok()
    }

    async fn serve(&self, request: Request) -> Result<Response, Outcome> {
        let (revision, wrote, range) = match request {
            Request::Read(past) => {
                let state = self.replica.read().await.map_err(|_| Outcome::Unknown)?.state;
                let range = state.kv().range(&all_keys(past)).map_err(|_| Outcome::Refused)?;
                self.checker.count("key reads");
                (range.revision, false, range)
            }
            Request::Write(write) => {
                let txn = transaction(&write);
                let reply = self.propose(KvCommand::Txn(txn.clone())).await?;
                let outcome = TxnOutcome::of(&reply).map_err(|_| Outcome::Refused)?;
                let mut result = self.state().kv().result_of(&txn, outcome).map_err(|_| Outcome::Unknown)?;
                let Some(OpResult::Range(range)) = result.results.pop() else { panic!("{write:?} read no keys") };
                self.checker.count(if result.succeeded { "key writes" } else { "key conflicts" });
                (result.revision, result.succeeded, range)
            }
        };
        Ok(Response { at: self.host.now(), revision, wrote, entries: range.kvs.iter().map(|kv| entry(kv)).collect() })
    }

    async fn propose(&self, command: KvCommand) -> Result<Reply, Outcome> {
        match self.replica.propose(Command::from(command).into()).await {
            Ok(committed) => Ok(committed.reply),
            Err(NotCommitted::Unknown) => Err(Outcome::Unknown),
            Err(NotCommitted::NoLeader | NotCommitted::Rejected(_)) => Err(Outcome::Refused),
        }
    }

    async fn number(&self, command: KvCommand) -> Option<i64> {
        self.propose(command).await.ok()?.kv_number().ok()
    }

    fn state(&self) -> Arc<State> {
        Arc::clone(&self.replica.published().borrow().state)
    }

    fn unique(&mut self) -> String {
        format!("{}-{:x}", self.host.now(), self.random.random::<u32>())
    }
}

fn all_keys(revision: i64) -> Range {
    Range { keys: KeyRange { key: KEYS[0].into(), end: END.into() }, revision, ..Range::default() }
}

pub(crate) fn put(key: &str, value: &str, lease: i64) -> Op {
    Op::Put(Put { key: key.into(), value: value.into(), lease, ..Put::default() })
}

fn transaction(write: &Write) -> Txn {
    let compare = write.compare.iter().map(|(key, modified)| Compare {
        keys: KeyRange::one(key.as_bytes()),
        relation: Relation::Equal,
        target: Target::Mod(*modified),
    });
    let puts = write.puts.iter().map(|key| put(key, &write.value, write.lease));
    let delete =
        write.delete.iter().map(|key| Op::Delete(Delete { keys: KeyRange::one(key.as_bytes()), prev_kv: false }));
    let read = vec![Op::Range(all_keys(0))];
    Txn { compare: compare.collect(), success: puts.chain(delete).chain(read.clone()).collect(), failure: read }
}

fn entry(kv: &KeyValue) -> Entry {
    let [key, value] = [&kv.key, &kv.value].map(|bytes| String::from_utf8_lossy(bytes).into_owned());
    Entry { key, value, created: kv.create_revision, modified: kv.mod_revision, version: kv.version, lease: kv.lease }
}
