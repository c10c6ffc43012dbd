//! Runs the leader's config loops: rollouts, and the adoption of drifted files.

pub(crate) mod adopt;
pub(crate) mod rollouts;

use crate::leader::LeaderContext;

/// Runs until the node stops. Cancel safe.
pub(crate) async fn run(node: &LeaderContext) {
    let LeaderContext { replica, content, states, leadership, .. } = node;
    tokio::select! {
        () = adopt::run(replica.clone(), content.clone(), states.clone(), leadership.clone()) => {}
        () = rollouts::run_rollouts(replica.internal(), states.clone(), leadership.clone()) => {}
    }
}
