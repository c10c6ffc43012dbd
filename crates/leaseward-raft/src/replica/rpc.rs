//! Handles requests from peers and clients.
//!
//! Invariants:
//! - A caller from another cluster is refused.
//! - A second process with a node's ID is refused while the first one is alive, and told to retry while that is
//!   unknown.
//! - Until its startup check has passed, a node sends no response that counts as a vote.

mod callers;
mod client;
mod consensus;
mod content;
mod dispatch;
mod idle;
pub(crate) mod leases;
mod local_users;
mod permissions;
pub(crate) mod polls;
mod snapshot;
mod timers;

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use leaseward_state::Code;
use leaseward_state::Failure;
use leaseward_state::propose::NotCommitted;
use tokio::time::Instant;

use crate::consensus::peer_acks::Arrival;
use crate::net::caller::{Caller, Credential};
use crate::net::listener::Serve;
use crate::net::origin::Origin;
use crate::net::wire::{Hello, PROTOCOL, Purpose, RpcRequest, RpcResponse, Welcome, own_cluster};
use crate::net::{BytesReceived, Executors};
use crate::replica::agent_queries::AgentQueries;
use crate::replica::blobs::Content;
use crate::replica::certificates::Certificates;
use crate::replica::forward::Forwarder;
use crate::replica::health::Health;
use crate::replica::local::LocalNode;
use crate::replica::membership::Members;
use crate::replica::view::NodeView;
use crate::storage::snapshot::Snapshots;
use crate::tls::{Tls, TlsError};

/// A long poll ends after this time even if nothing changed, so that a lost client is noticed.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(10);

/// Authorizes the requests on the peer port, and passes each to the part that handles it.
pub(crate) struct PeerServer {
    snapshots: Snapshots,
    /// The operator's choice, if there is one.
    trusts_local_users: OnceLock<bool>,
    /// Whether a node or an agent has connected as another user, without that choice.
    has_unprivileged_peer: AtomicBool,
    agent_queries: AgentQueries,
    members: Arc<Members>,
    certificates: Arc<Certificates>,
    forwarder: Arc<Forwarder>,
    health: Arc<Health>,
    content: Arc<Content>,
    view: Arc<NodeView>,
    node: Arc<LocalNode>,
}

/// Serves the listener without keeping the node alive.
pub(crate) struct Server(pub(crate) Weak<PeerServer>);

fn failed(code: Code, reason: impl Into<String>) -> RpcResponse {
    RpcResponse::Failed { code: code.into(), why: reason.into() }
}

fn refused(code: Code, why: String) -> Welcome {
    Welcome::Refused { code: code.into(), why }
}

impl Serve for Server {
    fn welcome(&self, hello: &Hello) -> Welcome {
        let Some(server) = self.0.upgrade() else {
            return refused(Code::Unavailable, "the node is shutting down".into());
        };
        if hello.protocol != PROTOCOL {
            return refused(
                Code::ProtocolVersion,
                format!("this node uses protocol version {PROTOCOL}, not {}", hello.protocol),
            );
        }

        let identity = server.node.identity();
        if hello.cluster.is_some_and(|cluster| cluster != identity.cluster) {
            return refused(Code::WrongCluster, own_cluster::encode(identity.cluster));
        }
        if let Some(successor) = server.health.superseded_by().filter(|_| hello.node.is_some()) {
            return refused(Code::WrongCluster, own_cluster::encode(successor));
        }

        match hello.node {
            None if hello.purpose != Purpose::Client => {
                return refused(
                    Code::MalformedMessage,
                    "only cluster nodes may open control or bulk connections".into(),
                );
            }
            None => {}
            // This node has the address of a node that it replaced, and that is still a voter.
            Some(node) if node == identity.node && hello.instance == server.node.instance() => {
                return refused(Code::Unavailable, format!("node {node} connected to itself"));
            }
            Some(node) if node == identity.node => {
                return refused(Code::Quarantined, format!("two processes claim to be node {node}"));
            }
            Some(node) => match server.view.peer_acks().arrive(node, hello.instance, Instant::now()) {
                Arrival::Welcome { after: None } => {}
                Arrival::Welcome { after: Some(old) } => server.node.links().retire(node, old),
                Arrival::Unclear => {
                    return refused(
                        Code::NodeInstanceUnclear,
                        format!("another process was recently connected as node {node}; retry"),
                    );
                }
                Arrival::Clone => {
                    let reason = "one of the two runs on a copied data directory";
                    return refused(
                        Code::Quarantined,
                        format!("another process is already running as node {node}: {reason}"),
                    );
                }
            },
        }
        Welcome::Welcome { cluster: identity.cluster, node: identity.node, instance: server.node.instance() }
    }

    async fn answer(self: Arc<Self>, from: Arc<Hello>, request: RpcRequest) -> RpcResponse {
        let unknown = Caller { origin: Origin::default(), credential: Credential::Plaintext };
        self.answer_to(Arc::new(unknown), from, request).await
    }

    async fn answer_to(self: Arc<Self>, caller: Arc<Caller>, from: Arc<Hello>, request: RpcRequest) -> RpcResponse {
        let Some(server) = self.0.upgrade() else { return failed(Code::Unavailable, "the node is shutting down") };
        if request.is_for_peers() && from.node.is_none() {
            let is_plaintext = matches!(caller.credential, Credential::Plaintext);
            let is_trusted = is_plaintext && server.forbids(&caller.origin, &from, Some(&request)).is_none();
            let code = if is_trusted { Code::MalformedMessage } else { Code::PermissionDenied };
            return failed(code, "only cluster nodes may send this request");
        }
        let request = match request {
            // Boxed, so that other requests do not carry its size.
            RpcRequest::Idle(poll) => Box::pin(server.hold(&caller, &from, poll)).await,
            other => other,
        };
        server.handle_caller(&caller, &from, request).await.unwrap_or_else(Into::into)
    }

    fn tls(&self) -> Option<Tls> {
        self.0.upgrade()?.certificates.tls().cloned()
    }

    async fn admit(&self, caller: &Caller, hello: &Hello) -> Result<(), TlsError> {
        let server = self.0.upgrade().ok_or_else(|| TlsError::new(Code::Unavailable, "the node is shutting down"))?;
        Box::pin(server.admit_caller(caller, hello)).await.inspect_err(|error| server.log_refusal(caller, error))
    }

    fn still_admits(&self, caller: &Caller) -> bool {
        self.0
            .upgrade()
            .is_none_or(|server| server.identify(caller).inspect_err(|error| server.log_refusal(caller, error)).is_ok())
    }

    fn hears(&self, hello: &Hello) -> bool {
        match (self.0.upgrade(), hello.node) {
            // The peer then connects again, and learns why.
            (Some(server), Some(_)) if server.health.superseded_by().is_some() => false,
            (Some(server), Some(node)) => server.view.peer_acks().record_message(node, hello.instance, Instant::now()),
            _ => true,
        }
    }

    fn counter(&self, hello: &Hello) -> BytesReceived {
        self.0.upgrade().and_then(|server| server.content.sender(hello)).map(|sender| sender.heard).unwrap_or_default()
    }

    fn executors(&self) -> Executors {
        self.0.upgrade().map(|server| server.node.executors().clone()).unwrap_or_default()
    }

    fn gone(&self, hello: &Hello) {
        if let (Some(server), Some(node)) = (self.0.upgrade(), hello.node) {
            server.view.peer_acks().leave(node, hello.instance);
        }
    }
}

impl PeerServer {
    #[expect(clippy::too_many_arguments, reason = "requests are routed to every other part")]
    pub(super) fn new(
        node: Arc<LocalNode>,
        view: Arc<NodeView>,
        content: Arc<Content>,
        health: Arc<Health>,
        forwarder: Arc<Forwarder>,
        certificates: Arc<Certificates>,
        members: Arc<Members>,
        snapshots: Snapshots,
    ) -> Self {
        Self {
            snapshots,
            trusts_local_users: OnceLock::new(),
            has_unprivileged_peer: AtomicBool::new(false),
            agent_queries: AgentQueries::default(),
            members,
            certificates,
            forwarder,
            health,
            content,
            view,
            node,
        }
    }

    pub(super) fn agent_queries(&self) -> &AgentQueries {
        &self.agent_queries
    }

    /// Refuses an administrative request from a plaintext client while access tokens exist.
    fn refuse_without_token(&self, request: &RpcRequest) -> Option<RpcResponse> {
        let reason = "access control is enabled: send this request to the HTTP API with an access token";
        let refusal = match request {
            RpcRequest::Propose(proposal) if !proposal.command.is_of_programs() => {
                RpcResponse::Proposed(Err(NotCommitted::from(Failure::coded(Code::PermissionDenied, reason))).into())
            }
            RpcRequest::Members(_) => failed(Code::PermissionDenied, reason),
            _ => return None,
        };
        self.view.state().access().is_on().then_some(refusal)
    }
}
