//! What the other users of this machine may request.
//!
//! Invariant: unless local users are trusted, only root and the node's own user act as a node, an agent or an operator
//! on the peer port. Any of these roles can make an agent run a command. Other users read what holds no
//! secret, and hold leases that no agent needs.

use std::sync::atomic::Ordering;

use leaseward_state::named_polls::NamedPoll;
use leaseward_state::timer::TimerPoll;
use leaseward_state::{Command, Revision, SessionId, State};

use crate::net::origin::Origin;
use crate::net::transport::Transport;
use crate::net::wire::timer::TimerQuery;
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
    fn chosen_trust(&self) -> Option<bool> {
        let is_open = self.node.settings().transport == Transport::PlainAnywhere;
        is_open.then_some(true).or(self.trusts_local_users.get().copied())
    }

    fn trusts_local_users(&self) -> bool {
        self.chosen_trust().unwrap_or_else(|| {
            let published = self.view.published();
            let state = &published.borrow().state;
            // Before its first entry a node cannot know the age of its cluster.
            let may_be_new = state.revision() == Revision(0);
            !may_be_new && !state.has_safe_defaults()
        })
    }

    /// Returns whether other local users are trusted only until the upgrade is finished.
    fn trusts_until_upgrade(&self) -> bool {
        self.chosen_trust().is_none() && self.trusts_local_users() && !self.certificates.requires_tls()
    }

    /// Returns whether finishing the upgrade would lock out a node or an agent that has connected as another user.
    pub(super) fn upgrade_locks_out_peer(&self) -> bool {
        self.has_unprivileged_peer.load(Ordering::Relaxed) && self.trusts_until_upgrade()
    }

    /// As [`Self::upgrade_locks_out_peer`], for a node that has just started: the others may not have connected yet.
    pub(crate) fn upgrade_may_lock_out(&self) -> bool {
        let has_other_machine =
            || self.view.state().machines().any(|(name, _)| name.as_str() != self.node.settings().name);
        self.trusts_until_upgrade() && (self.view.membership().nodes.len() > 1 || has_other_machine())
    }

    /// Returns whether a plaintext connection may send every request.
    pub(super) fn trusts(&self, origin: &Origin) -> bool {
        self.trusts_local_users() || origin.is_privileged()
    }

    /// Returns why a connection may not send this hello, or this request.
    pub(crate) fn forbids(&self, origin: &Origin, hello: &Hello, request: Option<&RpcRequest>) -> Option<String> {
        if self.trusts(origin) {
            let is_peer = hello.node.is_some() || request.is_some_and(is_for_orders);
            if is_peer && self.chosen_trust().is_none() && !origin.is_privileged() {
                self.has_unprivileged_peer.store(true, Ordering::Relaxed);
            }
            return None;
        }
        let is_allowed =
            hello.node.is_none() && request.is_none_or(|request| is_unprivileged(&self.view.current().state, request));
        (!is_allowed).then(|| origin.refusal())
    }
}

/// Returns whether a request is the poll that every agent sends.
fn is_for_orders(request: &RpcRequest) -> bool {
    match request {
        RpcRequest::Poll(poll) => matches!(poll.get(), Ok(NamedPoll::Machine(_))),
        other => matches!(other, RpcRequest::View { .. }),
    }
}

fn is_unprivileged(state: &State, request: &RpcRequest) -> bool {
    // An agent's runs come with their commands. Session IDs are guessable, so the session must already exist.
    let is_program = |id: SessionId| state.session(id).is_some() && state.session_machine(id).is_none();
    match request {
        RpcRequest::Propose(proposal) => {
            state.is_of_lease_holders(&proposal.command) && !state.disturbs_agents(&proposal.command)
        }
        RpcRequest::Renew(renewals) => renewals.iter().map(|renewal| renewal.session).all(|session| {
            state.session_machine(session).is_none() && !state.disturbs_agents(&Command::EndSession { session })
        }),
        RpcRequest::Poll(poll) => poll.get().ok().is_none_or(|poll| match &poll {
            NamedPoll::Timer(TimerPoll(session, _)) => is_program(*session),
            other => other.rules().is_unprivileged(),
        }),
        RpcRequest::Timers(TimerQuery::Orders(session, _)) => is_program(*session),
        RpcRequest::Timers(TimerQuery::Get(_)) => !state.restricts_reads(),
        RpcRequest::Ping
        | RpcRequest::Status
        | RpcRequest::Full
        | RpcRequest::Timers(TimerQuery::Names | TimerQuery::Needed(_) | TimerQuery::Clock)
        | RpcRequest::ReadPoint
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
