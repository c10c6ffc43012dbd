//! Triggers a waiter's renewal as soon as a node reports its grant, or at intervals if the node cannot report it.
//!
//! Invariant: a notification only triggers a renewal. The grant itself always comes from that renewal's response.

use std::time::Duration;

use leaseward_os::Backoff;
use leaseward_raft_proto::net::wire::{RpcRequest, RpcResponse};
use leaseward_state::Code;
use tokio::time::sleep;

use crate::client::Client;
use crate::client::keepalive::Keeper;
use crate::client::negotiate::accepted;
use crate::error::{Error, Result};
use crate::limits::VIEW_WITHIN;

/// Returns only if the cluster no longer accepts the client's access token.
pub(super) async fn renew_when_granted(client: &Client, keepalive: &Keeper) -> Error {
    let poll_interval = (keepalive.ttl() / 16).clamp(Duration::from_millis(20), Duration::from_millis(250));
    let mut backoff = Backoff::new(Duration::from_millis(2), poll_interval);
    loop {
        let is_decided = tokio::select! {
            biased;
            is_decided = long_poll(client, keepalive) => is_decided,
            () = switched_nodes(client, poll_interval) => continue,
        };
        // Also after a timeout, because the node may lag.
        keepalive.renew_now();
        match is_decided {
            Err(error) if error.code() == Code::Unauthenticated => return error,
            Ok(None) | Err(_) => sleep(poll_interval).await,
            Ok(Some(false)) => {}
            // A follower can apply the grant just before the leader does.
            Ok(Some(true)) => {
                sleep(backoff.fail()).await;
            }
        }
    }
}

/// Returns whether the wait is over, or `None` if the node cannot tell. Only the renewals switch nodes.
async fn long_poll(client: &Client, keepalive: &Keeper) -> Result<Option<bool>> {
    let connection = client.connection().await?;
    let Ok(_slot) = client.shared.grant_polls.try_acquire() else { return Ok(None) };
    Ok(match accepted(connection.call(&RpcRequest::AwaitGrant(keepalive.session()), VIEW_WITHIN).await?)? {
        RpcResponse::Yes(is_decided) => Some(is_decided),
        _ => None,
    })
}

async fn switched_nodes(client: &Client, check_interval: Duration) {
    let turn = client.turn();
    while client.turn() == turn {
        sleep(check_interval).await;
    }
}
