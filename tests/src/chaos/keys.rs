//! Runs the key-value workload of [`leaseward_test_support::keys`] through the etcd API, over gRPC.
//!
//! No request is retried. A watcher resumes after the last event or progress notification, as etcd's clients do.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use leaseward_test_support::keys::{
    END, Entry, FIRST_REVISION, KEYS, Observation, Outcome, QUEUE, Request, Response, Write,
};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;
use tokio::task::LocalSet;
use tokio::time::{Instant, sleep, timeout};

use super::{ClientContext, HEALED_WITHIN};
use crate::etcd::{Client, Status, pb};
use crate::history::{Record, op};
use crate::stamps::boot_ns;

const RESPONSE_WITHIN: Duration = Duration::from_secs(3);

/// The gRPC codes which promise that a request has no effect.
const REFUSALS: [u32; 4] = [3, 5, 8, 11];

/// The state that the workload's clients share.
#[derive(Debug, Default)]
pub(super) struct Shared {
    addresses: Vec<SocketAddr>,
    /// Whether a client also fills the log, so that a node needs a snapshot after a short absence.
    fills_log: bool,
    /// The highest revision of any response. Each watcher must reach it.
    max_revision: AtomicI64,
    /// The highest revision that a watcher of all keys has reached.
    watched: AtomicI64,
}

impl Shared {
    pub(super) fn new(addresses: Vec<SocketAddr>, fills_log: bool) -> Arc<Self> {
        Arc::new(Self { addresses, fills_log, ..Self::default() })
    }
}

/// Starts the clients of one of the two client hosts.
pub(super) fn start(local: &LocalSet, context: &ClientContext, shared: &Arc<Shared>, host: &'static str, first: usize) {
    let worker = |node| {
        let id = context.next_client();
        let random = SmallRng::seed_from_u64(context.seed ^ (u64::from(id) << 32));
        Worker { context: context.clone(), shared: Arc::clone(shared), host, id, random, node, client: None }
    };
    local.spawn_local(context.writes(worker(first).transact()));
    local.spawn_local(context.writes(worker(first + 2).transact()));
    local.spawn_local(context.writes(worker(first + 1).lock()));
    local.spawn_local(context.writes(worker(first + 1).queue()));
    local.spawn_local(worker(first).watch([END, KEYS[1]][first], true));
    for node in (first..shared.addresses.len()).step_by(2) {
        local.spawn_local(worker(node).watch(END, false));
    }
    if shared.fills_log {
        local.spawn_local(worker(first).fill_log());
    }
}

struct Worker {
    context: ClientContext,
    shared: Arc<Shared>,
    host: &'static str,
    id: u32,
    random: SmallRng,
    node: usize,
    client: Option<Client>,
}

impl Worker {
    async fn transact(mut self) {
        let mut last = Response::default();
        while !self.context.should_stop() {
            let request = Request::draw(&last, self.unique(), &mut |below| self.random.random_range(0..below));
            last = self.send(request).await.unwrap_or(last);
            if self.random.random_ratio(1, 100) {
                let revision = self.shared.watched.load(Ordering::Relaxed) - self.random.random_range(0..100);
                let request = pb::CompactionRequest { revision: revision.max(FIRST_REVISION), physical: false };
                let compact = async |client: &Client| client.call("KV/Compact", &request).await;
                self.call::<pb::CompactionResponse>(compact).await.ok();
            }
            self.pause(20, 120).await;
        }
    }

    /// Takes a lock under a new lease. Then it either revokes the lease, or renews it for a while and abandons it.
    async fn lock(mut self) {
        while !self.context.should_stop() {
            self.pause(100, 500).await;
            let sent = boot_ns();
            let Ok(pb::LeaseGrantResponse { id, ttl, .. }) = self.call(async |client| client.grant(2).await).await
            else {
                continue;
            };
            let holds = self.send(Request::lock(self.unique(), id)).await.is_some_and(|response| response.wrote);
            if self.random.random_bool(0.5) {
                let revoke =
                    async |client: &Client| client.call("Lease/LeaseRevoke", &pb::LeaseRevokeRequest { id }).await;
                if let Ok(pb::LeaseRevokeResponse { header }) = self.call(revoke).await {
                    self.record_observation(
                        op::KEY_LEASE,
                        sent,
                        &Observation::Ended { lease: id, revision: self.revision(header) },
                    );
                }
                continue;
            }
            self.renewed(id, sent, ttl);
            for _ in 0..if holds { self.random.random_range(0..6) } else { 0 } {
                self.pause(300, 700).await;
                let (sent, request) = (boot_ns(), pb::LeaseKeepAliveRequest { id });
                let renew = async |client: &Client| client.call("Lease/LeaseKeepAlive", &request).await;
                if let Ok(pb::LeaseKeepAliveResponse { ttl: ttl @ 1.., .. }) = self.call(renew).await {
                    self.renewed(id, sent, ttl);
                }
            }
        }
    }

    /// Waits for a lock through the Lock or the Election service, which share one queue. Then it gives the lock up, or
    /// leaves that to the end of its lease.
    async fn queue(mut self) {
        while !self.context.should_stop() {
            self.pause(20, 200).await;
            let sent = boot_ns();
            let Ok(pb::LeaseGrantResponse { id: lease, ttl, .. }) =
                self.call(async |client| client.grant(3).await).await
            else {
                continue;
            };
            let Some(key) = self.wait_in_queue(lease).await else { continue };
            let (from, valid_until) = (boot_ns(), sent + ttl as u64 * 990_000_000);
            self.pause(50, 400).await;

            let abandons = self.random.random_ratio(1, 8);
            let until = if abandons { valid_until } else { boot_ns().min(valid_until) };
            self.record_observation(
                op::KEY_LEASE,
                sent,
                &Observation::Held { from, until, key: String::from_utf8_lossy(&key).into() },
            );
            if !abandons {
                let request = pb::UnlockRequest { key };
                self.call::<pb::HeaderResponse>(async |client| client.call("/v3lockpb.Lock/Unlock", &request).await)
                    .await
                    .ok();
            }
        }
    }

    /// Returns the key with which the lease holds the lock.
    async fn wait_in_queue(&mut self, lease: i64) -> Option<Vec<u8>> {
        if self.random.random_bool(0.5) {
            let request = pb::LockRequest { name: QUEUE.into(), lease };
            let lock = async |client: &Client| client.call("/v3lockpb.Lock/Lock", &request).await;
            return self.call::<pb::LockResponse>(lock).await.ok().map(|response| response.key);
        }
        let request = pb::CampaignRequest { name: QUEUE.into(), lease, value: Vec::new() };
        let campaign = async |client: &Client| client.call("/v3electionpb.Election/Campaign", &request).await;
        Some(self.call::<pb::CampaignResponse>(campaign).await.ok()?.leader?.key)
    }

    fn renewed(&self, lease: i64, sent: u64, ttl: i64) {
        // The margin of 1% allows for the rates of the clocks.
        self.record_observation(
            op::KEY_LEASE,
            sent,
            &Observation::Renewed { lease, until: sent + ttl as u64 * 990_000_000 },
        );
    }

    /// Sends large writes whose comparison fails.
    async fn fill_log(mut self) {
        let (compare, puts) = (Some((END.to_owned(), FIRST_REVISION)), vec![END.to_owned()]);
        let request = transaction(&Write { compare, puts, value: "x".repeat(64 << 10), ..Write::default() });
        while !self.context.should_stop() {
            self.call(async |client| client.txn(&request).await).await.ok();
            self.pause(50, 150).await;
        }
    }

    /// Watches the keys below `end`. A watcher that `roams` changes its node often; the others stay through its faults.
    async fn watch(mut self, end: &'static str, roams: bool) {
        let (mut after, mut finished_at) = (FIRST_REVISION, None);
        while !self.is_done(after) {
            if self.context.should_stop() && finished_at.get_or_insert_with(Instant::now).elapsed() > HEALED_WITHIN {
                // The checker reports the missing events.
                return self.advance(end, &mut after, self.shared.max_revision.load(Ordering::Relaxed), Vec::new());
            }
            let node = self.node;
            self.follow(end, roams, &mut after).await;
            (self.client, self.node) = (None, node + usize::from(roams || self.context.should_stop()));
            self.pause(20, 200).await;
        }
    }

    fn is_done(&self, after: i64) -> bool {
        self.context.writers_finished() && after >= self.shared.max_revision.load(Ordering::Relaxed)
    }

    /// Follows one stream, until it fails or the watcher leaves it.
    async fn follow(&mut self, end: &str, roams: bool, after: &mut i64) -> Option<()> {
        let (key, range_end) = (KEYS[0].into(), end.into());
        let create = pb::WatchCreateRequest { key, range_end, start_revision: *after + 1, ..Default::default() };
        let mut stream = self.call(async |client| client.watch(create).await).await.ok()?;
        let progress = pb::WatchRequest { progress_request: Some(pb::WatchProgressRequest {}), ..Default::default() };
        let mut advanced = Instant::now();
        loop {
            let time_limit = Duration::from_secs(if roams || self.context.should_stop() { 2 } else { 15 });
            if self.is_done(*after) || advanced.elapsed() > time_limit || roams && self.random.random_ratio(1, 20) {
                return None;
            }
            if self.random.random_ratio(1, 4) {
                stream.send(&progress).ok()?;
            }
            let Ok(response) = timeout(Duration::from_millis(200), stream.next()).await else { continue };
            let response = response.ok()?;
            if response.canceled {
                *after = (response.compact_revision - 1).max(*after);
                return None;
            }
            let events: Vec<_> = response.events.into_iter().filter_map(|event| event.kv).map(entry).collect();
            let until = events.last().map_or(response.header?.revision, |event| event.modified);
            if !response.created && (until != *after || !events.is_empty()) {
                self.advance(end, after, until, events);
                advanced = Instant::now();
            }
        }
    }

    fn advance(&self, end: &str, after: &mut i64, until: i64, events: Vec<Entry>) {
        let (at, after) = (boot_ns(), std::mem::replace(after, until));
        self.record_observation(op::KEY_EVENT, at, &Observation::Events { at, end: end.into(), after, until, events });
        if end == END {
            self.shared.watched.fetch_max(until, Ordering::Relaxed);
        }
    }

    async fn send(&mut self, request: Request) -> Option<Response> {
        let sent = boot_ns();
        let call = async |client: &Client| match &request {
            Request::Read(past) => client.range(&all_keys(*past)).await.map(|range| (range.header, false, range.kvs)),
            Request::Write(write) => client.txn(&transaction(write)).await.map(|mut txn| {
                let range = txn.responses.pop().and_then(|last| last.response_range).unwrap_or_default();
                (txn.header, txn.succeeded, range.kvs)
            }),
        };
        let result = self.call(call).await.map(|(header, wrote, kvs)| {
            let entries = kvs.into_iter().map(entry).collect();
            Response { at: boot_ns(), revision: self.revision(header), wrote, entries }
        });
        let kind = if matches!(request, Request::Read(_)) { op::KEY_READ } else { op::KEY_WRITE };
        let outcome = result.clone().map_or_else(|failure| failure, Outcome::Done);
        self.record_observation(kind, sent, &Observation::Call { sent, request, outcome });
        result.ok()
    }

    /// Makes one call. The next one goes to another node if this one fails, and sometimes otherwise.
    async fn call<T>(&mut self, call: impl AsyncFnOnce(&Client) -> Result<T, Status>) -> Result<T, Outcome> {
        let client = match self.client.take().filter(|_| !self.random.random_ratio(1, 20)) {
            Some(client) => client,
            None => {
                let connect = Client::connect(self.shared.addresses[self.node % self.shared.addresses.len()]);
                self.node += 1;
                timeout(RESPONSE_WITHIN / 3, connect).await.ok().and_then(Result::ok).ok_or(Outcome::Refused)?
            }
        };
        let response = timeout(RESPONSE_WITHIN, call(&client)).await.map_err(|_| Outcome::Unknown)?;
        self.client = response.is_ok().then_some(client);
        response.map_err(|status| if REFUSALS.contains(&status.code) { Outcome::Refused } else { Outcome::Unknown })
    }

    fn revision(&self, header: Option<pb::ResponseHeader>) -> i64 {
        let revision = header.unwrap_or_default().revision;
        self.shared.max_revision.fetch_max(revision, Ordering::Relaxed);
        revision
    }

    fn record_observation(&self, kind: &str, sent: u64, observation: &Observation) {
        let (record, output) = (Record::begin(kind, self.id, self.host, op::KEYS, sent), json!(observation));
        self.context.history.add(match observation {
            Observation::Call { outcome: Outcome::Unknown, .. } => Record { output, ..record },
            Observation::Call { outcome: Outcome::Refused, .. } => record.failed(boot_ns(), output),
            _ => record.done(boot_ns(), output),
        });
    }

    fn unique(&self) -> String {
        format!("{}-{}", self.id, boot_ns())
    }

    async fn pause(&mut self, low_ms: u64, high_ms: u64) {
        sleep(Duration::from_millis(self.random.random_range(low_ms..high_ms))).await;
    }
}

fn all_keys(revision: i64) -> pb::RangeRequest {
    pb::RangeRequest { key: KEYS[0].into(), range_end: END.into(), revision, ..Default::default() }
}

fn transaction(write: &Write) -> pb::TxnRequest {
    let compare = write.compare.iter().map(|(key, modified)| {
        let (key, mod_revision) = (key.clone().into(), Some(*modified));
        pb::Compare { key, target: pb::Compare::MOD, mod_revision, ..Default::default() }
    });
    let puts = write.puts.iter().map(|key| {
        let (key, value) = (key.clone().into(), write.value.clone().into());
        let put = pb::PutRequest { key, value, lease: write.lease, ..Default::default() };
        pb::RequestOp { request_put: Some(put), ..Default::default() }
    });
    let delete = write.delete.iter().map(|key| {
        let delete = pb::DeleteRangeRequest { key: key.clone().into(), ..Default::default() };
        pb::RequestOp { request_delete_range: Some(delete), ..Default::default() }
    });
    let read = vec![pb::RequestOp { request_range: Some(all_keys(0)), ..Default::default() }];
    let success = puts.chain(delete).chain(read.clone()).collect();
    pb::TxnRequest { compare: compare.collect(), success, failure: read }
}

fn entry(kv: pb::KeyValue) -> Entry {
    let [key, value] = [kv.key, kv.value].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    Entry { key, value, created: kv.create_revision, modified: kv.mod_revision, version: kv.version, lease: kv.lease }
}
