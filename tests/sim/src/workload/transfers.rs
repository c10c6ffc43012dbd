//! Sends content between voters as a publish does. The receivers have no store, and refuse each batch once it arrives.

use std::time::Duration;

use leaseward_raft::Replica;
use leaseward_raft::net::wire::{Purpose, RpcRequest};
use leaseward_state::config::Digest;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::checker::Checker;

pub(crate) const BATCH_BYTES: usize = 1 << 20;

/// The counter of the batches that have arrived.
pub(crate) const BATCHES: &str = "batches transferred";

/// Shorter than a batch takes on a slow link, so only its progress keeps a transfer alive.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Sends one batch after another to every other node, while this host is the sender.
pub(crate) async fn send(host: usize, checker: Checker, replica: Replica) {
    let is_sender = move |checker: &Checker| checker.site(|site| site.sender == Some(host));
    loop {
        sleep(Duration::from_millis(50)).await;
        let mut transfers = JoinSet::new();
        for node in is_sender(&checker).then(|| replica.status().membership.nodes.into_keys()).into_iter().flatten() {
            let (checker, replica) = (checker.clone(), replica.clone());
            transfers.spawn(async move {
                let batch = RpcRequest::PutFrames(vec![(Digest([0; 32]), vec![0; BATCH_BYTES].into())]);
                while node != replica.node() && is_sender(&checker) {
                    match replica.ask(node, Purpose::Bulk, &batch, TIMEOUT).await {
                        Ok(_) => checker.count(BATCHES),
                        Err(_) => checker.count("batches that failed"),
                    }
                    sleep(Duration::from_millis(50)).await;
                }
            });
        }
        transfers.join_all().await;
    }
}
