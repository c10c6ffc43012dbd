//! Sends a keepalive's renewals, and decides when to leave a node that does not respond.
//!
//! Invariant: a renewal causes at most one ping, and only if it is late and its keepalive uses [`LateRenewal::Ping`].

use std::time::Duration;

use leaseward_raft_proto::net::connection::{CallError, Connection};
use leaseward_raft_proto::net::wire::{Renewal, Renewed, RpcRequest};
use tokio::time::sleep;

use crate::client::Client;

/// A shorter silence may be a retransmission or a busy node.
const SILENCE_MIN: Duration = Duration::from_secs(1);

/// What a keepalive does while a renewal has no response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LateRenewal {
    /// Waits for the whole timeout. Holders that can number in the thousands must do so: their pings and reconnections
    /// would keep an overloaded cluster from recovering.
    Wait,
    /// Pings the node, and leaves a silent one after half of the timeout, if that is [`SILENCE_MIN`] or more. This
    /// is for a machine with a control script, which begins to stop a third of the TTL before its deadline. The whole
    /// timeout would leave it too little time to renew elsewhere, if the network also delays and loses packets.
    Ping,
}

impl Client {
    /// As [`Client::renew`], but may leave a silent node early.
    pub(super) async fn renew_with(
        &self,
        late: LateRenewal,
        renewals: Vec<Renewal>,
        timeout: Duration,
    ) -> Result<Option<Vec<Renewed>>, CallError> {
        if late == LateRenewal::Wait || timeout / 2 < SILENCE_MIN {
            return self.renew(renewals, timeout).await;
        }

        let connection = self.connection().await?;
        let request = RpcRequest::Renew(renewals);
        let turn = self.turn();
        tokio::select! {
            biased;
            response = self.request_on(&connection, &request, timeout) => self.renewal_results(response?).await,
            true = is_silent(&connection, timeout / 2) => {
                self.rotate(turn).await;
                Err(CallError::Silent)
            }
        }
    }
}

/// Pings the node halfway through `span`. Any received byte counts, because the ping may wait behind other responses.
async fn is_silent(connection: &Connection, span: Duration) -> bool {
    sleep(span / 2).await;
    let before = connection.bytes_heard();
    connection.call(&RpcRequest::Ping, (span / 2).max(2 * connection.path().round_trip())).await.ok();
    connection.bytes_heard() == before
}
