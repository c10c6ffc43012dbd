//! The key-value rows, which send the same gRPC requests to etcd and to Leaseward.

use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;

use futures_util::future::try_join_all;
use leaseward_tests::etcd::{Client, pb};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::system::{CLIENTS, in_parallel};
use crate::figures::{micros, ratio, throughput};
use crate::holder::Result;

/// The keys that a row reads or overwrites.
#[derive(Clone, Copy)]
pub(super) struct Keys {
    count: usize,
    value: &'static [u8],
}

/// The keys of every row except `put-scale`.
pub(super) const SMALL: Keys = Keys { count: 10_000, value: &[b'v'; 256] };

/// The puts in each transaction that creates keys.
const BATCH: usize = 100;

#[derive(Clone, Copy)]
pub(super) enum Operation {
    Put,
    Get,
}

fn key(index: usize) -> String {
    format!("/bench/{index:06}")
}

impl Keys {
    /// Creates the keys, apart from the first `existing`.
    pub(super) async fn create(self, address: SocketAddr, existing: usize) -> Result<()> {
        let client = Client::connect(address).await?;
        for first in (existing..self.count).step_by(BATCH) {
            client.txn(&self.batch(first..self.count.min(first + BATCH))).await?;
        }
        Ok(())
    }

    fn batch(self, indexes: Range<usize>) -> pb::TxnRequest {
        let put = |index| pb::PutRequest { key: key(index).into(), value: self.value.into(), ..Default::default() };
        let success = indexes.map(|index| pb::RequestOp { request_put: Some(put(index)), ..Default::default() });
        pb::TxnRequest { success: success.collect(), ..Default::default() }
    }

    /// Each client has its own connection, and sends one request after another for a random key.
    pub(super) async fn load(
        self,
        address: SocketAddr,
        operation: Operation,
        clients: usize,
        span: Duration,
    ) -> Result<Value> {
        let clients = try_join_all((0..clients).map(|_| Client::connect(address))).await?;
        let began = Instant::now();
        let tasks = clients.into_iter().map(|client| async move {
            let mut took = Vec::new();
            while began.elapsed() < span {
                took.push(self.timed(&client, operation).await?);
            }
            Ok(took)
        });
        let took = in_parallel(tasks).await?.concat();
        Ok(throughput(took, began.elapsed()))
    }

    async fn timed(self, client: &Client, operation: Operation) -> Result<Duration> {
        let key = key(rand::random_range(0..self.count));
        let began = Instant::now();
        match operation {
            Operation::Put => {
                client.put(&key, self.value).await?;
            }
            Operation::Get => {
                if client.get(&key).await?.kvs.first().is_none_or(|found| found.value != self.value) {
                    return Err(format!("a get of {key} did not return its value").into());
                }
            }
        }
        Ok(began.elapsed())
    }
}

/// Measures the time from sending a put to `writer` until a watch on `watcher` has its event.
pub(super) async fn watch_delay(writer: SocketAddr, watcher: SocketAddr, span: Duration) -> Result<Value> {
    let (writer, watcher, key) = (Client::connect(writer).await?, Client::connect(watcher).await?, key(0));
    // A linearizable read brings the node up to date, so that the watch reports no earlier put.
    watcher.get(&key).await?;
    let mut watch = watcher.watch(pb::WatchCreateRequest { key: key.clone().into(), ..Default::default() }).await?;
    watch.next().await?;
    let (began, mut took) = (Instant::now(), Vec::new());
    while began.elapsed() < span {
        let sent = Instant::now();
        let event = async { watch.next().await.map(|response| (response.events, sent.elapsed())) };
        let (put, (events, delay)) = tokio::try_join!(writer.put(&key, SMALL.value), event)?;
        let revisions = events.iter().filter_map(|event| Some(event.kv.as_ref()?.mod_revision));
        if !revisions.eq(put.header.map(|header| header.revision)) {
            return Err(format!("the watch did not report the put, but {events:?}").into());
        }
        took.push(delay);
    }
    Ok(micros(took))
}

/// Measures puts among 10,000 and then 100,000 keys of 1 KiB. The store must be new.
pub(super) async fn put_scale(address: SocketAddr, span: Duration) -> Result<Value> {
    let measure = async |existing, count| -> Result<Value> {
        let keys = Keys { count, value: &[b'v'; 1024] };
        keys.create(address, existing).await?;
        keys.load(address, Operation::Put, CLIENTS, span / 4).await?;
        let latency = keys.load(address, Operation::Put, 1, span).await?;
        let rate = keys.load(address, Operation::Put, CLIENTS, span).await?;
        Ok(json!({ "put-latency": latency, "put-rate": rate }))
    };
    let (small, large) = (measure(0, 10_000).await?, measure(10_000, 100_000).await?);
    Ok(json!({
        "latency_growth": ratio(large["put-latency"]["p50_us"].as_f64(), small["put-latency"]["p50_us"].as_f64()),
        "cost_growth": ratio(small["put-rate"]["per_second"].as_f64(), large["put-rate"]["per_second"].as_f64()),
        "10000": small,
        "100000": large,
    }))
}
