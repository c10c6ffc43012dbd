//! The tolerated fault `key-load`: etcd clients that send without pause, leak leases and never read their watches.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use leaseward_test_support::tolerated::{KEY_CLIENTS, KEY_WATCHERS};
use tokio::sync::oneshot;
use tokio::time::sleep;

use crate::etcd::{Client, Status, pb};

/// The number of keys, each of 1 KiB.
const KEYS: usize = 1_000;

/// A load on one node, which ends when this value is dropped.
#[derive(Debug)]
pub struct KeyLoad {
    served: Arc<AtomicUsize>,
    _running: oneshot::Sender<()>,
}

impl KeyLoad {
    /// Starts the load on a new thread, in the caller's network namespace.
    #[must_use]
    pub fn start(node: SocketAddr) -> Self {
        let (served, (running, ended)) = (Arc::<AtomicUsize>::default(), oneshot::channel());
        let load = Self { served: Arc::clone(&served), _running: running };
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
            for id in 0..KEY_CLIENTS {
                let served = Arc::clone(&served);
                runtime.spawn(async move {
                    while run(node, id, &served).await.is_err() {
                        sleep(Duration::from_millis(100)).await;
                    }
                });
            }
            runtime.block_on(ended).ok();
        });
        load
    }

    /// Returns how many requests have succeeded.
    #[must_use]
    pub fn served(&self) -> usize {
        self.served.load(Ordering::Relaxed)
    }
}

/// Runs one client until its connection fails. It ignores refusals.
async fn run(node: SocketAddr, id: usize, served: &AtomicUsize) -> Result<(), Status> {
    let (client, watcher) = (Client::connect(node).await?, Client::connect(node).await?);
    let all = pb::RangeRequest { key: "load/".into(), range_end: "load0".into(), ..Default::default() };
    let mut unread = watcher.stream::<_, pb::WatchResponse>("Watch/Watch").await?;
    for _ in 0..KEY_WATCHERS / KEY_CLIENTS {
        let (key, range_end) = (all.key.clone(), all.range_end.clone());
        let create = pb::WatchCreateRequest { key, range_end, prev_kv: true, ..Default::default() };
        unread.send(&pb::WatchRequest { create_request: Some(create), ..Default::default() })?;
    }
    let compare = pb::Compare {
        key: all.key.clone(),
        range_end: all.range_end.clone(),
        result: pb::Compare::GREATER,
        ..Default::default()
    };
    let put = pb::PutRequest { key: "load/wide".into(), ..Default::default() };
    let success = vec![pb::RequestOp { request_put: Some(put), ..Default::default() }];
    let wide = pb::TxnRequest { compare: vec![compare; 32], success, failure: Vec::new() };
    let mut key_index = id * KEYS / KEY_CLIENTS;
    loop {
        key_index += 1;
        let key = format!("load/{}", key_index % KEYS);
        let result = match key_index % 101 {
            0 => client.put(key, vec![b'x'; 2 << 20]).await.map(drop),
            1 => client.put("load/large", vec![b'x'; 256 << 10]).await.map(drop),
            2 => client.txn(&wide).await.map(drop),
            number if number % 16 == 2 => client.range(&all).await.map(drop),
            number if number % 8 == 3 => client.grant(2).await.map(drop),
            _ => client.put(key, vec![b'x'; 1 << 10]).await.map(drop),
        };
        match result {
            Ok(()) => _ = served.fetch_add(1, Ordering::Relaxed),
            Err(status) if status.code == Status::BROKEN => return Err(status),
            Err(_) => {}
        }
    }
}
