//! Takes a node out of service once one of its peers has been restored or recovered into a later generation.
//!
//! The old voters could otherwise form a second cluster, and run every server a second time.
//!
//! Invariants:
//! - Only a peer that this node has called counts, at an address of its membership, and only if TLS has verified it. A
//!   cluster that is restored elsewhere therefore cannot stop this one, not even by calling it.
//! - The node then neither votes nor serves, also after a restart. It changes none of its data.
//! - It passes the later generation on to the old peers that call it, so that they stand down too.

use std::collections::BTreeMap;
use std::sync::{Mutex, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use leaseward_state::rules::SafetyRule;
use tokio::time::{Instant, sleep};
use tracing::{error, warn};

use super::Health;
use super::marker::{Divergence, SUPERSEDED};
use crate::net::wire::{RpcRequest, own_cluster};
use crate::replica::local::PROBE_TIMEOUT;
use crate::runtime::background;
use crate::storage::cluster_id::{ClusterId, ClusterRelation};
use crate::storage::identity::write_durably;
use crate::stored::Membership;

/// A superseded node keeps calling its peers, so that the later cluster keeps reporting it.
const PEER_CALL_INTERVAL: Duration = Duration::from_secs(10);

/// Bounds the memory that callers can take.
const CALLERS_MAX: usize = 64;

/// Runs until the node is gone. `on_disk` is the membership until the consensus core starts.
pub(crate) async fn run(weak: Weak<Health>, on_disk: Membership) {
    let Some(mut refusals) = weak.upgrade().map(|health| health.node.links().verified_refusals()) else { return };
    while weak.upgrade().is_some_and(|health| health.superseded_by().is_none()) {
        if refusals.changed().await.is_err() {
            return;
        }
        let (Some(health), (address, refusal)) = (weak.upgrade(), refusals.borrow_and_update().clone()) else { return };
        let own = ClusterId::of(health.node.identity().cluster);
        let successor = own_cluster::decode(&refusal).filter(|other| own.meets(*other) == ClusterRelation::Later);
        if let Some(successor) = successor.filter(|_| !SafetyRule::StandDown.is_disabled()) {
            health.stop_superseded(successor.id(), &address).await;
        }
    }

    while let Some(health) = weak.upgrade() {
        // The core may have been starting just as the node was superseded.
        let core = health.view.core().map(|core| core.log.clone());
        let nodes = if core.is_some() { health.view.membership().nodes } else { on_disk.nodes.clone() };
        if let Some(log) = core {
            log.shut_down().await;
        }
        let peers = nodes.iter().filter(|(id, _)| **id != health.node.id());
        join_all(peers.map(|(id, peer)| health.node.call(*id, &peer.peer_address, &RpcRequest::Status, PROBE_TIMEOUT)))
            .await;
        drop(health);
        sleep(PEER_CALL_INTERVAL).await;
    }
}

impl Health {
    /// Returns the ID of the generation that superseded this node.
    pub(crate) fn superseded_by(&self) -> Option<u128> {
        self.divergence.borrow().as_ref()?.superseded_by
    }

    pub(super) async fn stop_superseded(&self, successor: u128, address: &str) {
        let divergence = Divergence::superseded(successor, &self.node.settings().data);
        error!(peer = address, "{}", divergence.why);
        self.divergence.send_replace(Some(divergence));
        // Wakes the tasks that wait for a core that will not start.
        self.core_started.send_modify(|_| ());

        let (data, text) = (self.node.settings().data.clone(), format!("{successor:032x}\n"));
        if let Ok(Err(error)) = background::blocking(move || write_durably(&data, SUPERSEDED, text.as_bytes())).await {
            error!(%error, "cannot record that this node has stood down; do not restart it with its data directory");
        }
    }
}

/// The nodes of earlier generations that have called this one lately.
#[derive(Default)]
pub(crate) struct EarlierCallers(Mutex<BTreeMap<String, Instant>>);

impl EarlierCallers {
    pub(crate) fn record(&self, name: String) {
        let recent = self.recent();
        let mut callers = self.0.lock().expect("lock is not poisoned");
        if recent.contains(&name) {
            callers.insert(name, Instant::now());
        } else if recent.len() < CALLERS_MAX {
            warn!(node = name, "refused a node that has the data of an earlier generation; replace its disk");
            callers.insert(name, Instant::now());
        }
    }

    pub(crate) fn recent(&self) -> Vec<String> {
        let mut callers = self.0.lock().expect("lock is not poisoned");
        callers.retain(|_, at| at.elapsed() < PEER_CALL_INTERVAL * 3);
        callers.keys().cloned().collect()
    }
}
