//! Handles requests from peers and clients.
//!
//! Invariants:
//! - A caller from another cluster is refused.
//! - A second process with a node's ID is refused while the first one is alive, and told to retry while that is
//!   unknown.
//! - Until its startup check has passed, a node sends no response that counts as a vote.

pub(crate) mod agent;
mod callers;
mod client;
mod consensus;
mod content;
mod dispatch;
pub(crate) mod leases;
mod local_users;
mod permissions;
mod snapshot;
mod timers;

use std::sync::{Arc, Weak};
use std::time::Duration;

use leaseward_state::Code;
use leaseward_state::propose::NotCommitted;
use tokio::time::Instant;

use crate::consensus::peer_acks::Arrival;
use crate::net::BytesReceived;
use crate::net::caller::{Caller, Credential};
use crate::net::listener::Serve;
use crate::net::origin::Origin;
use crate::net::wire::{Hello, PROTOCOL, Purpose, RpcRequest, RpcResponse, Welcome};
use crate::replica::blobs::BlobSender;
use crate::replica::shared::Shared;
use crate::tls::{Tls, TlsError};

/// A view is answered after this even if nothing changed, so that a lost client is noticed.
const VIEW_WITHIN: Duration = Duration::from_secs(10);

/// Answers for a node.
pub(crate) struct Server(pub(crate) Weak<Shared>);

fn failed(code: Code, why: impl Into<String>) -> RpcResponse {
    RpcResponse::Failed { code: code.into(), why: why.into() }
}

/// What a node of another cluster is told.
fn foreign(cluster: u128) -> String {
    format!("this node belongs to cluster {cluster:032x}")
}

/// Returns the cluster that [`foreign`] names.
pub(crate) fn cluster_in(why: &str) -> Option<u128> {
    u128::from_str_radix(why.rsplit(' ').next()?, 16).ok()
}

fn refused(code: Code, why: String) -> Welcome {
    Welcome::Refused { code: code.into(), why }
}

impl Serve for Server {
    fn welcome(&self, hello: &Hello) -> Welcome {
        let Some(shared) = self.0.upgrade() else {
            return refused(Code::Unavailable, "the node is shutting down".into());
        };
        if hello.protocol != PROTOCOL {
            return refused(
                Code::ProtocolVersion,
                format!("this node uses protocol version {PROTOCOL}, not {}", hello.protocol),
            );
        }
        let identity = &shared.identity;
        if hello.cluster.is_some_and(|cluster| cluster != identity.cluster) {
            return refused(Code::WrongCluster, foreign(identity.cluster));
        }
        match hello.node {
            None if hello.purpose != Purpose::Client => {
                return refused(
                    Code::MalformedMessage,
                    "only cluster nodes may open control or bulk connections".into(),
                );
            }
            None => {}
            // Our own words: a node that we replaced, and that is still a voter, had our address.
            Some(node) if node == identity.node && hello.instance == shared.instance => {
                return refused(Code::Unavailable, format!("node {node} connected to itself"));
            }
            Some(node) if node == identity.node => {
                return refused(Code::Quarantined, format!("two processes claim to be node {node}"));
            }
            Some(node) => match shared.memory.arrive(node, hello.instance, Instant::now()) {
                Arrival::Welcome { after: None } => {}
                Arrival::Welcome { after: Some(old) } => shared.links.retire(node, old),
                Arrival::Unclear => {
                    return refused(
                        Code::NodeInstanceUnclear,
                        format!("another process was recently connected as node {node}; retry"),
                    );
                }
                Arrival::Clone => {
                    let why = "one of the two runs on a copied data directory";
                    return refused(
                        Code::Quarantined,
                        format!("another process is already running as node {node}: {why}"),
                    );
                }
            },
        }
        Welcome::Welcome { cluster: identity.cluster, node: identity.node, instance: shared.instance }
    }

    async fn answer(self: Arc<Self>, from: Arc<Hello>, ask: RpcRequest) -> RpcResponse {
        let unknown = Caller { origin: Origin::default(), credential: Credential::Plaintext };
        self.answer_to(Arc::new(unknown), from, ask).await
    }

    async fn answer_to(self: Arc<Self>, caller: Arc<Caller>, from: Arc<Hello>, ask: RpcRequest) -> RpcResponse {
        let Some(shared) = self.0.upgrade() else { return failed(Code::Unavailable, "the node is shutting down") };
        if ask.is_for_peers() && from.node.is_none() {
            let is_plaintext = matches!(caller.credential, Credential::Plaintext);
            let is_trusted = is_plaintext && shared.forbids(&caller.origin, &from, Some(&ask)).is_none();
            let code = if is_trusted { Code::MalformedMessage } else { Code::PermissionDenied };
            return failed(code, "only cluster nodes may send this request");
        }
        shared.answer_caller(&caller, &from, ask).await.unwrap_or_else(Into::into)
    }

    fn tls(&self) -> Option<Tls> {
        self.0.upgrade()?.tls.clone()
    }

    async fn admit(&self, caller: &Caller, hello: &Hello) -> Result<(), TlsError> {
        let shared = self.0.upgrade().ok_or_else(|| TlsError::new(Code::Unavailable, "the node is shutting down"))?;
        Box::pin(shared.admit_caller(caller, hello)).await
    }

    fn still_admits(&self, caller: &Caller) -> bool {
        self.0.upgrade().is_none_or(|shared| shared.identify(caller).is_ok())
    }

    fn hears(&self, hello: &Hello) -> bool {
        match (self.0.upgrade(), hello.node) {
            (Some(shared), Some(node)) => shared.memory.hear(node, hello.instance, Instant::now()),
            _ => true,
        }
    }

    fn counter(&self, hello: &Hello) -> BytesReceived {
        self.0.upgrade().and_then(|shared| shared.giver(hello)).map(|giver| giver.heard).unwrap_or_default()
    }

    fn gone(&self, hello: &Hello) {
        if let (Some(shared), Some(node)) = (self.0.upgrade(), hello.node) {
            shared.memory.leave(node, hello.instance);
        }
    }
}

impl Shared {
    /// Returns who gives blobs on such a connection, if anybody does.
    fn giver(&self, hello: &Hello) -> Option<BlobSender> {
        let node = hello.node.filter(|_| hello.purpose == Purpose::Bulk)?;
        let mut all = self.bulk_heard.lock().expect("lock is not poisoned");
        Some(BlobSender { node, heard: all.entry(node).or_default().clone() })
    }

    /// Refuses an administrative request from a plaintext client while access tokens exist.
    fn refuse_without_token(&self, request: &RpcRequest) -> Option<RpcResponse> {
        let why = "access control is enabled: send this request to the HTTP API with an access token";
        let refusal = match request {
            RpcRequest::Propose(proposal) if !proposal.command.is_of_programs() => {
                RpcResponse::Proposed(Err(NotCommitted::Overloaded(Code::PermissionDenied.message(why))).into())
            }
            RpcRequest::Members(_) => failed(Code::PermissionDenied, why),
            _ => return None,
        };
        self.state().access().is_on().then_some(refusal)
    }
}
