//! The requests with which an agent follows its orders, its drain state and operators' queries.

use std::time::Duration;

use leaseward_raft_proto::codec::encoded_len;
use leaseward_raft_proto::limits::IDLE_POLL_WAIT;
use leaseward_raft_proto::net::IdlePoll;
use leaseward_raft_proto::net::connection::{CallError, Connection};
use leaseward_raft_proto::net::wire::{AgentQuery, AgentQueryResult, MachineView, RpcRequest, RpcResponse};
use leaseward_state::doc::Doc;
use leaseward_state::feature::IDLE_MACHINE_POLL;
use leaseward_state::format::orders::Extended;
use leaseward_state::machine::MachinePoll;
use leaseward_state::named_polls::NamedPoll;
use leaseward_state::poll::Respond;
use leaseward_state::propose::{Committed, NotCommitted};
use leaseward_state::service::{ReplicaPoll, ReplicaView};
use leaseward_state::{Command, MachineName, Request, Revision};

use crate::client::Client;
use crate::client::negotiate::{polled, unexpected};
use crate::error::Error;
use crate::limits::{ATTEMPT, SHARED_BYTES_MAX, VIEW_WITHIN, WRITE_WITHIN};

impl Client {
    /// Long-polls for a machine's orders and config sets. Returns when they change from revision `known`, or after a
    /// while.
    ///
    /// # Errors
    /// If the node is unreachable or rejects the request.
    #[doc(hidden)]
    pub async fn view(&self, machine: &MachineName, known: Revision) -> Result<MachineView, Error> {
        self.poll_orders(MachinePoll(machine.clone(), known)).await.map(Extended::read)
    }

    /// Sends a poll once.
    pub(crate) async fn poll_orders<P>(&self, poll: P) -> Result<P::Response, Error>
    where
        P: Respond + Into<Doc<NamedPoll>>,
    {
        polled::<P>(self.send_poll(RpcRequest::Poll(poll.into())).await?)
    }

    /// Reads a machine's duties in replicas.
    pub(crate) async fn replica_view(&self, poll: ReplicaPoll) -> Result<ReplicaView, Error> {
        let turn = self.turn();
        let read = async {
            let (connection, request) = (self.connection().await?, RpcRequest::Poll(poll.into()));
            let (response, _) = self.request_on(&connection, &request, ATTEMPT + self.allowance()).await?;
            if encoded_len(&response) > SHARED_BYTES_MAX {
                self.detour(self.turn());
            }
            polled::<ReplicaPoll>(response)
        };

        let view = read.await;
        if view.is_err() {
            self.rotate(turn).await;
        }
        view
    }

    /// Proposes an idempotent command, through a node that can decode it. The caller retries.
    pub(crate) async fn write_negotiated(&self, command: Command) -> Result<(), Error> {
        let needs = command.feature_level();
        let request = RpcRequest::Propose(Request { key: None, named: false, command });
        match self.request_at_level(Some(needs), &request, WRITE_WITHIN).await? {
            RpcResponse::Proposed(outcome) => match Result::<Committed, NotCommitted>::from(outcome) {
                Ok(committed) => super::retry::refused_or(committed).map(drop),
                Err(error) => {
                    self.rotate(self.turn()).await;
                    Err(error.into())
                }
            },
            other => Err(unexpected(&other)),
        }
    }

    /// As [`Client::request_on`], but an agent's standing poll waits longer where renewals would detect a lost node.
    pub(crate) async fn long_poll(
        &self,
        connection: &Connection,
        request: &RpcRequest,
        timeout: Duration,
    ) -> Result<(RpcResponse, usize), CallError> {
        let idle = match IdlePoll::of(request).filter(|_| self.owner().is_some()) {
            Some(IdlePoll::Machine(..)) if !self.level_of(connection).await.is_ok_and(|it| it >= IDLE_MACHINE_POLL) => {
                None
            }
            idle => idle.map(RpcRequest::Idle),
        };
        let timeout = if idle.is_some() { timeout + IDLE_POLL_WAIT } else { timeout };
        self.request_on(connection, idle.as_ref().unwrap_or(request), timeout).await
    }

    async fn send_poll(&self, request: RpcRequest) -> Result<RpcResponse, CallError> {
        let connection = self.connection().await?;
        let response = self.long_poll(&connection, &request, VIEW_WITHIN + self.allowance()).await;
        // Also after a failure: a view that made a renewal time out must not do so again.
        let bytes = response.as_ref().map_or_else(|_| connection.last_response_bytes(), |(it, _)| encoded_len(it));
        if bytes > SHARED_BYTES_MAX {
            self.detour(self.turn());
        }
        let (response, turn) = response?;
        if matches!(response, RpcResponse::Failed { .. }) {
            self.rotate(turn).await;
        }
        Ok(response)
    }

    /// Long-polls whether a machine is drained. Returns when that differs from `known`, or after ten seconds.
    ///
    /// # Errors
    /// [`CallError`].
    pub(crate) async fn is_drained(&self, machine: &MachineName, known: bool) -> Result<bool, CallError> {
        let request = RpcRequest::Drained { machine: machine.clone(), known };
        match self.request_in_turn(&request, VIEW_WITHIN + self.allowance()).await? {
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
    pub(crate) async fn poll_query(
        &self,
        machine: &MachineName,
        timeout: Duration,
    ) -> Result<Option<(AgentQuery, Connection)>, CallError> {
        let connection = self.connection().await?;
        match self
            .long_poll(&connection, &RpcRequest::Questions { machine: machine.clone() }, timeout + self.allowance())
            .await?
        {
            (RpcResponse::Question(query), _) => Ok(query.map(|query| (query, connection))),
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
    pub(crate) async fn send_query_result(
        &self,
        from: &Connection,
        id: u128,
        result: AgentQueryResult,
    ) -> Result<(), CallError> {
        let request = RpcRequest::Answered { id, told: result };
        if encoded_len(&request) <= SHARED_BYTES_MAX
            || self.shared.connection.lock().await.as_ref().is_some_and(|dedicated| dedicated.is(from))
        {
            return from.call(&request, ATTEMPT + self.allowance()).await.map(drop);
        }
        let dedicated = self.for_address(from.address()).connection().await?;
        if dedicated.node() != from.node() {
            // Every node has the query, so the next poll gets it again, on a connection that can carry the result.
            self.detour(self.turn());
            return Err(CallError::Broken(format!("{} leads to several nodes", from.address())));
        }
        dedicated.call(&request, ATTEMPT + self.allowance()).await.map(drop)
    }

    /// Returns whether the connected node responds in time. If not, the next request goes to another node.
    pub(crate) async fn is_responsive(&self, timeout: Duration) -> bool {
        self.ask_once(&RpcRequest::Ping, timeout + self.allowance()).await.is_ok()
    }
}
