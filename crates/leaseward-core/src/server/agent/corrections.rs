//! Fetches the current spec of each server whose teardown is stuck, so that a corrected hook frees the server.

use std::time::Duration;

use leaseward_machine::Supervisor;
use leaseward_raft::net::wire::{RpcRequest, RpcResponse};
use leaseward_state::MachineName;
use leaseward_state::poll::Respond;
use leaseward_state::server::TeardownPoll;
use tokio::time::sleep;
use tracing::debug;

use crate::client::Client;
use crate::limits::ATTEMPT;

const POLL_EVERY: Duration = Duration::from_secs(1);

/// Runs until cancelled. Sends nothing while no teardown is stuck.
pub(super) async fn follow(client: Client, machine: MachineName, supervisor: Supervisor) {
    loop {
        sleep(POLL_EVERY).await;
        for (server, token) in supervisor.stuck().await {
            let request = RpcRequest::Poll(TeardownPoll(machine.clone(), server.clone()).into());
            match client.request_any(&request, ATTEMPT).await {
                Ok(RpcResponse::Polled(bytes)) => {
                    if let Some(spec) = TeardownPoll::decode(bytes.as_slice()).flatten() {
                        supervisor.correct(server, token, spec).await;
                    }
                }
                response => debug!(%server, ?response, "failed to read the spec of a stuck server"),
            }
        }
    }
}
