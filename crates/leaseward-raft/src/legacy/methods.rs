//! The released names of methods that have since been renamed.

use std::time::Duration;

use leaseward_state::{MachineName, Term};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::consensus::peer_acks::PeerTracker;
use crate::net::wire::{AgentQueryKind, AgentQueryResult};
use crate::replica::Replica;
use crate::types::NodeId;

#[doc(hidden)]
impl Replica {
    #[must_use]
    pub fn reign(&self) -> Option<watch::Receiver<Option<Term>>> {
        self.leadership()
    }

    #[must_use]
    pub fn heard_leader_ago(&self) -> Option<Duration> {
        self.leader_contact_age()
    }

    pub async fn told(&self, machine: MachineName, kind: AgentQueryKind) -> Option<AgentQueryResult> {
        self.query_agent(machine, kind).await
    }
}

#[doc(hidden)]
impl PeerTracker {
    pub fn hear(&self, node: NodeId, instance: u128, now: Instant) -> bool {
        self.record_message(node, instance, now)
    }
}
