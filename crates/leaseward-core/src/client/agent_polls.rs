//! The requests with which an agent follows its orders, its drain state and operators' queries.

use std::time::Duration;

use leaseward_raft_proto::net::connection::CallError;
use leaseward_raft_proto::net::wire::{AgentQuery, AgentQueryResult, MachineView, RpcRequest, RpcResponse};
use leaseward_state::{MachineName, Revision};

use crate::client::Client;
use crate::limits::ATTEMPT;

impl Client {
    /// Long-polls for a machine's orders and config sets. Returns when they change from revision `known`, or after 10
    /// s.
    ///
    /// # Errors
    /// [`CallError`] if the node is unreachable or rejects the request.
    pub async fn view(&self, machine: &MachineName, known: Revision) -> Result<MachineView, CallError> {
        let ask = RpcRequest::View { machine: machine.clone(), known };
        match self.ask_in_turn(&ask, Duration::from_secs(12)).await? {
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

    /// Returns a question to a machine that waits at the connected node, once there is one; `None` after a while.
    ///
    /// # Errors
    /// [`CallError`].
    pub(crate) async fn question(
        &self,
        machine: &MachineName,
        within: Duration,
    ) -> Result<Option<AgentQuery>, CallError> {
        match self.ask_in_turn(&RpcRequest::Questions { machine: machine.clone() }, within).await? {
            (RpcResponse::Question(question), _) => Ok(question),
            (other, turn) => {
                self.rotate(turn).await;
                Err(CallError::Broken(format!("unexpected response to a poll for agent queries: {other:?}")))
            }
        }
    }

    /// Answers a question of the connected node.
    ///
    /// # Errors
    /// [`CallError`].
    pub(crate) async fn answered(&self, id: u128, told: AgentQueryResult) -> Result<(), CallError> {
        self.ask_once(&RpcRequest::Answered { id, told }, ATTEMPT).await.map(drop)
    }

    /// Returns whether the connected node answers within this. If not, the next question goes to another one.
    pub(crate) async fn is_heard(&self, within: Duration) -> bool {
        self.ask_once(&RpcRequest::Status, within).await.is_ok()
    }
}
