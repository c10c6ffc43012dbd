//! Passes the session's grants to the supervisor, and ends the servers of a session that is over.

use std::time::Duration;

use leaseward_machine::{Error, StopMode};
use leaseward_os::TaskSet;
use leaseward_state::rules::SafetyRule;
use leaseward_state::server::Certificate;
use leaseward_state::{FencingToken, ServerName};
use tokio::sync::watch;
use tokio::time::timeout;
use tracing::{debug, warn};

use super::reconciler::Grants;
use super::supervise::Supervise;
use crate::client::keepalive::{Keeper, SessionStatus};

/// A stopping agent waits at most this long for its last renewal.
const LAST_RENEWAL_TIMEOUT: Duration = Duration::from_millis(750);

/// How long an agent waits for the proof that its servers are dead before it goes on without it.
const SWEEP_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns what a session grants now.
pub(super) fn read(supervisor: &impl Supervise, status: &SessionStatus) -> Grants {
    // The clock is read first, so that a stall between the two readings can only make the deadline earlier.
    let now = supervisor.now();
    let (ttl, left) = (status.validity.ttl(), status.remaining());
    Grants { held: status.held.clone(), ttl, left, deadline: now + left, is_in_doubt: status.is_in_doubt() }
}

/// Prevents further starts under a token, including any that an earlier agent began. Call it before reporting the end.
pub(super) async fn retire(supervisor: &impl Supervise, server: &ServerName, token: FencingToken) {
    if !SafetyRule::RetireFirst.is_disabled() {
        supervisor.retire(server, token).await;
    }
}

/// Extends the deadlines of the instances whose tokens the session holds, after each acknowledged renewal.
pub(super) async fn extend_deadlines(supervisor: impl Supervise, mut status: watch::Receiver<SessionStatus>) {
    while status.changed().await.is_ok() {
        extend(&supervisor, &mut status).await;
    }
}

/// Renews the session of a stopping agent, so that its servers have a whole TTL for the next agent to start.
pub(super) async fn renew_last(supervisor: &impl Supervise, keepalive: &Keeper) {
    let mut status = keepalive.session_status();
    status.mark_unchanged();
    keepalive.renew_now();
    let renewal = async {
        status.changed().await.ok();
        extend(supervisor, &mut status).await;
    };
    if timeout((keepalive.ttl() / 4).min(LAST_RENEWAL_TIMEOUT), renewal).await.is_err() {
        debug!("timed out waiting for the last renewal");
    }
}

async fn extend(supervisor: &impl Supervise, status: &mut watch::Receiver<SessionStatus>) {
    let grants = read(supervisor, &status.borrow_and_update());
    debug_assert!(grants.left <= grants.ttl, "a deadline counts from the sending of a renewal");
    if grants.left.is_zero() {
        return;
    }

    let (mut servers, mut deadline) = (grants.servers(), grants.deadline);
    if SafetyRule::ExtendHeld.is_disabled() {
        servers.extend(supervisor.status().await.into_iter().flatten().map(|it| (it.server, it.token)));
    }
    if SafetyRule::ExtendAcknowledged.is_disabled() {
        deadline = supervisor.now() + grants.ttl;
    }
    debug_assert!(
        servers.iter().all(|(server, token)| grants.held.get(&server.lease()) == Some(token))
            || SafetyRule::ExtendHeld.is_disabled(),
        "only the session's tokens are extended"
    );
    supervisor.extend(servers, deadline).await;
}

/// Kills every server, because their leases have ended with their session. Returns the death certificates that arrived
/// in time, and whether every server has one.
pub async fn sweep(supervisor: &impl Supervise) -> (Vec<(ServerName, Certificate)>, bool) {
    let mut kills = TaskSet::new();
    let Ok(instances) = supervisor.status().await else { return (Vec::new(), false) };
    for server in instances {
        let supervisor = supervisor.clone();
        kills.spawn(async move {
            let end = timeout(SWEEP_TIMEOUT, supervisor.stop(&server.server, server.token, StopMode::Force)).await;
            (server.server, end)
        });
    }

    let (mut proofs, mut is_complete) = (Vec::new(), true);
    while let Some(ended) = kills.join_next().await {
        match ended {
            Ok((server, Ok(Ok(certificate)))) => proofs.push((server, certificate)),
            Ok((_, Ok(Err(Error::NotHere { .. })))) => {}
            Ok((server, Ok(Err(error)))) => {
                warn!(%server, %error, "failed to confirm that the server stopped");
                is_complete = false;
            }
            Ok((server, Err(_))) => {
                warn!(%server, "timed out confirming that the server stopped");
                is_complete = false;
            }
            Err(_) => is_complete = false,
        }
    }
    (proofs, is_complete || SafetyRule::SweepComplete.is_disabled())
}
