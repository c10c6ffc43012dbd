//! Handles the long polls of programs that watch a lease or wait for one.

use leaseward_state::lease::{Grant, Lease};
use leaseward_state::{Code, FencingToken, LeaseName, Revision, SessionId, State};
use tokio::time::timeout;

use crate::consensus::wakeups::Topic;
use crate::net::wire::{LeaseView, RpcResponse};
use crate::replica::rpc::{LONG_POLL_TIMEOUT, PeerServer, failed};

fn grant<'a>(state: &'a State, lease: &LeaseName) -> Option<&'a Grant> {
    state.lease(lease).and_then(Lease::grant)
}

fn view(state: &State, lease: &LeaseName) -> RpcResponse {
    RpcResponse::Lease(LeaseView { revision: state.revision(), grant: grant(state, lease).cloned() })
}

impl PeerServer {
    pub(super) async fn lease_view(
        &self,
        lease: &LeaseName,
        known: Option<(Revision, Option<FencingToken>)>,
    ) -> RpcResponse {
        if let Some((revision, token)) = known {
            // A lagging node must not report an earlier holder.
            let has_changed =
                |state: &State| state.revision() > revision && grant(state, lease).map(|grant| grant.token) != token;
            let changes = self.view.subscribe([Topic::Lease(lease.clone())]);
            if let Ok(Some(state)) = timeout(LONG_POLL_TIMEOUT, changes.until(has_changed)).await {
                return view(&state, lease);
            }
        }

        match self.forwarder.read().await {
            Ok(now) => view(&now.state, lease),
            Err(error) => failed(Code::Unavailable, error.to_string()),
        }
    }

    pub(super) async fn await_grant(&self, id: SessionId) -> RpcResponse {
        // A session's ID is the revision that opened it, which this node may not have applied yet.
        let is_decided = |state: &State| {
            state.revision().0 >= id.0 && state.session(id).is_none_or(|session| !session.leases.is_empty())
        };
        match timeout(LONG_POLL_TIMEOUT, self.view.subscribe([Topic::Session(id)]).until(is_decided)).await {
            Ok(None) => failed(Code::Unavailable, "the node is shutting down"),
            waited => RpcResponse::Yes(waited.is_ok()),
        }
    }
}
