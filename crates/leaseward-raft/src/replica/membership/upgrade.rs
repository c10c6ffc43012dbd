//! Finishes an upgrade on the leader. A new cluster starts at its first node's feature level, and this raises it.
//!
//! Invariants:
//! - The level rises only to one that every node has just reported as supported. No node can join meanwhile.
//! - It reaches [`SAFE_DEFAULTS`] only when no node relies on an unauthenticated database.
//! - A node that does not support the cluster's level cannot join.

use std::time::Duration;

use futures_util::future::join_all;
use leaseward_state::feature::SAFE_DEFAULTS;
use leaseward_state::{Code, Command, Reply};
use tracing::info;

use crate::net::wire::{RpcRequest, RpcResponse};
use crate::replica::membership::Members;
use crate::replica::membership::changes::no_leader;
use crate::rules::{Rule, broken};
use crate::types::{NodeId, NodeInfo};

/// A node must report its feature level within this time.
pub(super) const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// The file with which a recovery or a conversion tells its node to finish the upgrade.
pub(crate) const FINISH_MARKER: &str = "finish-upgrade";

/// The feature level that a node supports.
pub(super) struct Support {
    pub(super) id: NodeId,
    pub(super) name: String,
    /// `None` if the node did not report it.
    pub(super) level: Option<u32>,
}

fn failed(why: String) -> RpcResponse {
    RpcResponse::Failed { code: Code::FeatureLevelTooLow.into(), why }
}

impl Members {
    /// Returns the refusal for a joining node that supports only the level `readable`, if that is too low.
    pub(crate) fn too_old(&self, readable: u32) -> Option<RpcResponse> {
        let level = self.view.feature_level();
        (readable < level).then(|| {
            failed(format!(
                "the cluster is at feature level {level}, but the joining node supports only level {readable}"
            ))
        })
    }

    /// Asks every node at once.
    pub(super) async fn supported_levels(&self) -> Vec<Support> {
        join_all(self.view.membership().nodes.into_iter().map(|(id, node)| self.support_of(id, node))).await
    }

    async fn support_of(&self, id: NodeId, node: NodeInfo) -> Support {
        let level = if id == self.node.id() {
            Some(self.node.settings().feature_level)
        } else {
            match self.node.call(id, &node.peer_address, &RpcRequest::Status, REPORT_TIMEOUT).await {
                Ok(RpcResponse::Status(status)) => Some(status.feature_level),
                Ok(_) | Err(_) => None,
            }
        };
        Support { id, name: node.name, level }
    }

    /// Returns why the leasing database keeps the cluster below the level `to`, if it does.
    pub(super) async fn database_objection(&self, to: u32) -> Option<String> {
        if self.node.database().is_none() || self.view.feature_level() >= SAFE_DEFAULTS || to < SAFE_DEFAULTS {
            return None;
        }
        for (id, node) in self.view.membership().nodes {
            let cause = match self.report_of(id).await.map(|health| health.unauthenticated_database) {
                Some(None) => continue,
                Some(Some(why)) => format!("would be locked out of the leasing database: {why}"),
                None => "did not report whether it authenticates the leasing database".to_owned(),
            };
            return Some(format!("node {} {cause}", node.name));
        }
        None
    }

    /// Raises the feature level to the one that every node supports. The caller holds the membership lock.
    pub(crate) async fn finish_upgrade(&self) -> RpcResponse {
        let Some(term) = self.view.leading() else { return no_leader() };
        let nodes = self.supported_levels().await;
        if let Some(Support { name, .. }) = nodes.iter().find(|node| node.level.is_none()) {
            return failed(format!("cannot finish the upgrade: node {name} did not report its feature level"));
        }

        let highest = nodes.iter().filter_map(|node| node.level).max().unwrap_or(0);
        let behind: Vec<_> = nodes
            .iter()
            .filter_map(|node| Some(format!("{} supports level {}", node.name, node.level.filter(|it| *it < highest)?)))
            .collect();
        if !behind.is_empty() && !broken(Rule::Upgrade) {
            return failed(format!("not every node supports feature level {highest}: {}", behind.join(", ")));
        }
        if let Some(objection) = self.database_objection(highest).await {
            let why = format!("cannot finish the upgrade: {objection}");
            return RpcResponse::Failed { code: Code::WrongState.into(), why };
        }

        match self
            .forwarder
            .propose_here(Command::RaiseFeatureLevel { to: highest, term }.into())
            .await
            .map(|done| done.reply)
        {
            Ok(Reply::Done) => {
                info!(feature_level = highest, "upgrade finished: every node supports this feature level");
                RpcResponse::Done
            }
            Ok(Reply::Refused(reason)) => RpcResponse::Failed { code: reason.code().into(), why: reason.to_string() },
            Ok(_) | Err(_) => RpcResponse::Failed {
                code: Code::OutcomeUnknown.into(),
                why: "cannot confirm that the feature level was raised; the outcome is unknown".into(),
            },
        }
    }
}
