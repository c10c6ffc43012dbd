//! Checks that this voter reaches the others. Followers exchange nothing while they have a leader, so a broken link
//! between two of them would otherwise show only when they must elect one.

use std::time::Duration;

use leaseward_os::TaskSet;
use leaseward_raft::net::connection::CallError;
use leaseward_raft::net::wire::{Purpose, RpcRequest};
use leaseward_raft::{NodeId, Replica};
use tokio::time::sleep;

use crate::limits::LOCAL_CHECK_INTERVAL;

/// Only a link that stays silent for this long counts as broken.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// The pause between the probes of a peer that does not respond. A survey waits longer than this for a fresh result.
const RETRY_AFTER: Duration = Duration::from_millis(200);

/// Runs until the node stops. Cancel safe.
pub async fn watch_links(replica: Replica) {
    let (mut probes, mut probed, mut unreachable) = (TaskSet::new(), Vec::new(), Vec::new());
    loop {
        // With a database, the nodes elect no leader among themselves.
        let voters = replica.status().membership.voters.into_iter().flatten();
        let mut peers: Vec<_> = voters.filter(|_| replica.leasing().database.is_none()).collect();
        if !peers.contains(&replica.node()) {
            peers.clear();
        }
        peers.retain(|peer| *peer != replica.node());
        unreachable.retain(|peer| peers.contains(peer));
        replica.set_unreachable(unreachable.clone());

        // Each peer has its own pace, so a silent one delays no other.
        for peer in peers {
            if !probed.contains(&peer) {
                let pause = if unreachable.contains(&peer) { RETRY_AFTER } else { LOCAL_CHECK_INTERVAL };
                probed.push(peer);
                probes.spawn(probe_after(replica.clone(), peer, pause));
            }
        }
        tokio::select! {
            biased;
            Some(Ok((peer, responds))) = probes.join_next() => {
                probed.retain(|other| *other != peer);
                unreachable.retain(|other| *other != peer);
                unreachable.extend((!responds).then_some(peer));
            }
            () = sleep(LOCAL_CHECK_INTERVAL) => {}
        }
    }
}

/// A connection may have died unnoticed, so only a second failure counts.
async fn probe_after(replica: Replica, peer: NodeId, pause: Duration) -> (NodeId, bool) {
    sleep(pause).await;
    for _ in 0..2 {
        let response = replica.ask(peer, Purpose::Control, &RpcRequest::Status, PROBE_TIMEOUT).await;
        if let Ok(_) | Err(CallError::Refused { .. }) = response {
            return (peer, true);
        }
    }
    (peer, false)
}
