//! Reports the mounts that a dead instance cannot release, so that its server starts again on this machine. A volume that
//! stays active under such a mount is reported likewise.
//!
//! Invariants:
//! - The instance's token is retired before the report, because the cluster then counts the instance as dead.
//! - Only the cluster knows whether another machine has had the server since. So its reply decides who gets the mounts.

use std::collections::BTreeMap;

use leaseward_raft::net::wire::MachineView;
use leaseward_state::order::Action;
use leaseward_state::server::{HeldMounts, ServerCommand};
use leaseward_state::{FencingToken, Refusal, ServerName};
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::{debug, warn};

use super::RETRY_AFTER;
use super::grants::retire;
use super::supervise::Supervise;
use crate::client::negotiate::write_if_supported;
use crate::error::{Error, Result};
use crate::machine::reporter::Reporter;

/// Runs until cancelled. Sends nothing while no mount is held.
pub(super) async fn follow(reporter: Reporter, supervisor: impl Supervise, mut views: watch::Receiver<MachineView>) {
    let mut held = supervisor.held_mounts();
    // The tokens of the instance and of the server's order at the last reply. A new order needs another.
    let mut answered = BTreeMap::<ServerName, (FencingToken, Option<FencingToken>)>::new();
    loop {
        let (current, mut has_failed) = (held.borrow_and_update().clone(), false);
        views.mark_unchanged();
        answered.retain(|server, _| current.contains_key(server));

        for (server, mounts) in current {
            let tokens = (mounts.token, ordered_token(&views.borrow(), &server));
            let Some(why) = mounts.why.filter(|_| answered.get(&server) != Some(&tokens)) else { continue };
            let (machine, session, token) = (reporter.machine.clone(), reporter.session, mounts.token);
            retire(&supervisor, &server, token).await;

            let report = HeldMounts { machine, session, server: server.clone(), token, why, failure: mounts.failure };
            let command = match supervisor.is_held_volume(&server) {
                true => ServerCommand::HoldVolume(report),
                false => ServerCommand::HoldMounts(report),
            };
            match successor(&reporter, &server, command).await {
                Ok(Some(latest)) if latest == token => {}
                Ok(latest) => supervisor.pass_mounts(server.clone(), token, latest).await,
                Err(error) => {
                    debug!(%server, %error, "failed to report a mount that cannot be released; retrying");
                    has_failed = true;
                    continue;
                }
            }
            answered.insert(server, tokens);
        }

        tokio::select! {
            Ok(()) = held.changed() => {}
            Ok(()) = views.changed() => {}
            () = sleep(RETRY_AFTER), if has_failed => {}
            else => return,
        }
    }
}

fn ordered_token(view: &MachineView, server: &ServerName) -> Option<FencingToken> {
    let mut orders = view.orders.iter().filter(|order| !matches!(order.action, Action::Prepare { .. }));
    orders.find(|order| order.server == *server).map(|order| order.token)
}

/// Returns the latest token whose instance may use the mounts; `None` if no other instance ever may.
async fn successor(reporter: &Reporter, server: &ServerName, report: ServerCommand) -> Result<Option<FencingToken>> {
    // Reports are rare, so the connection is not kept.
    match write_if_supported(&reporter.client.another_at_same_node(), report.into()).await {
        Ok(reply) => Ok(reply.and_then(|reply| reply.token())),
        Err(Error::Refused(refusal @ (Refusal::Outdated(_) | Refusal::NotFound { .. }))) => {
            warn!(%server, %refusal, "the server cannot start on this machine until its old mounts are released");
            Ok(None)
        }
        Err(error) => Err(error),
    }
}
