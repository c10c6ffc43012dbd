//! Transfers the leadership away from a node whose disk keeps it from serving.
//!
//! - A leader whose disk is nearly full refuses even its own proposals, so no session would expire and no server would
//!   be placed.
//! - A leader whose disk is slow makes every commit slow. It transfers only if the faster followers are a quorum,
//!   because the next leader would otherwise wait for a slow disk too.

use std::collections::BTreeSet;
use std::sync::Arc;

use leaseward_os::internal::spawn;
use leaseward_state::internal::SafetyRule;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tracing::{info, warn};

use crate::consensus::confirm::is_quorum;
use crate::limits::STEPS_ASIDE_EACH;
use crate::replica::health::Health;
use crate::replica::membership::Members;
use crate::replica::view::NodeView;
use crate::types::NodeId;

/// The latest attempt at a transfer.
#[derive(Default)]
pub(super) struct LeaderTransfer(Option<(Instant, JoinHandle<()>)>);

impl LeaderTransfer {
    /// Starts a transfer in the background, if one is needed and due.
    pub(super) fn check(&mut self, view: &NodeView, health: &Arc<Health>, members: &Arc<Members>) {
        let is_due = self.0.as_ref().is_none_or(|(at, task)| task.is_finished() && at.elapsed() > STEPS_ASIDE_EACH);
        if !is_due || view.leading().is_none() {
            return;
        }

        let (health, members) = (Arc::clone(health), Arc::clone(members));
        let transfer = if health.is_disk_full() {
            spawn(async move {
                if let Ok(to) = members.offer_leadership(|_| health.is_disk_full()).await {
                    info!(to, "transferred leadership because this node's disk is nearly full");
                }
            })
        } else if let Some(faster) = faster_quorum(view) {
            spawn(async move {
                if let Ok(to) = members.offer_leadership(|id| faster.contains(&id)).await {
                    warn!(to, "transferred leadership because this node's disk is much slower than its followers'");
                }
            })
        } else {
            return;
        };
        self.0 = Some((Instant::now(), transfer));
    }
}

fn faster_quorum(view: &NodeView) -> Option<BTreeSet<NodeId>> {
    let faster = view.core()?.log.raft()?.disk_speed.faster(view.leading()?.0);
    let is_enough = !faster.is_empty() && is_quorum(&view.membership(), &faster);
    (is_enough && !SafetyRule::SlowLeader.is_disabled()).then_some(faster)
}
