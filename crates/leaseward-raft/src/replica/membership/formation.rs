//! Forms one cluster from new nodes that all have the same join list.
//!
//! Invariants:
//! - A cluster is created only while every listed node confirms that it has none. A node that returns with an empty
//!   disk therefore waits or joins, however many of its peers are down.
//! - All nodes choose the same founder: the first voter in the sorted list.
//! - A node stops confirming before it asks to join.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use leaseward_state::Code;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use crate::codec;
use crate::net::connection::CallError;
use crate::net::connector::Connector;
use crate::net::listener::{self, Serve};
use crate::net::transport::Listener;
use crate::net::wire::{Hello, PROTOCOL, Purpose, RpcRequest, RpcResponse, Welcome};
use crate::replica::local::open_all;
use crate::replica::membership::join::WARN_AFTER;
use crate::tls::Tls;
use crate::types::NodeId;

/// In place of its node ID, a node without a cluster says whether it can be the founder.
const CAN_FOUND: NodeId = 1;

/// A node that has no cluster yet. It serves no request.
struct UnformedNode {
    /// In place of a cluster ID: the hash of the join list.
    list: u128,
    can_found: bool,
    instance: u128,
    tls: Option<Tls>,
}

/// Waits until this node must found the cluster (`true`), or until a listed node has one (`false`).
pub(crate) async fn is_founder(
    listener: Listener,
    (connector, tls): (&Connector, Option<Tls>),
    addresses: &[String],
    can_found: bool,
    instance: u128,
) -> bool {
    let addresses: BTreeSet<&String> = addresses.iter().collect();
    let hash = blake3::hash(&codec::encode(&addresses));
    let list = u128::from_le_bytes(*hash.as_bytes().first_chunk().expect("a hash has 32 bytes"));
    let hello = Hello { protocol: PROTOCOL, cluster: Some(list), node: None, instance, purpose: Purpose::Client };
    info!(?addresses, "waiting for every listed node before forming a new cluster");

    let decide = async {
        let (began, mut warned) = (Instant::now(), false);
        loop {
            let (mut attempts, mut responses) =
                (open_all(connector, addresses.iter().copied(), &hello), BTreeMap::new());
            while let Some(Ok((address, response))) = attempts.join_next().await {
                if matches!(&response, Err(CallError::Refused { code, .. }) if *code == Code::WrongCluster) {
                    return false;
                }
                responses.insert(address, response);
            }

            let (mut waiting, mut problems) = (Vec::new(), Vec::new());
            for (address, response) in responses {
                match response {
                    Ok(node) if waiting.iter().any(|(other, _)| *other == node.instance()) => {
                        problems.push(format!("{address}: this node is listed twice"));
                    }
                    Ok(node) => waiting.push((node.instance(), node.node() == CAN_FOUND)),
                    Err(error) => problems.push(format!("{address}: {error}")),
                }
            }

            if waiting.len() == addresses.len()
                && waiting.iter().find(|(_, can_found)| *can_found) == Some(&(instance, true))
            {
                return true;
            }
            if !warned && began.elapsed() >= WARN_AFTER {
                warned = true;
                warn!(?problems, "cannot form the cluster until every listed node responds; retrying");
            }
            sleep(Duration::from_millis(200)).await;
        }
    };

    tokio::select! {
        founds = decide => founds,
        () = listener::run(listener, Arc::new(UnformedNode { list, can_found, instance, tls })) => false,
    }
}

impl Serve for UnformedNode {
    fn welcome(&self, hello: &Hello) -> Welcome {
        if hello.cluster != Some(self.list) {
            let why = "this node waits to form a cluster with nodes that have the same list of peers".to_owned();
            return Welcome::Refused { code: Code::Unavailable.into(), why };
        }
        Welcome::Welcome {
            cluster: self.list,
            node: if self.can_found { CAN_FOUND } else { 0 },
            instance: self.instance,
        }
    }

    async fn answer(self: Arc<Self>, _: Arc<Hello>, _: RpcRequest) -> RpcResponse {
        RpcResponse::Failed { code: Code::Unavailable.into(), why: "this node has no cluster yet".into() }
    }

    fn hears(&self, _: &Hello) -> bool {
        false
    }

    fn gone(&self, _: &Hello) {}

    fn tls(&self) -> Option<Tls> {
        self.tls.clone()
    }
}
