//! Long-polls a responsive voter for the machine's orders.
//!
//! Invariant: a dead, partitioned, stopped or lagging voter delays orders by less than one TTL. Orders caused by that
//! voter's death come later than that.

use std::time::Duration;

use leaseward_raft::net::wire::MachineView;
use leaseward_raft::runtime::random;
use leaseward_state::{MachineName, Revision};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::debug;

use super::RETRY_AFTER;
use crate::client::Client;
use crate::client::keepalive::SessionStatus;

/// A voter that is silent for less than this may only be slow.
const SILENT_MIN: Duration = Duration::from_millis(100);

/// A failed poll is repeated within a tenth of the TTL, and within this time.
const RECONNECT_SPREAD_MAX: Duration = Duration::from_secs(1);

/// Long-polls the machine's view, and publishes each newer one after it has passed it to `configure`.
pub(crate) async fn follow_views(
    client: Client,
    machine: MachineName,
    ttl: Duration,
    mut status: watch::Receiver<SessionStatus>,
    publish: watch::Sender<MachineView>,
    configure: impl Fn(&MachineView),
) {
    let (mut was_shared, mut misses) = (true, 0);
    loop {
        let (seen_revision, turn) = (publish.borrow().revision, client.turn());
        let is_shared = client.owner().is_some();
        // After a detour the voter may still be behind. It answers a poll from revision 0 only if it is current.
        let from = if is_shared && !was_shared { Revision(0) } else { seen_revision };
        was_shared = is_shared;

        let response = tokio::select! {
            response = client.view(&machine, from) => response,
            () = overdue(&mut status, seen_revision, delivery_timeout(ttl, seen_revision, misses) + client.allowance()) => {
                misses += 1;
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

        match response {
            // Ignores the older view of a lagging voter.
            Ok(view) if view.revision > seen_revision => {
                misses = 0;
                configure(&view);
                publish.send_replace(view);
            }
            Ok(_) => {}
            Err(error) => {
                debug!(%error, "failed to poll for orders");
                sleep(Duration::from_millis(50)).await;
                // The members of a lost voter must not all reconnect at once. After a renewal, there is a connection.
                let spread = random::between(Duration::ZERO, (ttl / 10).min(RECONNECT_SPREAD_MAX));
                timeout(spread, status.changed()).await.ok();
            }
        }
    }
}

/// Waits until the polled voter stops responding. A machine that loses power closes no connection, and the orders that
/// its death causes must not wait for the poll's timeout.
async fn silent(client: &Client, ttl: Duration) {
    let period = (ttl / 4).max(SILENT_MIN);
    loop {
        sleep(period).await;
        if !client.is_responsive(period).await {
            return;
        }
    }
}

/// Waits until renewals have announced newer orders for a while, which means that the polled voter is stopped or lags.
async fn overdue(status: &mut watch::Receiver<SessionStatus>, seen_revision: Revision, delivery_timeout: Duration) {
    if status.wait_for(|status| status.orders > seen_revision).await.is_err() {
        std::future::pending::<()>().await;
    }
    sleep(delivery_timeout).await;
}

/// Returns how long a voter may take to deliver announced orders, after `misses` voters in a row were too slow.
///
/// If all voters are slow, leaving each in turn delivers nothing and adds load. The first poll gets the longest time,
/// because it needs the leader, and thousands of agents may start together.
fn delivery_timeout(ttl: Duration, seen_revision: Revision, misses: u32) -> Duration {
    let longest = (ttl / 2).max(RETRY_AFTER);
    if seen_revision == Revision(0) {
        longest
    } else {
        RETRY_AFTER.saturating_mul(2_u32.saturating_pow(misses)).min(longest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_voters_get_more_time_up_to_half_the_ttl() {
        let millis = |seen_revision, misses| {
            delivery_timeout(Duration::from_secs(3), Revision(seen_revision), misses).as_millis()
        };
        assert_eq!([0, 1, 2, 3, 99].map(|misses| millis(7, misses)), [250, 500, 1_000, 1_500, 1_500]);
        assert_eq!(millis(0, 0), 1_500);
    }
}
