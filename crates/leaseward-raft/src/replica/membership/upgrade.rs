//! Manages the feature level on the leader. A new cluster starts at its first node's level, and an upgrade raises
//! it.
//!
//! Invariants:
//! - The level rises only to one that every node has just reported as supported. No node can join meanwhile.
//! - It reaches [`SAFE_DEFAULTS`] only when no node relies on an unauthenticated database.
//! - A node that does not support the cluster's level cannot join.

use std::collections::BTreeMap;
use std::time::Duration;

use leaseward_state::feature::SAFE_DEFAULTS;
use leaseward_state::{Code, Command, Reply};
use tracing::info;

use crate::net::wire::{RpcRequest, RpcResponse};
use crate::replica::membership::Members;
use crate::replica::membership::changes::no_leader;
use crate::rules::{Rule, broken};

/// A node must report its feature level within this time.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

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

    /// Raises the feature level to the one that every node supports. The caller holds the membership lock.
    pub(crate) async fn finish_upgrade(&self) -> RpcResponse {
        let Some(term) = self.view.leading() else { return no_leader() };
        let nodes = self.view.membership().nodes;
        let mut readable = BTreeMap::from([(self.node.settings().name.clone(), self.node.settings().feature_level)]);
        for (id, node) in nodes.iter().filter(|(id, _)| **id != self.node.id()) {
            match self.node.call(*id, &node.peer_address, &RpcRequest::Status, REPORT_TIMEOUT).await {
                Ok(RpcResponse::Status(status)) => readable.insert(node.name.clone(), status.feature_level),
                Ok(_) | Err(_) => {
                    return failed(format!(
                        "cannot finish the upgrade: node {} did not report its feature level",
                        node.name
                    ));
                }
            };
        }

        let highest = readable.values().copied().max().unwrap_or(0);
        let behind: Vec<_> = readable.iter().filter(|(_, level)| **level < highest).collect();
        if !behind.is_empty() && !broken(Rule::Upgrade) {
            let names: Vec<_> = behind.iter().map(|(name, level)| format!("{name} supports level {level}")).collect();
            return failed(format!("not every node supports feature level {highest}: {}", names.join(", ")));
        }

        if self.node.database().is_some() && self.view.feature_level() < SAFE_DEFAULTS && highest >= SAFE_DEFAULTS {
            for (id, node) in &nodes {
                let cause = match self.report_of(*id).await.map(|health| health.unauthenticated_database) {
                    Some(None) => continue,
                    Some(Some(why)) => format!("would be locked out of the leasing database: {why}"),
                    None => "did not report whether it authenticates the leasing database".to_owned(),
                };
                let why = format!("cannot finish the upgrade: node {} {cause}", node.name);
                return RpcResponse::Failed { code: Code::WrongState.into(), why };
            }
        }

        match self
            .forwarder
            .propose_here(Command::RaiseFeatureLevel { to: highest, term }.into())
            .await
            .map(|done| done.reply)
        {
            Ok(Reply::Done) => {
                info!(level = highest, "upgrade finished: every node supports this feature level");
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
