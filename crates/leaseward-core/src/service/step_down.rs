//! Moves the primaries out of the servers that their agent is about to restart or shut down.

use std::time::Duration;

use leaseward_state::service::{ReplicaAction, ReplicaPoll};
use leaseward_state::{MachineName, Revision, ServerName};
use tokio::time::{sleep, timeout};
use tracing::debug;

use crate::client::Client;

/// Covers `deactivate` and the wait for the target, with their default limits.
const STEP_DOWN_TIMEOUT: Duration = Duration::from_secs(60);

const CHECK_EVERY: Duration = Duration::from_millis(100);

/// Failed reads after which the stop goes ahead without the cluster.
const FAILURES_MAX: u32 = 3;

/// Waits until no planned move off the server, or off the whole machine, is possible or in progress. If a primary
/// remains, its stop is handled like a crash. Cancel safe.
pub(crate) async fn step_down(client: &Client, machine: &MachineName, server: Option<&ServerName>) {
    let mut failures = 0;
    let is_leaving = |other: &ServerName| server.is_none_or(|server| server == other);

    let moves = async {
        while failures < FAILURES_MAX {
            match client.replica_view(ReplicaPoll(machine.clone(), Revision(0))).await {
                Ok(view) => match view.movable.into_iter().find(|(_, run)| is_leaving(&run.server)) {
                    Some((service, run)) => drop(client.write(ReplicaAction::StepDown(run).on(&service)).await),
                    None if view.busy.iter().any(is_leaving) => {}
                    None => return,
                },
                Err(error) => {
                    debug!(%error, "cannot read which servers are primaries");
                    failures += 1;
                }
            }
            sleep(CHECK_EVERY).await;
        }
    };

    timeout(STEP_DOWN_TIMEOUT, moves).await.ok();
}
