//! Serves the polls that the state defines, and the released poll for a machine's drain state.

use std::sync::Arc;

use leaseward_state::poll::{Poll, Respond, Topic};
use leaseward_state::{Code, MachineName, State};
use tokio::time::{Instant, timeout, timeout_at};

use crate::net::wire::RpcResponse;
use crate::replica::rpc::{LONG_POLL_TIMEOUT, PeerServer, failed};
use crate::rules::{Rule, broken};

impl PeerServer {
    /// Waits as the poll requires, and returns the state for its response.
    pub(super) async fn state_for(&self, poll: &dyn Poll) -> Result<Arc<State>, (Code, String)> {
        // A slow read shortens the wait, so that the response still precedes the client's timeout.
        let deadline = Instant::now() + LONG_POLL_TIMEOUT;
        if poll.is_linearizable() && !broken(Rule::View) {
            self.forwarder.read().await.map_err(|error| (Code::Unavailable, error.to_string()))?;
        }
        let topics = poll.topics_in(&self.view.state());
        match timeout_at(deadline, self.view.subscribe(topics).until(|state| poll.has_update(state))).await {
            Ok(None) => Err((Code::Unavailable, "the node is shutting down".to_owned())),
            _ => Ok(self.view.state()),
        }
    }

    pub(super) async fn poll<P: Respond>(&self, poll: P) -> Result<P::Response, (Code, String)> {
        self.state_for(&poll).await.map(|state| poll.respond(&state))
    }

    pub(super) async fn drained(&self, machine: &MachineName, was_drained: bool) -> RpcResponse {
        let is_drained = |state: &State| {
            let cordon = state.machine(machine).and_then(|machine| machine.cordoned.as_ref());
            cordon.is_some_and(|cordon| cordon.drains)
        };
        let changes = self.view.subscribe([Topic::Machine(machine.clone())]);
        timeout(LONG_POLL_TIMEOUT, changes.until(|now| is_drained(now) != was_drained)).await.ok();
        // The response must be linearizable. A lagging voter would send clients back to a drained machine, and a
        // partitioned one would never report the drain.
        match self.forwarder.read().await {
            Ok(now) => RpcResponse::Yes(is_drained(&now.state)),
            Err(error) => failed(Code::Unavailable, error.to_string()),
        }
    }
}
