//! Transfers the leadership away from a node that should not lead.
//!
//! - A leader whose disk is nearly full refuses even its own proposals, so no session would expire and no server would
//!   be placed.
//! - A leader without room for more keys refuses them. It transfers to a voter that has room.
//! - A leader whose disk is slow makes every commit slow. It transfers only if the faster followers are a quorum,
//!   because the next leader would otherwise wait for a slow disk too.
//! - A witness is far from every agent, and may be small. It keeps leading while the other voters cannot reach each
//!   other, because it then serves both sides.
//! - A drained machine may be switched off. If its node has the only vote, it hands that to a standby.

use std::collections::BTreeSet;
use std::sync::Arc;

use leaseward_os::spawn;
use leaseward_state::rules::SafetyRule;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tracing::{info, warn};

use crate::consensus::confirm::is_quorum;
use crate::limits::LEADER_TRANSFER_INTERVAL;
use crate::replica::health::Health;
use crate::replica::membership::Members;
use crate::replica::view::NodeView;
use crate::types::{NodeId, VotingEligibility};

#[derive(Default)]
pub(super) struct LeaderTransfer {
    latest_attempt: Option<(Instant, JoinHandle<()>)>,
    leading_since: Option<Instant>,
}

impl LeaderTransfer {
    /// Starts a transfer in the background, if one is needed and due.
    pub(super) fn check(&mut self, view: &NodeView, health: &Arc<Health>, members: &Arc<Members>) {
        let is_due = self
            .latest_attempt
            .as_ref()
            .is_none_or(|(at, task)| task.is_finished() && at.elapsed() > LEADER_TRANSFER_INTERVAL);
        self.leading_since = view.leading().map(|_| self.leading_since.unwrap_or_else(Instant::now));
        let Some(leading_since) = self.leading_since.filter(|_| is_due) else { return };

        let (health, members) = (Arc::clone(health), Arc::clone(members));
        let transfer = if members.has_drained_vote() {
            spawn(async move { drop(members.hand_over(None).await) })
        } else if health.is_disk_full() {
            spawn(async move {
                if let Ok(to) = members.offer_leadership(|_| health.is_disk_full()).await {
                    info!(to, "transferred leadership because this node's disk is nearly full");
                }
            })
        } else if health.disk().space().is_short() {
            spawn(async move {
                let better = members.better_leaders(|report| report.low_disk.is_none()).await;
                if let Ok(to) = members.offer_leadership(|id| better.contains(&id)).await {
                    info!(to, "transferred leadership because this node's disk has no room for more keys");
                }
            })
        } else if let Some(faster) = faster_quorum(view) {
            spawn(async move {
                if let Ok(to) = members.offer_leadership(|id| faster.contains(&id)).await {
                    warn!(to, "transferred leadership because this node's disk is much slower than its followers'");
                }
            })
        } else if is_witness(view) && leading_since.elapsed() > LEADER_TRANSFER_INTERVAL {
            // The wait lets every session recover from the election that this node has won.
            spawn(async move {
                let better = members.better_leaders(|_| true).await;
                if let Ok(to) = members.offer_leadership(|id| better.contains(&id)).await {
                    info!(to, "transferred leadership because this node is a witness");
                }
            })
        } else {
            return;
        };
        self.latest_attempt = Some((Instant::now(), transfer));
    }
}

fn is_witness(view: &NodeView) -> bool {
    let is_witness = view.leader().is_some_and(|(_, leader)| leader.standing == VotingEligibility::Witness);
    is_witness && !SafetyRule::WitnessHandover.is_disabled()
}

fn faster_quorum(view: &NodeView) -> Option<BTreeSet<NodeId>> {
    let faster = view.core()?.log.raft()?.disk_speed.faster(view.leading()?.0);
    let is_enough = !faster.is_empty() && is_quorum(&view.membership(), &faster);
    (is_enough && !SafetyRule::SlowLeader.is_disabled()).then_some(faster)
}
