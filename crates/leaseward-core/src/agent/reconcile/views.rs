//! Long-polls a responsive voter for the machine's orders.
//!
//! Invariant: a dead, partitioned, stopped or lagging voter delays orders by less than one TTL. Orders caused by that
//! voter's death come later than that.

use std::time::Duration;

use leaseward_raft::net::wire::MachineView;
use leaseward_state::{MachineName, Revision};
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::debug;

use super::AGAIN;
use crate::client::Client;
use crate::client::keepalive::SessionStatus;

/// Whoever does not answer for so long may only be slow.
const SILENT_MIN: Duration = Duration::from_millis(100);

/// Asks for the machine's view again and again; each question waits at the voter until something changes.
pub(crate) async fn follow_views(
    client: Client,
    machine: MachineName,
    ttl: Duration,
    mut standing: watch::Receiver<SessionStatus>,
    publish: watch::Sender<MachineView>,
) {
    let mut was_shared = true;
    loop {
        let (known, turn) = (publish.borrow().revision, client.turn());
        let is_shared = client.owner().is_some();
        // After a detour the voter may still be behind. It answers a poll from revision 0 only if it is current.
        let from = if is_shared && !was_shared { Revision(0) } else { known };
        was_shared = is_shared;
        let answer = tokio::select! {
            answer = client.view(&machine, from) => answer,
            () = overdue(&mut standing, known) => {
                debug!("voter has not delivered new orders; trying another");
                client.rotate(turn).await;
                continue;
            }
            // On the shared connection, renewals detect a silent voter.
            () = silent(&client, ttl), if !is_shared => {
                debug!("voter stopped responding to the poll for orders; trying another");
                continue;
            }
        };
        match answer {
            // A voter that is behind must not take us back.
            Ok(view) if view.revision > known => {
                publish.send_replace(view);
            }
            Ok(_) => {}
            Err(error) => {
                debug!(%error, "failed to poll for orders");
                sleep(Duration::from_millis(50)).await;
            }
        }
    }
}

/// Waits until the voter that we asked for our view is silent. A machine that loses its power closes no connection, and
/// orders that follow from its death must not wait for what it would have said.
async fn silent(client: &Client, ttl: Duration) {
    let look = (ttl / 4).max(SILENT_MIN);
    loop {
        sleep(look).await;
        if !client.is_heard(look).await {
            return;
        }
    }
}

/// Waits until the answers to renewals have spoken of newer orders for a while: then the voter that we asked for our
/// view is stopped, or behind.
async fn overdue(standing: &mut watch::Receiver<SessionStatus>, known: Revision) {
    if standing.wait_for(|standing| standing.orders > known).await.is_err() {
        std::future::pending::<()>().await;
    }
    sleep(AGAIN).await;
}
