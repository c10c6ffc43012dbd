//! The client behind a [`Cluster`](crate::Cluster), and the renewal of sessions. Most programs need only `Cluster`.
//!
//! Invariants:
//! - An unresponsive node costs one attempt, not the caller's whole timeout.
//! - A client never returns to an earlier recovery generation of its cluster.

// This file keeps the connection and makes single attempts, and `retry` repeats them. The methods that take or return
// the peer protocol's messages are `#[doc(hidden)]`: they are for Leaseward's other crates, as `internal` is.

pub(crate) mod acquire;
mod agent_polls;
#[cfg(feature = "server")]
pub(crate) mod balance;
pub mod clock;
pub(crate) mod cluster_id;
pub(crate) mod connect;
#[cfg(feature = "server")]
pub(crate) mod enrolment;
pub(crate) mod holder;
pub(crate) mod host_runtime;
pub mod keepalive;
pub(crate) mod lease;
pub(crate) mod lifecycle;
#[cfg(feature = "server")]
pub(crate) mod lockout;
pub(crate) mod negotiate;
pub(crate) mod recheck;
pub(crate) mod renewal;
mod renewal_thread;
mod retry;
mod sharing;

use std::any::Any;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use leaseward_os::spawn;
use leaseward_raft_proto::net::connection::{CallError, Connection};
use leaseward_raft_proto::net::connector::Connector;
use leaseward_raft_proto::net::transport::Transport;
use leaseward_raft_proto::net::wire::{Outcome, Renewal, Renewed, RpcRequest, RpcResponse};
use leaseward_raft_proto::net::{allowance, prefetch, until_allowed};
use leaseward_raft_proto::runtime::random;
use leaseward_state::Code;
use tokio::sync::Mutex as AsyncMutex;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::client::cluster_id::ClusterPin;
use crate::client::connect::Dialer;
use crate::client::lifecycle::Lifecycle;
pub(crate) use crate::client::lifecycle::WorkGuard;
use crate::error::{Result, client_closed};
use crate::limits::ATTEMPT;

/// A client that sends requests to one node at a time, and switches nodes on failure. Clones share the connection.
#[derive(Clone)]
pub struct Client {
    shared: Arc<Shared>,
}

struct Shared {
    connector: Connector,
    /// Shared with the clients made from this one, so that all of them learn of a new node.
    addresses: Arc<Mutex<Vec<String>>>,
    next: AtomicUsize,
    connection: AsyncMutex<Option<Connection>>,
    dialer: Dialer,
    /// Set for a client from [`Client::sharing`].
    sharing: OnceLock<sharing::Sharing>,
    instance: u128,
    sequence: AtomicU64,
    /// Bounds the long polls of waiters on this connection.
    grant_polls: tokio::sync::Semaphore,
    cluster_pin: ClusterPin,
    lifecycle: Arc<Lifecycle>,
    renewers: lease::renewer::Renewers,
    /// The embedded voter that this client uses, if any. It runs for as long as a client holds it.
    embedded_voter: OnceLock<Arc<dyn Any + Send + Sync>>,
}

impl Client {
    /// Creates a client for these peer addresses (`host:port`). It connects on the first request.
    #[must_use]
    pub fn new(addresses: Vec<String>, transport: Transport) -> Self {
        Self::with_connector(addresses, transport.into())
    }

    /// As [`Client::new`], with TLS credentials.
    #[must_use]
    pub fn with_connector(addresses: Vec<String>, connector: Connector) -> Self {
        Self::from_parts(
            Arc::new(Mutex::new(addresses)),
            connector,
            ClusterPin::default(),
            Arc::default(),
            Duration::ZERO,
        )
    }

    fn from_parts(
        addresses: Arc<Mutex<Vec<String>>>,
        connector: Connector,
        cluster_pin: ClusterPin,
        lifecycle: Arc<Lifecycle>,
        round_trip: Duration,
    ) -> Self {
        let shared = Shared {
            connector,
            addresses,
            next: AtomicUsize::new(0),
            connection: AsyncMutex::new(None),
            dialer: Dialer::new(round_trip),
            sharing: OnceLock::new(),
            instance: random::unique(),
            sequence: AtomicU64::new(1),
            grant_polls: tokio::sync::Semaphore::new(crate::limits::GRANT_POLLS_MAX),
            cluster_pin,
            lifecycle,
            renewers: Default::default(),
            embedded_voter: OnceLock::new(),
        };
        Self { shared: Arc::new(shared) }
    }

    /// Creates a client of the same cluster with its own connection, so that large transfers do not delay renewals.
    #[must_use]
    pub fn another(&self) -> Self {
        let another = self.another_without_node();
        another.keep(self.shared.embedded_voter.get().cloned());
        another
    }

    /// As [`Client::another`], but the new client does not keep an embedded node running.
    fn another_without_node(&self) -> Self {
        let Shared { addresses, connector, cluster_pin, lifecycle, .. } = &*self.shared;
        Self::from_parts(
            Arc::clone(addresses),
            connector.clone(),
            cluster_pin.clone(),
            Arc::clone(lifecycle),
            self.round_trip(),
        )
    }

    /// Keeps `voter` alive for as long as this client, its clones, or the clients made from it exist.
    pub(crate) fn keep(&self, voter: Option<Arc<dyn Any + Send + Sync>>) {
        if let Some(voter) = voter {
            self.shared.embedded_voter.set(voter).ok();
        }
    }

    /// Returns a client of one node of the same cluster, with a connection of its own.
    pub(crate) fn for_address(&self, address: &str) -> Self {
        Self::from_parts(
            Arc::new(Mutex::new(vec![address.to_owned()])),
            self.shared.connector.clone(),
            self.shared.cluster_pin.clone(),
            Arc::clone(&self.shared.lifecycle),
            self.round_trip(),
        )
    }

    /// Returns the measured round trip to the node in use.
    pub(crate) fn round_trip(&self) -> Duration {
        self.owner().unwrap_or(self).shared.dialer.round_trip()
    }

    /// Returns the bytes that the current connection has received.
    pub(crate) fn bytes_heard(&self) -> u64 {
        self.shared.connection.try_lock().ok().and_then(|slot| slot.as_ref().map(Connection::bytes_heard)).unwrap_or(0)
    }

    /// Returns the time that a timeout adds for the network.
    pub(crate) fn allowance(&self) -> Duration {
        allowance(self.round_trip())
    }

    /// Runs `work` for `time_limit` plus the allowance for the network, which a handshake may discover meanwhile.
    pub(crate) async fn within<T>(&self, time_limit: Duration, work: impl Future<Output = T>) -> Option<T> {
        until_allowed(Instant::now() + time_limit.min(crate::limits::TIMEOUT_MAX), || self.allowance(), work).await
    }

    /// Returns the client's pin of the cluster ID and generation. Clients made from one another share it.
    pub(crate) fn cluster_pin(&self) -> &ClusterPin {
        &self.shared.cluster_pin
    }

    /// Returns a token that is cancelled when a shutdown begins. Requests still work then.
    pub(crate) fn closing(&self) -> CancellationToken {
        self.shared.lifecycle.closing.child_token()
    }

    /// Returns a guard for work that stops on [`Client::closing`]. A shutdown waits, for a bounded time, until all
    /// guards are dropped before it releases sessions and stops the node.
    pub(crate) fn work_guard(&self) -> WorkGuard {
        WorkGuard { _token: self.shared.lifecycle.work.token() }
    }

    pub(crate) fn connector(&self) -> &Connector {
        &self.shared.connector
    }

    /// Returns the known peer addresses.
    #[must_use]
    pub fn addresses(&self) -> Vec<String> {
        self.shared.addresses.lock().expect("the lock is not poisoned").clone()
    }

    /// Discovers the cluster's nodes, so that the client survives the loss of its initial addresses. Returns the nodes'
    /// peer addresses.
    ///
    /// # Errors
    /// As [`Cluster::nodes`](crate::Cluster::nodes).
    pub async fn learn(&self) -> Result<Vec<String>> {
        let status = self.status().await?;
        self.add_addresses(status.membership.nodes.values().map(|node| &node.peer_address));
        Ok(status.membership.nodes.into_values().map(|node| node.peer_address).collect())
    }

    /// Adds peer addresses that are not known yet.
    pub(crate) fn add_addresses<'a>(&self, learned: impl Iterator<Item = &'a String>) {
        let mut addresses = self.shared.addresses.lock().expect("the lock is not poisoned");
        for address in learned {
            prefetch(&self.shared.connector, address);
            if !addresses.contains(address) {
                addresses.push(address.clone());
            }
        }
    }

    pub(crate) async fn connection(&self) -> Result<Connection, CallError> {
        let closed = &self.shared.lifecycle.closed;
        if let Some(connection) = self.open_connection().filter(|_| !closed.is_cancelled()) {
            return Ok(connection);
        }
        // Boxed, so that the state of a handshake is not part of every request's future.
        closed.run_until_cancelled(Box::pin(self.connect())).await.unwrap_or_else(|| Err(client_closed()))
    }

    /// Returns the connection for the next request, if that needs no wait.
    fn open_connection(&self) -> Option<Connection> {
        let own = self.shared.connection.try_lock().ok()?;
        match self.owner() {
            None => self.usable(own.as_ref()),
            // `connect` closes the connection of a detour that has ended.
            Some(owner) => owner.open_connection().filter(|_| own.is_none()),
        }
    }

    fn usable(&self, connection: Option<&Connection>) -> Option<Connection> {
        // Another client of the same program may have met a later recovery generation meanwhile.
        connection.filter(|open| !open.is_closed() && self.shared.cluster_pin.is_of(open.cluster())).cloned()
    }

    async fn connect(&self) -> Result<Connection, CallError> {
        let Some(owner) = self.owner().cloned() else { return self.own_connection().await };
        retire(&mut *self.shared.connection.lock().await);
        // In a task, because a renewal may be waiting for the same handshake when this request is cancelled.
        let connecting = spawn(async move { owner.closed().run_until_cancelled(owner.own_connection()).await });
        connecting.await.ok().flatten().unwrap_or_else(|| Err(client_closed()))
    }

    async fn own_connection(&self) -> Result<Connection, CallError> {
        let mut slot = self.shared.connection.lock().await;
        if let Some(connection) = self.usable(slot.as_ref()) {
            return Ok(connection);
        }

        retire(&mut slot);
        let Shared { connector, cluster_pin, instance, next, dialer, .. } = &*self.shared;
        let (turn, connection) =
            dialer.open(connector, cluster_pin, *instance, &self.addresses(), next.load(Ordering::Relaxed)).await?;
        self.shared.lifecycle.connections.add(&connection);
        next.store(turn, Ordering::Relaxed);
        *slot = Some(connection.clone());
        Ok(connection)
    }

    /// Drops the connection, so that the next request goes to the next node.
    ///
    /// `turn` is the value of [`Client::turn`] when the failed request was sent. The call does nothing if the client
    /// has switched since, so concurrent failures do not skip a healthy node.
    #[doc(hidden)]
    pub async fn rotate(&self, turn: usize) {
        if let Some(owner) = self.owner() {
            return self.leave(owner, turn).await;
        }
        let mut connection = self.shared.connection.lock().await;
        let next = &self.shared.next;
        if next.compare_exchange(turn, turn.wrapping_add(1), Ordering::Relaxed, Ordering::Relaxed).is_ok() {
            connection.iter().for_each(|failed| self.shared.dialer.record_failure(failed.node()));
            retire(&mut connection);
        }
    }

    /// Leaves a node that `other` has left, so that only one of the two must notice its failure. Never waits.
    fn follow(&self, other: &Self) {
        let turn = other.turn();
        if turn > self.turn()
            && let Ok(mut connection) = self.shared.connection.try_lock()
        {
            self.shared.next.store(turn, Ordering::Relaxed);
            retire(&mut connection);
        }
    }

    /// Sends a request to one node, without retries. `timeout` limits the wait for the response, excluding the time to
    /// connect. Cancel safe.
    ///
    /// # Errors
    /// [`CallError`] if connecting or the call fails. After a failed call, the client switches to the next node.
    #[doc(hidden)]
    pub async fn ask_once(&self, request: &RpcRequest, timeout: Duration) -> Result<RpcResponse, CallError> {
        self.request_in_turn(request, timeout).await.map(|(response, _)| response)
    }

    /// As [`Client::ask_once`], and also returns the turn in which the request was sent.
    async fn request_in_turn(
        &self,
        request: &RpcRequest,
        timeout: Duration,
    ) -> Result<(RpcResponse, usize), CallError> {
        let connection = self.connection().await?;
        self.request_on(&connection, request, timeout).await
    }

    /// As [`Client::request_in_turn`], on the connection that [`Client::connection`] has just returned.
    pub(crate) async fn request_on(
        &self,
        connection: &Connection,
        request: &RpcRequest,
        timeout: Duration,
    ) -> Result<(RpcResponse, usize), CallError> {
        let turn = self.turn();
        let response = tokio::select! {
            biased;
            response = connection.call(request, timeout) => response,
            () = connection.retired(), if self.shared.sharing.get().is_some() => {
                return Err(CallError::Broken("the client switched to another node".into()));
            }
            () = self.shared.dialer.better_than(connection.node()), if matches!(request, RpcRequest::Renew(_)) => {
                Err(CallError::Silent)
            }
        };
        self.record_response(&response);
        if response.as_ref().is_err_and(|error| !self.is_overload(request, error)) {
            self.rotate(turn).await;
        }
        response.map(|response| (response, turn))
    }

    /// Ends the search for a better node once the connected one has reached the leader.
    fn record_response(&self, response: &Result<RpcResponse, CallError>) {
        if let Ok(RpcResponse::Renewed(Some(_)) | RpcResponse::Proposed(Outcome::Committed { .. })) = response {
            self.shared.dialer.record_success();
        }
    }

    /// As [`Client::request_in_turn`], but gives up on an unresponsive node after about a second, however long the
    /// timeout for a slow response is. Not for long polls. Cancel safe.
    pub(crate) async fn request_if_responsive(
        &self,
        request: &RpcRequest,
        time_limit: Duration,
    ) -> Result<(RpcResponse, usize), CallError> {
        self.send_if_responsive(&self.responsive_connection(time_limit).await?, request, time_limit).await
    }

    /// The first half of [`Client::request_if_responsive`]. After its errors, the request is certainly not sent.
    async fn responsive_connection(&self, time_limit: Duration) -> Result<Connection, CallError> {
        self.connection_within(if self.owner().is_some() { time_limit } else { ATTEMPT.min(time_limit) }).await
    }

    async fn connection_within(&self, time_limit: Duration) -> Result<Connection, CallError> {
        let connection = self.within(time_limit, self.connection()).await;
        connection.unwrap_or_else(|| Err(self.owner().unwrap_or(self).shared.dialer.cannot_connect(&self.addresses())))
    }

    /// The second half of [`Client::request_if_responsive`].
    async fn send_if_responsive(
        &self,
        connection: &Connection,
        request: &RpcRequest,
        time_limit: Duration,
    ) -> Result<(RpcResponse, usize), CallError> {
        // On a shared connection, renewals detect a silent node. Pings from thousands of agents would swamp a slow one.
        match self.owner() {
            Some(_) => self.request_on(connection, request, time_limit).await,
            None => self.send_while_responsive(connection, request, time_limit, time_limit, |_| true).await,
        }
    }

    /// As [`Client::request_if_responsive`], but gives up when `should_continue` returns false. It is called at
    /// intervals of `check_interval`, with the number of bytes received since the last call.
    pub(crate) async fn request_while_responsive(
        &self,
        request: &RpcRequest,
        time_limit: Duration,
        check_interval: Duration,
        should_continue: impl FnMut(u64) -> bool,
    ) -> Result<(RpcResponse, usize), CallError> {
        let connection = self.connection_within(ATTEMPT.min(time_limit)).await?;
        self.send_while_responsive(&connection, request, time_limit, check_interval, should_continue).await
    }

    async fn send_while_responsive(
        &self,
        connection: &Connection,
        request: &RpcRequest,
        time_limit: Duration,
        check_interval: Duration,
        mut should_continue: impl FnMut(u64) -> bool,
    ) -> Result<(RpcResponse, usize), CallError> {
        let turn = self.turn();
        let abandoned = async {
            loop {
                let before = connection.bytes_heard();
                sleep(check_interval).await;
                if !should_continue(connection.bytes_heard() - before) {
                    break;
                }
            }
        };

        let response = tokio::select! {
            biased;
            response = connection.call_heard(request, time_limit) => response,
            () = abandoned, if check_interval < time_limit => Err(CallError::Timeout),
        };
        self.record_response(&response);
        if response.is_err() {
            self.rotate(turn).await;
        }
        response.map(|response| (response, turn))
    }

    /// Returns a counter that changes when the client switches nodes. See [`Client::rotate`].
    #[must_use]
    #[doc(hidden)]
    pub fn turn(&self) -> usize {
        self.owner().unwrap_or(self).shared.next.load(Ordering::Relaxed)
    }

    /// Renews sessions through one node, without retries: the caller's next renewal is the retry. Returns `None` if no
    /// leader could confirm its leadership.
    ///
    /// # Errors
    /// [`CallError`] if the connection fails, `timeout` elapses, or the node does not serve renewals.
    #[doc(hidden)]
    pub async fn renew(&self, renewals: Vec<Renewal>, timeout: Duration) -> Result<Option<Vec<Renewed>>, CallError> {
        self.renewal_results(self.request_in_turn(&RpcRequest::Renew(renewals), timeout).await?).await
    }

    /// Takes a response with its turn, and leaves the node unless it has renewed the sessions.
    async fn renewal_results(&self, response: (RpcResponse, usize)) -> Result<Option<Vec<Renewed>>, CallError> {
        match response {
            (RpcResponse::Renewed(renewed), turn) => {
                if renewed.is_none() {
                    self.rotate(turn).await;
                }
                Ok(renewed)
            }
            (other, turn) => {
                // The node is still starting, or is quarantined or removed. That can last longer than any TTL.
                self.rotate(turn).await;
                Err(CallError::Broken(format!("unexpected response to a session renewal: {other:?}")))
            }
        }
    }
}

/// Gives up a connection. It closes when its last request ends.
fn retire(slot: &mut Option<Connection>) {
    if let Some(connection) = slot.take() {
        connection.retire();
    }
}

/// Returns whether an error code concerns only the node that returned it: the node knows no leader, or its data
/// directory was rolled back and it is quarantined until an operator replaces it.
fn is_node_specific(code: &str) -> bool {
    matches!(Code::parse(code), Some(Code::Unavailable | Code::Quarantined))
}

#[cfg(test)]
mod tests {
    use leaseward_raft_proto::net::listener::{
        Serve, {self},
    };
    use leaseward_raft_proto::net::wire::{Hello, Welcome};
    use leaseward_state::command::ServerReport;
    use leaseward_state::{Command, FencingToken, LeaseName, MachineName, Reply, Revision, ServerName, SessionId};
    use tokio::net::TcpListener;
    use tokio::sync::mpsc;
    use tokio::time::timeout;

    use super::*;

    /// A node that either serves requests or is quarantined.
    #[derive(Default)]
    struct Node {
        is_quarantined: bool,
        /// The proposed commands. When overloaded, the node refuses the first one, and any that is not about a server.
        proposed: Mutex<Vec<Command>>,
        is_busy: bool,
    }

    impl Serve for Node {
        fn welcome(&self, _: &Hello) -> Welcome {
            Welcome::Welcome { cluster: 1, node: 1, instance: 1 }
        }

        async fn answer(self: Arc<Self>, _: Arc<Hello>, rpc: RpcRequest) -> RpcResponse {
            if self.is_quarantined {
                return RpcResponse::Failed { code: "LW0603".into(), why: "its log ends too early".into() };
            }
            match rpc {
                RpcRequest::Renew(_) => RpcResponse::Renewed(Some(Vec::new())),
                RpcRequest::Propose(request) => {
                    let mut proposed = self.proposed.lock().expect("no panic");
                    let is_first = proposed.is_empty() || !matches!(request.command, Command::ReportServer { .. });
                    proposed.push(request.command);
                    if self.is_busy && is_first {
                        return RpcResponse::Proposed(Outcome::Overloaded("too many proposals wait".into()));
                    }
                    RpcResponse::Proposed(Outcome::Committed {
                        revision: Revision(1),
                        reply: Reply::Session(SessionId(7)),
                    })
                }
                _ => RpcResponse::Done,
            }
        }

        fn hears(&self, _: &Hello) -> bool {
            true
        }

        fn gone(&self, _: &Hello) {}
    }

    async fn node(is_quarantined: bool) -> String {
        serve(Arc::new(Node { is_quarantined, ..Node::default() })).await
    }

    async fn serve(node: Arc<Node>) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(listener::run(listener, node));
        address
    }

    /// If the report were dropped, the cluster would wait for that server's exit indefinitely.
    #[tokio::test]
    async fn report_refused_by_a_busy_leader_is_retried() {
        let busy = Arc::new(Node { is_busy: true, ..Node::default() });
        let client = Client::new(vec![serve(Arc::clone(&busy)).await], Transport::PlainLoopback);
        let (reports, queue) = mpsc::channel(2);
        let report = |server: &str| Command::ReportServer {
            server: ServerName::new(server).unwrap(),
            token: FencingToken(1),
            report: ServerReport::Absent,
        };
        reports.send(report("a")).await.unwrap();
        reports.send(report("b")).await.unwrap();
        drop(reports);
        timeout(Duration::from_secs(20), crate::agent::reports::send_reports(client, queue))
            .await
            .expect("all are delivered");
        assert_eq!(*busy.proposed.lock().unwrap(), [report("a"), report("a"), report("b")]);
    }

    #[tokio::test]
    async fn server_report_waits_behind_no_other_report() {
        let busy = Arc::new(Node { is_busy: true, ..Node::default() });
        let client = Client::new(vec![serve(Arc::clone(&busy)).await], Transport::PlainLoopback);
        let (reports, queue) = mpsc::channel(2);
        let sync = Command::ReportSync { machine: MachineName::new("m1").unwrap(), sets: Vec::new() };
        let (server, report) = (ServerName::new("a").unwrap(), ServerReport::Absent);
        let ended = Command::ReportServer { server, token: FencingToken(1), report };
        reports.send(sync).await.unwrap();
        reports.send(ended.clone()).await.unwrap();
        let reporter = tokio::spawn(crate::agent::reports::send_reports(client, queue));
        let reported = async {
            while !busy.proposed.lock().unwrap().contains(&ended) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        timeout(Duration::from_secs(20), reported)
            .await
            .expect("the server report is delivered while the other is refused");
        reporter.abort();
    }

    /// The refusal must arrive within a short timeout.
    mod timed {
        use super::*;

        /// A quarantined node accepts connections and responds quickly, but serves nothing until an operator acts.
        #[tokio::test]
        async fn client_skips_a_quarantined_node() {
            let (quarantined, healthy) = (node(true).await, node(false).await);
            let client = || Client::new(vec![quarantined.clone(), healthy.clone()], Transport::PlainLoopback);
            let lease = LeaseName::new("l").unwrap();
            let command = || Command::Revoke { lease: lease.clone(), token: None };
            client().write(command()).await.expect("the healthy node accepts the write");
            let response = client().ask(&RpcRequest::ReadPoint, Duration::from_secs(5)).await;
            assert_eq!(response.expect("the healthy node responds"), RpcResponse::Done);
            let renews = client();
            renews.renew(Vec::new(), Duration::from_secs(5)).await.expect_err("of the first one");
            assert_eq!(
                renews.renew(Vec::new(), Duration::from_secs(5)).await.expect("of the next one"),
                Some(Vec::new())
            );
            // Without another node, the error gives the cause.
            let alone = Client::new(vec![quarantined.clone()], Transport::PlainLoopback);
            let error = alone
                .write_within(command(), Duration::from_millis(300))
                .await
                .expect_err("no node accepts the request");
            assert_eq!(error.code(), "LW0603");
        }
    }
}
