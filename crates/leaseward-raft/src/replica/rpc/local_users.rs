//! What the other users of this machine may request.
//!
//! Invariant: unless local users are trusted, only root and the node's own user act as a node, an agent or an operator
//! on the peer port. Any of these roles can make an agent run a command. Other users read, and hold leases that
//! no agent needs.

use leaseward_state::feature::SAFE_AT_CREATION;
use leaseward_state::{Command, Revision, State};

use crate::net::origin::Origin;
use crate::net::transport::Transport;
use crate::net::wire::{Hello, RpcRequest};
use crate::replica::Replica;
use crate::replica::rpc::PeerServer;

impl Replica {
    /// Sets whether every local user may request everything. Only the first call counts.
    pub fn trust_local_users(&self, trust: bool) {
        self.parts.server.trusts_local_users.set(trust).ok();
    }

    /// Returns whether every local user may request everything that no access token protects. That is always so with
    /// [`Transport::PlainAnywhere`], and by default in a cluster from before feature level 16, until its upgrade is
    /// finished.
    #[must_use]
    pub fn trusts_local_users(&self) -> bool {
        self.parts.server.trusts_local_users()
    }

    /// Returns whether connections may leave this machine.
    #[must_use]
    pub fn transport(&self) -> Transport {
        self.parts.node.settings().transport
    }
}

impl PeerServer {
    fn trusts_local_users(&self) -> bool {
        let by_default = || {
            let published = self.view.published();
            let state = &published.borrow().state;
            // Before its first entry a node cannot know the age of its cluster.
            let may_be_new = state.revision() == Revision(0) && self.node.settings().feature_level >= SAFE_AT_CREATION;
            !may_be_new && !state.has_safe_defaults()
        };
        self.node.settings().transport == Transport::PlainAnywhere
            || self.trusts_local_users.get().copied().unwrap_or_else(by_default)
    }

    /// Returns why a connection may not send this hello, or this request.
    pub(crate) fn forbids(&self, origin: &Origin, hello: &Hello, request: Option<&RpcRequest>) -> Option<String> {
        if self.trusts_local_users() || origin.is_privileged() {
            return None;
        }
        let is_allowed =
            hello.node.is_none() && request.is_none_or(|request| is_unprivileged(&self.view.current().state, request));
        (!is_allowed).then(|| origin.refusal())
    }
}

fn is_unprivileged(state: &State, request: &RpcRequest) -> bool {
    match request {
        RpcRequest::Propose(proposal) => {
            state.is_of_lease_holders(&proposal.command) && !state.disturbs_agents(&proposal.command)
        }
        RpcRequest::Renew(renewals) => renewals.iter().map(|renewal| renewal.session).all(|session| {
            state.session_machine(session).is_none() && !state.disturbs_agents(&Command::EndSession { session })
        }),
        RpcRequest::Poll(poll) => poll.get().ok().is_none_or(|poll| poll.rules().is_unprivileged()),
        RpcRequest::Ping
        | RpcRequest::Status
        | RpcRequest::Full
        | RpcRequest::Timers(_)
        | RpcRequest::ReadPoint
        | RpcRequest::View { .. }
        | RpcRequest::Drained { .. }
        | RpcRequest::Set { .. }
        | RpcRequest::Lease { .. }
        | RpcRequest::AwaitGrant(_)
        | RpcRequest::GetBlob(_)
        | RpcRequest::GetFrames(_)
        | RpcRequest::Delta { .. } => true,
        _ => false,
    }
}
