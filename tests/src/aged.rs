//! Gives a new cluster the data of an old one: many keys, full histories and many config versions.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use leaseward::Cluster;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::Wait;
use crate::etcd::{Client, pb};

/// More than the events, and than the audit records, that a cluster keeps.
const ADMIN_WRITES: usize = leaseward_state::limits::EVENT_HISTORY_MAX + 100;

/// Requests at a time.
const WRITERS: usize = 50;

/// The puts in one transaction.
const BATCH: usize = 125;

/// With its key and overhead, the store counts each at about 670 bytes.
const VALUE: [u8; 400] = [b'v'; 400];

/// How much data a cluster gets.
#[derive(Debug, Clone, Copy)]
pub struct Age {
    /// Keys with values of 400 bytes.
    pub keys: usize,
    /// The limit on the key history, which is then filled.
    pub revisions: usize,
    /// Config versions, spread over five sets.
    pub versions: usize,
}

impl Age {
    /// 200 MB of keys, and the history of a cluster that was upgraded from feature level 27.
    pub const FULL: Self = Self { keys: 300_000, revisions: 100_000, versions: 1_000 };

    /// What a debug build writes in a few seconds.
    pub const SHORT: Self = Self { keys: 10_000, revisions: 2_000, versions: 25 };

    /// Writes all of it through one node without TLS.
    ///
    /// # Panics
    /// If the cluster refuses a write for longer than [`crate::WAIT_MAX`], or a history is not full afterwards.
    pub async fn apply(self, api: SocketAddr, peer: &str, etcd: SocketAddr) {
        let http = reqwest::Client::builder().no_proxy().build().expect("a client");
        let put = async |path: &str, body: Value| {
            let request = || http.put(format!("http://{api}{path}")).json(&body).send();
            retry(async || request().await?.error_for_status()).await;
        };
        put("/v1/policy/keys", json!({ "key_history_revisions": self.revisions })).await;
        create_keys(etcd, self.keys).await;
        rewrite_keys(etcd, self.revisions + 100).await;

        // Each change of the policy is an event and an audit record.
        in_parallel(ADMIN_WRITES, async |n| {
            put("/v1/policy/leases", json!({ "max_ttl": format!("{}s", 3_600 + n) })).await;
        })
        .await;
        let cluster = Cluster::connect_plain(peer).await.expect("it connects");
        for version in 0..self.versions {
            let publish =
                async || cluster.publish(&format!("old-{}", version % 5))?.file("a", version.to_string()).await;
            retry(publish).await;
        }

        let status = async |path: &str| http.get(format!("http://{api}{path}")).send().await.expect("a response");
        let keys: Value = status("/v1/kv").await.json().await.expect("JSON");
        assert_ne!(keys["compact_revision"], "-1", "the key history is not full");
        assert_eq!(status("/v1/events?after=1").await.status(), 410, "the event history is not full");
    }
}

/// Creates keys with values of 400 bytes.
pub async fn create_keys(etcd: SocketAddr, count: usize) {
    let client = Client::connect(etcd).await.expect("it connects");
    let put = |n| pb::PutRequest { key: format!("/old/{n:08}").into(), value: VALUE.into(), ..Default::default() };
    for first in (0..count).step_by(BATCH) {
        let puts = (first..count.min(first + BATCH))
            .map(|n| pb::RequestOp { request_put: Some(put(n)), ..Default::default() });
        let txn = pb::TxnRequest { success: puts.collect(), ..Default::default() };
        retry(async || client.txn(&txn).await).await;
    }
}

/// Makes this many revisions of three small keys.
pub async fn rewrite_keys(etcd: SocketAddr, revisions: usize) {
    let client = Client::connect(etcd).await.expect("it connects");
    in_parallel(revisions, async |n| {
        retry(async || client.put(format!("/busy/{}", n % 3), &VALUE[..100]).await).await;
    })
    .await;
}

async fn in_parallel(count: usize, work: impl AsyncFn(usize)) {
    let writer = async |first| {
        for n in (first..count).step_by(WRITERS) {
            work(n).await;
        }
    };
    join_all((0..WRITERS).map(writer)).await;
}

/// Repeats a request that a busy node refuses.
async fn retry<T, E: std::fmt::Debug>(request: impl AsyncFn() -> Result<T, E>) {
    let mut wait = Wait::start();
    while let Err(error) = request().await {
        assert!(wait.again().await, "timed out repeating a write: {error:?}");
        sleep(Duration::from_millis(100)).await;
    }
}
