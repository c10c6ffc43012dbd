//! Which nodes belong to the cluster and which of them vote: joining, admission after a restart, removal,
//! automatic replacement, the handover of a sole vote and feature-level upgrades.

pub(crate) mod addresses;
pub(crate) mod admission;
pub(crate) mod autopilot;
pub(crate) mod changes;
pub(crate) mod formation;
pub(crate) mod founding;
pub(crate) mod handover;
pub(crate) mod join;
pub(crate) mod older_peers;
pub(crate) mod raise;
pub(crate) mod readiness;
pub(crate) mod removal;
pub(crate) mod sites;
pub(crate) mod upgrade;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};

use tokio::sync::Mutex;

use crate::replica::certificates::Certificates;
use crate::replica::forward::Forwarder;
use crate::replica::health::Health;
use crate::replica::local::LocalNode;
use crate::replica::view::NodeView;

/// Changes the membership on the leader, and checks that this node belongs to it.
pub(crate) struct Members {
    /// Held during a membership change.
    changing: Mutex<()>,
    /// Whether this node has found its place in the membership since it started.
    has_settled: AtomicBool,
    /// The leader of the previous release that this node asks to raise the feature level, or 0.
    earlier_leader: AtomicU64,
    certificates: Arc<Certificates>,
    forwarder: Arc<Forwarder>,
    health: Arc<Health>,
    view: Arc<NodeView>,
    node: Arc<LocalNode>,
}

impl Members {
    pub(super) fn new(
        node: Arc<LocalNode>,
        view: Arc<NodeView>,
        health: Arc<Health>,
        forwarder: Arc<Forwarder>,
        certificates: Arc<Certificates>,
    ) -> Self {
        let (changing, has_settled, earlier_leader) = Default::default();
        Self { changing, has_settled, earlier_leader, certificates, forwarder, health, view, node }
    }
}
