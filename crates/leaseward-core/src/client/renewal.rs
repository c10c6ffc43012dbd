//! Sends scheduled renewals, and tells a dead node from a slow one.
//!
//! A renewal may take a quarter of the TTL. Waiting that long for a node that has lost power would leave too little time
//! to renew through another one, if the network also delays and loses packets.
//!
//! Invariant: a renewal causes at most one ping, and only if it is late, so that many clients cannot swamp a slow node.

use std::time::Duration;

use leaseward_raft_proto::net::connection::{CallError, Connection};
use leaseward_raft_proto::net::wire::{Renewal, Renewed, RpcRequest, RpcResponse};
use tokio::time::sleep;

use crate::client::Client;

/// A shorter silence may be a retransmission or a busy node.
const SILENCE_MIN: Duration = Duration::from_secs(1);

impl Client {
    /// As [`Client::renew`], but leaves a silent node early.
    pub(super) async fn renew_if_responsive(
        &self,
        renewals: Vec<Renewal>,
        timeout: Duration,
    ) -> Result<Option<Vec<Renewed>>, CallError> {
        let response = self.renew_on(&self.connection().await?, renewals, timeout).await?;
        self.renewal_results(response).await
    }

    /// As [`Client::request_on`], but leaves a silent node after half of `timeout`, if that is [`SILENCE_MIN`] or more.
    pub(super) async fn renew_on(
        &self,
        connection: &Connection,
        renewals: Vec<Renewal>,
        timeout: Duration,
    ) -> Result<(RpcResponse, usize), CallError> {
        let request = RpcRequest::Renew(renewals);
        let turn = self.turn();
        tokio::select! {
            biased;
            response = self.request_on(connection, &request, timeout) => response,
            true = is_silent(connection, timeout / 2), if timeout / 2 >= SILENCE_MIN => {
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
    connection.call(&RpcRequest::Ping, span / 2).await.ok();
    connection.bytes_heard() == before
}
