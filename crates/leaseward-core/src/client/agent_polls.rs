//! The requests with which an agent follows its orders, its drain state and operators' queries.

use std::time::Duration;

use leaseward_raft_proto::codec::encoded_len;
use leaseward_raft_proto::net::connection::{CallError, Connection};
use leaseward_raft_proto::net::wire::{AgentQuery, AgentQueryResult, MachineView, RpcRequest, RpcResponse};
use leaseward_state::{MachineName, Revision};

use crate::client::Client;
use crate::limits::{ATTEMPT, SHARED_BYTES_MAX};

impl Client {
    /// Long-polls for a machine's orders and config sets. Returns when they change from revision `known`, or after 10
    /// s.
    ///
    /// # Errors
    /// [`CallError`] if the node is unreachable or rejects the request.
    pub async fn view(&self, machine: &MachineName, known: Revision) -> Result<MachineView, CallError> {
        let ask = RpcRequest::View { machine: machine.clone(), known };
        let connection = self.connection().await?;
        let before = connection.bytes_heard();
        let response = self.ask_on(&connection, &ask, Duration::from_secs(12)).await;
        // Also after a failure: a view that made a renewal time out must not do so again.
        if connection.bytes_heard() - before > SHARED_BYTES_MAX as u64 {
            self.detour(self.turn());
        }
        match response? {
            (RpcResponse::View(view), _) => Ok(*view),
            (RpcResponse::Failed { code, why }, turn) => {
                self.rotate(turn).await;
                Err(CallError::Broken(format!("{code}: {why}")))
            }
            (other, _) => Err(CallError::Broken(format!("unexpected response to a poll for orders: {other:?}"))),
        }
    }

    /// Returns whether a machine is drained, once that is not what it knows, or after ten seconds.
    ///
    /// # Errors
    /// [`CallError`], also of a node of an earlier release.
    pub(crate) async fn is_drained(&self, machine: &MachineName, known: bool) -> Result<bool, CallError> {
        let ask = RpcRequest::Drained { machine: machine.clone(), known };
        match self.ask_in_turn(&ask, Duration::from_secs(12)).await? {
            (RpcResponse::Yes(drained), _) => Ok(drained),
            (other, turn) => {
                self.rotate(turn).await;
                Err(CallError::Broken(format!("unexpected response to a drain status request: {other:?}")))
            }
        }
    }

    /// Long-polls for a query to a machine. Returns it with the connection that delivered it; `None` after a while.
    ///
    /// # Errors
    /// [`CallError`].
    pub(crate) async fn question(
        &self,
        machine: &MachineName,
        within: Duration,
    ) -> Result<Option<(AgentQuery, Connection)>, CallError> {
        let connection = self.connection().await?;
        match self.ask_on(&connection, &RpcRequest::Questions { machine: machine.clone() }, within).await? {
            (RpcResponse::Question(question), _) => Ok(question.map(|question| (question, connection))),
            (other, turn) => {
                self.rotate(turn).await;
                Err(CallError::Broken(format!("unexpected response to a poll for agent queries: {other:?}")))
            }
        }
    }

    /// Sends a result to the node that delivered the query. A large one gets a connection of its own.
    ///
    /// # Errors
    /// [`CallError`].
    pub(crate) async fn answered(&self, from: &Connection, id: u128, told: AgentQueryResult) -> Result<(), CallError> {
        let request = RpcRequest::Answered { id, told };
        if encoded_len(&request) <= SHARED_BYTES_MAX
            || self.shared.connection.lock().await.as_ref().is_some_and(|own| own.is(from))
        {
            return from.call(&request, ATTEMPT).await.map(drop);
        }
        let own = self.of_one(from.address()).connection().await?;
        if own.node() != from.node() {
            // Every node has the query, so the next poll gets it again, on a connection that can carry the result.
            self.detour(self.turn());
            return Err(CallError::Broken(format!("{} leads to several nodes", from.address())));
        }
        own.call(&request, ATTEMPT).await.map(drop)
    }

    /// Returns whether the connected node answers within this. If not, the next question goes to another one.
    pub(crate) async fn is_heard(&self, within: Duration) -> bool {
        self.ask_once(&RpcRequest::Ping, within).await.is_ok()
    }
}
