//! Handles clients' proposals, membership changes and config watches. Writes are forwarded to the leader.

use std::sync::Arc;
use std::time::Duration;

use leaseward_state::propose::NotCommitted;
use leaseward_state::{Code, Request, Revision, SetName, State};
use tokio::time::timeout;

use crate::consensus::wakeups::Topic;
use crate::net::wire::{MemberChange, Purpose, RpcRequest, RpcResponse, SetView, VersionOrder};
use crate::replica::rpc::{VIEW_WITHIN, failed};
use crate::replica::shared::Shared;
use crate::types::NodeInfo;

/// Who was elected leads within this, or is not up to it.
const REIGNS_WITHIN: Duration = Duration::from_secs(2);

/// Returns what programs should have of a set.
fn set_view(state: &State, name: &SetName) -> SetView {
    let Some(set) = state.set(name) else { return SetView::default() };
    let version = set.for_programs().map(|version| VersionOrder { number: version.number, manifest: version.manifest });
    SetView { revision: set.modified, created: set.created, version, spec: Arc::clone(&set.spec) }
}

impl Shared {
    pub(super) async fn handle_proposal(self: &Arc<Self>, request: Request, may_forward: bool) -> RpcResponse {
        if request.command.is_internal() {
            let refusal =
                NotCommitted::Overloaded(Code::OutdatedView.message("only the leader can propose an internal command"));
            return RpcResponse::Proposed(Err(refusal).into());
        }
        RpcResponse::Proposed(self.propose(request, may_forward).await.into())
    }

    pub(super) async fn handle_join(
        self: &Arc<Self>,
        info: NodeInfo,
        replace: bool,
        feature_level: u32,
        may_forward: bool,
    ) -> RpcResponse {
        let request = RpcRequest::Join { info: info.clone(), replace, feature_level };
        self.on_leader(may_forward, &request, self.let_in(info, replace, feature_level)).await
    }

    pub(super) async fn handle_member_change(self: &Arc<Self>, change: MemberChange, may_forward: bool) -> RpcResponse {
        let request = RpcRequest::Members(change.clone());
        // A leader that steps down for the change forwards it, even if it was forwarded already.
        let may_forward = match self.gives_up_lead_for(&change).await {
            Ok(gave_up) => gave_up || may_forward,
            Err(refused) => return refused,
        };
        self.on_leader(may_forward, &request, self.change_members(change)).await
    }

    /// Waits until this node leads, if it was elected a moment ago: it applies what came before first.
    pub(crate) async fn begins_to_reign(&self) {
        if self.leader().is_some_and(|(id, _)| id == self.identity.node)
            && let Some(core) = self.core.get()
        {
            let mut reign = core.reign.clone();
            timeout(REIGNS_WITHIN, reign.wait_for(Option::is_some)).await.map(drop).ok();
        }
    }

    /// Answers here if this node leads, else asks the leader, once.
    pub(crate) async fn on_leader(
        &self,
        may_forward: bool,
        ask: &RpcRequest,
        here: impl Future<Output = RpcResponse>,
    ) -> RpcResponse {
        self.begins_to_reign().await;
        let leader = self.leader();
        let me = self.identity.node;
        if self.leading().is_some() && leader.as_ref().is_none_or(|(id, _)| *id == me) {
            return here.await;
        }
        match leader.filter(|(id, _)| *id != me) {
            Some((id, info)) if may_forward => {
                let within = Duration::from_secs(12);
                self.links
                    .call(id, &info.peer_address, Purpose::Control, ask, within)
                    .await
                    .unwrap_or_else(|error| failed(Code::Unavailable, error.to_string()))
            }
            _ => failed(Code::Unavailable, "the cluster has no reachable leader"),
        }
    }

    pub(super) async fn set_head(&self, set: &SetName) -> RpcResponse {
        let state = match self.read(self.settings.propose_within).await {
            Ok(published) => published.state,
            Err(error) => return failed(Code::Unavailable, error.to_string()),
        };
        let newest = state.set(set).and_then(|set| set.newest());
        let version = newest.map(|version| VersionOrder { number: version.number, manifest: version.manifest });
        RpcResponse::Set(SetView { version, ..set_view(&state, set) })
    }

    pub(super) async fn set_view(&self, set: &SetName, known: Option<Revision>) -> RpcResponse {
        if let Some(known) = known {
            // A set that is gone is news, too. Whoever knows more than this node is not taken back.
            let is_news = |state: &State| match state.set(set) {
                Some(found) => found.modified > known,
                None => known > Revision(0) && state.revision() > known,
            };
            match timeout(VIEW_WITHIN, self.subscribe([Topic::Sets]).until(is_news)).await {
                Ok(Some(state)) => return RpcResponse::Set(set_view(&state, set)),
                Ok(None) => return failed(Code::Unavailable, "the node is shutting down"),
                // That nothing is new is said only if it is so: a node whose disk stands still passes renewals on, and would be asked for ever.
                Err(_) => {}
            }
        }
        match self.read(self.settings.propose_within).await {
            Ok(published) => RpcResponse::Set(set_view(&published.state, set)),
            Err(error) => failed(Code::Unavailable, error.to_string()),
        }
    }
}
