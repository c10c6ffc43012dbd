//! The requests with which an agent follows its orders, its drain state and operators' queries.

use std::time::Duration;

use leaseward_raft_proto::codec::encoded_len;
use leaseward_raft_proto::limits::IDLE_POLL_WAIT;
use leaseward_raft_proto::net::IdlePoll;
use leaseward_raft_proto::net::connection::{CallError, Connection};
use leaseward_raft_proto::net::wire::{AgentQuery, AgentQueryResult, MachineView, RpcRequest, RpcResponse};
use leaseward_state::doc::Doc;
use leaseward_state::extended::{Extended, Extensions, Orders};
use leaseward_state::feature::IDLE_POLLS;
use leaseward_state::named_polls::NamedPoll;
use leaseward_state::poll::Respond;
use leaseward_state::propose::{Committed, NotCommitted};
use leaseward_state::service::{ReplicaPoll, ReplicaView};
use leaseward_state::{Code, Command, MachineName, Request, Revision};

use crate::client::Client;
use crate::client::negotiate::{Negotiator, accepted, unexpected};
use crate::error::Error;
use crate::limits::{ATTEMPT, SHARED_BYTES_MAX, VIEW_WITHIN, WRITE_WITHIN};

impl Client {
    /// Long-polls for a machine's orders and config sets. Returns when they change from revision `known`, or after 10
    /// s.
    ///
    /// # Errors
    /// [`CallError`] if the node is unreachable or rejects the request.
    #[doc(hidden)]
    pub async fn view(&self, machine: &MachineName, known: Revision) -> Result<MachineView, CallError> {
        match self.poll_orders(&RpcRequest::View { machine: machine.clone(), known }).await? {
            RpcResponse::View(view) => Ok(*view),
            RpcResponse::Failed { code, why } => Err(CallError::Broken(format!("{code}: {why}"))),
            other => Err(CallError::Broken(format!("unexpected response to a poll for orders: {other:?}"))),
        }
    }

    /// Completes the response to a released request. If the node withheld a spec, this repeats the poll as a document.
    pub(crate) async fn with_extensions<T: Orders, P>(&self, mut released: T, poll: P) -> Result<(T, Extensions), Error>
    where
        P: Respond<Response = Extended<T>> + Into<Doc<NamedPoll>>,
    {
        if !released.has_withheld() {
            return Ok((released, Vec::new()));
        }
        // The cluster has an extension, so all its nodes can read the request.
        match accepted(self.poll_orders(&RpcRequest::Poll(poll.into())).await?)? {
            RpcResponse::Polled(bytes) => {
                P::decode(bytes.as_slice()).map(Extended::read).ok_or_else(|| unexpected(&"malformed orders"))
            }
            other => Err(unexpected(&other)),
        }
    }

    /// Sends a poll once, unless the connected node is too old to decode it.
    pub(crate) async fn poll_negotiated<P>(&self, negotiator: Negotiator, poll: P) -> Result<P::Response, Error>
    where
        P: Respond + Into<Doc<NamedPoll>>,
    {
        let connection = negotiator.connection(self).await?;
        match accepted(self.poll_orders_on(connection, &RpcRequest::Poll(poll.into())).await?)? {
            RpcResponse::Polled(bytes) => P::decode(bytes.as_slice()).ok_or_else(|| unexpected(&"malformed orders")),
            other => Err(unexpected(&other)),
        }
    }

    /// Reads a machine's duties in replicas. Returns `None` if the node is too old, so that the cluster has no
    /// replicas.
    pub(crate) async fn replica_view(
        &self,
        negotiator: Negotiator,
        poll: ReplicaPoll,
    ) -> Result<Option<ReplicaView>, Error> {
        let turn = self.turn();
        let read = async {
            let connection = negotiator.connection(self).await?;
            accepted(self.request_on(&connection, &RpcRequest::Poll(poll.into()), ATTEMPT + self.allowance()).await?.0)
        };

        match read.await {
            Ok(RpcResponse::Polled(bytes)) => {
                if bytes.as_slice().len() > SHARED_BYTES_MAX {
                    self.detour(self.turn());
                }
                ReplicaPoll::decode(bytes.as_slice()).map(Some).ok_or_else(|| unexpected(&"malformed orders"))
            }
            Ok(other) => Err(unexpected(&other)),
            Err(error) if error.code() == Code::Unsupported => Ok(None),
            Err(error) => {
                self.rotate(turn).await;
                Err(error)
            }
        }
    }

    /// Proposes an idempotent command, through a node that can decode it. The caller retries.
    pub(crate) async fn write_negotiated(&self, command: Command) -> Result<(), Error> {
        let negotiator = Negotiator::requiring_level(command.feature_level());
        let request = RpcRequest::Propose(Request { key: None, named: false, command });
        match negotiator.request(self, &request, WRITE_WITHIN).await? {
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

    /// As [`Client::request_on`], but an agent's standing poll waits longer where [`Client::may_idle`] allows it.
    pub(crate) async fn long_poll(
        &self,
        connection: &Connection,
        request: &RpcRequest,
        timeout: Duration,
    ) -> Result<(RpcResponse, usize), CallError> {
        let idle = IdlePoll::of(request).filter(|_| self.may_idle(connection)).map(RpcRequest::Idle);
        let timeout = if idle.is_some() { timeout + IDLE_POLL_WAIT } else { timeout };
        self.request_on(connection, idle.as_ref().unwrap_or(request), timeout).await
    }

    /// Returns whether the node is known to read an [`IdlePoll`], and renewals would detect its loss.
    pub(super) fn may_idle(&self, connection: &Connection) -> bool {
        self.owner().is_some() && connection.feature_level() >= Some(IDLE_POLLS)
    }

    async fn poll_orders(&self, request: &RpcRequest) -> Result<RpcResponse, CallError> {
        self.poll_orders_on(self.connection().await?, request).await
    }

    async fn poll_orders_on(&self, connection: Connection, request: &RpcRequest) -> Result<RpcResponse, CallError> {
        let response = self.long_poll(&connection, request, VIEW_WITHIN + self.allowance()).await;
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
    /// [`CallError`], also if the node runs an earlier release.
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
