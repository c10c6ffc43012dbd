//! Handles clients' proposals, membership changes and config watches. Writes are forwarded to the leader.

use std::sync::Arc;
use std::time::Duration;

use leaseward_state::config::spec::SetSpec;
use leaseward_state::{Code, Request, Revision, SetName, State};
use tokio::time::timeout;

use crate::consensus::wakeups::Topic;
use crate::net::wire::{MemberChange, RpcRequest, RpcResponse, SetView, VersionOrder};
use crate::replica::rpc::{LONG_POLL_TIMEOUT, PeerServer, failed};
use crate::types::NodeInfo;

/// Returns what programs should have of a set.
fn set_view(state: &State, name: &SetName) -> SetView {
    let Some(set) = state.set(name) else { return SetView::default() };
    let version = set.for_programs().map(|version| VersionOrder { number: version.number, manifest: version.manifest });
    // Programs run no hooks, whose arguments may be secrets.
    let spec = Arc::new(SetSpec { check: None, reload: None, ..SetSpec::clone(&set.spec) });
    SetView { revision: set.modified, created: set.created, version, spec }
}

impl PeerServer {
    pub(super) async fn handle_proposal(&self, request: Request, may_forward: bool) -> RpcResponse {
        RpcResponse::Proposed(self.forwarder.propose(request, may_forward).await.into())
    }

    pub(super) async fn handle_join(
        &self,
        info: NodeInfo,
        replace: bool,
        feature_level: u32,
        may_forward: bool,
    ) -> RpcResponse {
        let request = RpcRequest::Join { info: info.clone(), replace, feature_level };
        self.on_leader(may_forward, &request, self.members.add_learner(info, replace, feature_level)).await
    }

    pub(super) async fn handle_member_change(&self, change: MemberChange, may_forward: bool) -> RpcResponse {
        if change == MemberChange::FinishUpgrade && self.upgrade_locks_out_peer() {
            let reason = "cannot finish the upgrade: a node or an agent connects in plaintext as another local user, and \
                          would be locked out; move to TLS, or set `access.trust_local_users = true` on each voter";
            return failed(Code::WrongState, reason);
        }
        let request = RpcRequest::Members(change.clone());
        // A leader that steps down for the change forwards it, even if it was forwarded already.
        let may_forward = match self.members.step_down_for(&change).await {
            Ok(gave_up) => gave_up || may_forward,
            Err(refused) => return refused,
        };
        self.on_leader(may_forward, &request, self.members.change_members(change)).await
    }

    /// Runs `local` if this node leads. Otherwise forwards the request to the leader, once.
    pub(crate) async fn on_leader(
        &self,
        may_forward: bool,
        request: &RpcRequest,
        local: impl Future<Output = RpcResponse>,
    ) -> RpcResponse {
        self.view.await_leadership().await;
        let leader = self.view.leader();
        let own_id = self.node.id();
        if self.view.leading().is_some() && leader.as_ref().is_none_or(|(id, _)| *id == own_id) {
            return local.await;
        }

        match leader.filter(|(id, _)| *id != own_id) {
            Some((id, info)) if may_forward => {
                let (address, time_limit, mut is_sent) = (&info.peer_address, Duration::from_secs(12), false);
                let response = self.node.call_noting_send(id, address, request, time_limit, &mut is_sent).await;
                response.unwrap_or_else(|error| match is_sent {
                    true => failed(
                        Code::OutcomeUnknown,
                        format!("no response from the leader at {address}: {error}; the outcome is unknown"),
                    ),
                    false => failed(Code::Unavailable, format!("cannot connect to the leader at {address}: {error}")),
                })
            }
            _ => failed(Code::Unavailable, "the cluster has no reachable leader"),
        }
    }

    pub(super) async fn set_head(&self, set: &SetName) -> RpcResponse {
        let state = match self.forwarder.read().await {
            Ok(published) => published.state,
            Err(error) => return failed(Code::Unavailable, error.to_string()),
        };
        let newest = state.set(set).and_then(|set| set.newest());
        let version = newest.map(|version| VersionOrder { number: version.number, manifest: version.manifest });
        RpcResponse::Set(SetView { version, ..set_view(&state, set) })
    }

    pub(super) async fn set_view(&self, set: &SetName, known_revision: Option<Revision>) -> RpcResponse {
        if let Some(known_revision) = known_revision {
            // A deletion is a change too. A client that is ahead of this node must not get an older version.
            let has_changed = |state: &State| match state.set(set) {
                Some(config_set) => config_set.modified > known_revision,
                None => known_revision > Revision(0) && state.revision() > known_revision,
            };
            match timeout(LONG_POLL_TIMEOUT, self.view.subscribe([Topic::Sets]).until(has_changed)).await {
                Ok(Some(state)) => return RpcResponse::Set(set_view(&state, set)),
                Ok(None) => return failed(Code::Unavailable, "the node is shutting down"),
                // Confirm with the leader that nothing changed. A node with a stalled disk still forwards renewals, so
                // its clients would poll it forever.
                Err(_) => {}
            }
        }

        match self.forwarder.read().await {
            Ok(published) => RpcResponse::Set(set_view(&published.state, set)),
            Err(error) => failed(Code::Unavailable, error.to_string()),
        }
    }
}
