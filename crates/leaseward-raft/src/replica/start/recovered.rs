//! Finishes the upgrade of a cluster that `leasing recover` or `leasing convert` has carried over.
//!
//! Those commands keep the other nodes, whose releases they do not know. So they leave a marker, and their node
//! finishes the upgrade with the usual checks, as soon as these pass.

use std::path::PathBuf;
use std::sync::Weak;
use std::time::Duration;

use tokio::time::sleep;

use crate::net::wire::{Hello, MemberChange, RpcRequest, RpcResponse};
use crate::replica::rpc::PeerServer;

const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Runs until the upgrade is finished, or is left to the operator. Then removes `marker`.
pub(super) async fn finish_upgrade(weak: Weak<PeerServer>, own: Hello, marker: PathBuf) {
    loop {
        sleep(RETRY_AFTER).await;
        let Some(server) = weak.upgrade() else { return };
        let request = RpcRequest::Members(MemberChange::FinishUpgrade);
        if server.upgrade_may_lock_out() || server.handle(&own, request).await == RpcResponse::Done {
            // If the marker stays, the next start repeats a request that changes nothing.
            std::fs::remove_file(&marker).ok();
            return;
        }
    }
}
