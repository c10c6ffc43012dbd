//! Passes the session's grants to the supervisor: starts under a confirmed token, extensions and retirement.

use std::time::Duration;

use leaseward_node::internal::start_server;
use leaseward_node::{BootInstant, StartOrder, Supervisor};
use leaseward_state::order::Order;
use leaseward_state::server::{Connection, ServerSpec};
use leaseward_state::{FencingToken, ServerName};
use tokio::sync::watch;
use tokio::time::timeout;
use tracing::{debug, warn};

use crate::client::keepalive::{Keeper, SessionStatus, renewed_since};

/// An order is stale unless a renewal confirms its token within this time.
const GRANT_TIMEOUT: Duration = Duration::from_secs(2);

/// A stopping agent waits at most this long for its last renewal.
const LAST_RENEWAL_TIMEOUT: Duration = Duration::from_millis(750);

/// Starts a server once a renewal confirms its token.
pub(super) async fn start_granted(
    supervisor: &Supervisor,
    mut status: watch::Receiver<SessionStatus>,
    order: &Order,
    spec: ServerSpec,
    clients: Vec<Connection>,
    unit: Option<String>,
) -> Result<(), leaseward_node::Error> {
    renewed_since(&mut status, order.token).await;
    let lease = order.server.lease();
    let granted =
        status.wait_for(|status| status.over || status.held.get(&lease) == Some(&order.token) && !status.is_in_doubt());

    // Computed before any further wait, which would outdate the remaining time.
    let deadline = match timeout(GRANT_TIMEOUT, granted).await {
        Ok(Ok(status)) => BootInstant::after(|| status.remaining()),
        // The token is unconfirmed. The supervisor refuses a start whose deadline has passed.
        Ok(Err(_)) | Err(_) => BootInstant::now(),
    };

    if let Err(why) = supervisor.end_preparation(&order.server).await {
        warn!(server = %order.server, why, "failed to cancel the failover preparation");
    }
    let (server, token) = (order.server.clone(), order.token);
    start_server(supervisor, StartOrder { server, spec, token, deadline, clients }, unit).await.map(drop)
}

/// Prevents further starts under a token, including any that an earlier agent began. Call it before reporting the end.
pub(super) async fn retire(supervisor: &Supervisor, server: &ServerName, token: FencingToken) {
    if let Err(error) = supervisor.retire(server, token).await {
        warn!(%server, %token, %error, "failed to persist the token's retirement");
    }
}

/// As [`retire`], after an exit event. Returns false if the event is stale: another run under the token is in progress.
pub(super) async fn retire_if_over(supervisor: &Supervisor, server: &ServerName, token: FencingToken) -> bool {
    supervisor.retire_if_over(server, token).await.unwrap_or_else(|error| {
        warn!(%server, %token, %error, "failed to persist the token's retirement");
        true
    })
}

/// Extends the deadlines of the instances whose tokens the session holds, after each acknowledged renewal.
pub(super) async fn extend_deadlines(supervisor: Supervisor, mut status: watch::Receiver<SessionStatus>) {
    while status.changed().await.is_ok() {
        extend(&supervisor, &mut status).await;
    }
}

/// Renews the session of a stopping agent, so that its servers have a whole TTL for the next agent to start.
pub(super) async fn renew_last(supervisor: &Supervisor, keeper: &Keeper) {
    let mut status = keeper.standing();
    status.mark_unchanged();
    keeper.renew_now();
    let renewal = async {
        status.changed().await.ok();
        extend(supervisor, &mut status).await;
    };
    if timeout((keeper.ttl() / 4).min(LAST_RENEWAL_TIMEOUT), renewal).await.is_err() {
        debug!("timed out waiting for the last renewal");
    }
}

async fn extend(supervisor: &Supervisor, status: &mut watch::Receiver<SessionStatus>) {
    let (held, deadline) = {
        let status = status.borrow_and_update();
        if status.remaining().is_zero() {
            return;
        }
        let held = status.held.iter().filter_map(|(lease, token)| Some((lease.server()?, *token))).collect();
        (held, BootInstant::after(|| status.remaining()))
    };

    match supervisor.extend_all(held, deadline).await {
        Ok(outcomes) => {
            for (server, outcome) in outcomes {
                if let Err(error) = outcome {
                    debug!(%server, %error, "failed to extend the server's deadline");
                }
            }
        }
        Err(error) => warn!(%error, "failed to extend server deadlines"),
    }
}
