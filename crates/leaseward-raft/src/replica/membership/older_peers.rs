//! Keeps a node out of a cluster in which another node is older than the previous release.
//!
//! Invariant: a refused node has not joined, voted or appended an entry, so its old binary can start again.

use futures_util::future::join_all;
use leaseward_state::Code;
use leaseward_state::feature::PREVIOUS_LEVEL;
use tokio::time::timeout;

use crate::net::connector::Connector;
use crate::net::wire::{Hello, NodeStatus, RpcRequest, RpcResponse};
use crate::replica::error::StartError;
use crate::replica::local::exchange;
use crate::replica::membership::upgrade::REPORT_TIMEOUT;
use crate::stored::Membership;
use crate::types::NodeId;

/// Returns why this node cannot run beside a peer that supports `level`, if it cannot.
pub(super) fn refusal(name: &str, level: u32) -> Option<String> {
    (level < PREVIOUS_LEVEL).then(|| {
        format!(
            "cannot run beside node {name}, which supports only feature level {level}: a rolling upgrade starts from \
             release 0.1.2, at level {PREVIOUS_LEVEL}. Either upgrade every node to 0.1.2 first, or stop all nodes and \
             start each with this release"
        )
    })
}

/// Refuses a peer that is too old.
pub(super) fn check_one(peer: &NodeStatus) -> Result<(), StartError> {
    let Some(why) = refusal(&peer.name, peer.feature_level) else { return Ok(()) };
    Err(StartError::Refused { code: Code::PeerTooOld.into(), why })
}

/// Asks every node but `except` once, and refuses one that is too old. A node that is down may be upgraded before it
/// starts, so `raise.rs` waits for it.
pub(crate) async fn check_all(
    connector: &Connector,
    hello: &Hello,
    membership: &Membership,
    except: NodeId,
) -> Result<(), StartError> {
    let (request, mut calls) = (RpcRequest::Status, Vec::new());
    for (id, node) in &membership.nodes {
        if *id != except {
            calls.push(timeout(REPORT_TIMEOUT, exchange(connector, &node.peer_address, hello, &request)));
        }
    }
    for response in join_all(calls).await {
        if let Ok(Ok(RpcResponse::Status(status))) = response {
            check_one(&status)?;
        }
    }
    Ok(())
}
