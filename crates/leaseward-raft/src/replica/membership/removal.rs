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
use crate::net::wire::{Purpose, RpcRequest, RpcResponse};
use crate::replica::membership::autopilot::SAY_WITHIN;
use crate::replica::shared::Shared;

/// Runs until the node is gone.
pub(crate) async fn run(weak: Weak<Shared>) {
    let (began, mut is_removed) = (Instant::now(), false);
    loop {
        sleep(REMOVED_AFTER / 2).await;
        let Some(shared) = weak.upgrade() else { return };
        let silence = shared.heard.ago().unwrap_or_else(|| began.elapsed());
        let is_led = shared.leading().is_some() || silence < REMOVED_AFTER;
        if is_led != is_removed || !is_led && !shared.is_removed().await {
            continue;
        }
        is_removed = !is_led;
        let node = shared.identity.node;
        let why = is_removed.then(|| format!("node {node} was removed from the cluster"));
        match &why {
            Some(why) => warn!(
                why,
                "{}: this node is no longer a cluster member and refuses clients; stop it",
                Code::Quarantined
            ),
            None => info!(node, "this node is a cluster member again"),
        }
        shared.keep_out(why);
    }
}

impl Shared {
    /// Asks the others until one of them leads: whether this node belongs to them.
    async fn is_removed(&self) -> bool {
        let own = self.status();
        let (mut nodes, mut asked) = (own.membership.nodes, BTreeSet::from([own.node]));
        while let Some((id, info)) =
            nodes.iter().find(|(id, _)| !asked.contains(*id)).map(|(id, info)| (*id, info.clone()))
        {
            asked.insert(id);
            let said = self.links.call(id, &info.peer_address, Purpose::Control, &RpcRequest::Status, SAY_WITHIN).await;
            if matches!(&said, Err(CallError::Refused { code, .. }) if *code == Code::CertificateRevoked) {
                return true;
            }
            let Ok(RpcResponse::Status(said)) = said else { continue };
            if said.leader == Some(said.node) && said.quarantined.is_none() && said.term >= own.term {
                return !said.membership.nodes.contains_key(&own.node);
            }
            // Somebody may lead who came later.
            for (id, info) in said.membership.nodes {
                nodes.entry(id).or_insert(info);
            }
        }
        false
    }
}
