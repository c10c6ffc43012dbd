//! Which nodes belong to the cluster and which of them vote: joining, admission after a restart, removal,
//! automatic replacement and feature-level upgrades.

pub(crate) mod addresses;
pub(crate) mod admission;
pub(crate) mod autopilot;
pub(crate) mod changes;
pub(crate) mod formation;
pub(crate) mod founding;
pub(crate) mod join;
pub(crate) mod readiness;
pub(crate) mod removal;
pub(crate) mod sites;
pub(crate) mod upgrade;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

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
        Self { changing: Mutex::default(), has_settled: false.into(), certificates, forwarder, health, view, node }
    }
}
