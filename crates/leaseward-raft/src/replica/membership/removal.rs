//! Detects that this node was removed from the cluster. A removed node receives no messages, so it has to ask.
//!
//! Invariants:
//! - Only a leader's response or a revocation counts, and only while no leader contacts this node.
//! - A node that is added again resumes service.

use std::collections::BTreeSet;
use std::sync::Weak;

use leaseward_state::Code;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use crate::limits::REMOVED_AFTER;
use crate::net::connection::CallError;
use crate::net::wire::{RpcRequest, RpcResponse};
use crate::replica::local::PROBE_TIMEOUT;
use crate::replica::membership::Members;

/// Runs until the node is gone.
pub(crate) async fn run(weak: Weak<Members>) {
    let (began, mut is_removed) = (Instant::now(), false);
    loop {
        sleep(REMOVED_AFTER / 2).await;
        let Some(members) = weak.upgrade() else { return };
        let silence = members.view.leader_contact().ago().unwrap_or_else(|| began.elapsed());
        let is_led = members.view.leading().is_some() || silence < REMOVED_AFTER;
        // Act only on a change: a leader contacts a removed node, or the peers confirm the removal.
        if is_led != is_removed || !is_led && !members.is_removed().await {
            continue;
        }

        is_removed = !is_led;
        let node = members.node.id();
        let why = is_removed.then(|| format!("node {node} was removed from the cluster"));
        match &why {
            Some(why) => warn!(
                why,
                "{}: this node is no longer a cluster member and refuses clients; stop it",
                Code::Quarantined
            ),
            None => info!(node, "this node is a cluster member again"),
        }
        members.health.set_quarantined(why);
    }
}

impl Members {
    /// Probes the peers until it finds the leader. Returns whether the leader's membership lacks this node.
    async fn is_removed(&self) -> bool {
        let status = self.health.status();
        let (mut nodes, mut queried) = (status.membership.nodes, BTreeSet::from([status.node]));
        while let Some((id, info)) =
            nodes.iter().find(|(id, _)| !queried.contains(*id)).map(|(id, info)| (*id, info.clone()))
        {
            queried.insert(id);
            let response = self.node.call(id, &info.peer_address, &RpcRequest::Status, PROBE_TIMEOUT).await;
            if matches!(&response, Err(CallError::Refused { code, .. }) if *code == Code::CertificateRevoked) {
                return true;
            }

            let Ok(RpcResponse::Status(response)) = response else { continue };
            if response.leader == Some(response.node) && response.quarantined.is_none() && response.term >= status.term
            {
                return !response.membership.nodes.contains_key(&status.node);
            }
            // The leader may have joined after this node was removed.
            for (id, info) in response.membership.nodes {
                nodes.entry(id).or_insert(info);
            }
        }
        false
    }
}
