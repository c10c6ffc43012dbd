//! The pool of connections to other nodes. Connections are opened on demand and dropped when broken.
//!
//! Invariant: heartbeats, votes and renewals never wait behind large log entries, which have a connection of their own.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use leaseward_state::Code;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::limits::ADDRESS_ANNOUNCE_INTERVAL;
use crate::net::connection::{CallError, Connection, ConnectionGroup};
use crate::net::connector::Connector;
use crate::net::executor::Executors;
use crate::net::opening::Opening;
use crate::net::path::{Path, until_allowed};
use crate::net::wire::{Hello, PROTOCOL, Purpose, RpcRequest, RpcResponse};
use crate::types::NodeId;

/// After a failed attempt to connect, the next one waits this long: a dead peer must not cost a timeout per call.
const RETRY_AFTER: Duration = Duration::from_millis(50);

/// A longer timeout never expires. Adding it to a clock reading could overflow.
const TIMEOUT_MAX: Duration = Duration::from_secs(365 * 86_400);

/// Connections to other nodes.
#[derive(Clone)]
pub struct Links {
    shared: Arc<Shared>,
}

struct Shared {
    connector: Connector,
    executors: Executors,
    /// The addresses that nodes announced, and until when they override those in the membership.
    announced: Mutex<BTreeMap<NodeId, (String, Instant)>>,
    cluster: u128,
    node: NodeId,
    instance: u128,
    links: Mutex<Openings>,
    opened: Arc<ConnectionGroup>,
    refusals: watch::Sender<(String, String)>,
}

/// The latest connection to each node for each purpose, or the attempt to open it.
type Openings = BTreeMap<(NodeId, Lane), Arc<Opening>>;

/// Tells apart the connections to one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Lane {
    For(Purpose),
    /// A second control connection, which yields to other traffic.
    LargeEntries,
}

const CONTROL: Lane = Lane::For(Purpose::Control);

impl Lane {
    fn purpose(self) -> Purpose {
        match self {
            Self::For(purpose) => purpose,
            Self::LargeEntries => Purpose::Control,
        }
    }
}

impl Links {
    /// Returns an empty pool, whose connections run on `executors`.
    #[must_use]
    pub fn new(executors: Executors, connector: Connector, cluster: u128, node: NodeId, instance: u128) -> Self {
        let shared = Shared {
            connector,
            executors,
            announced: Mutex::default(),
            cluster,
            node,
            instance,
            links: Mutex::default(),
            opened: Arc::default(),
            refusals: watch::Sender::default(),
        };
        Self { shared: Arc::new(shared) }
    }

    /// Returns how this node reaches its peers.
    #[must_use]
    pub fn connector(&self) -> &Connector {
        &self.shared.connector
    }

    /// Watches the latest refusal by a node of another cluster or generation, if TLS has verified that node. It holds
    /// the address that was called, and the reason.
    #[must_use]
    pub fn verified_refusals(&self) -> watch::Receiver<(String, String)> {
        let mut refusals = self.shared.refusals.subscribe();
        refusals.mark_changed();
        refusals
    }

    /// Connects to this node at `address` for the next few seconds, whatever address callers give.
    pub fn redirect(&self, node: NodeId, address: String) {
        let until = Instant::now() + ADDRESS_ANNOUNCE_INTERVAL * 5;
        self.shared.announced.lock().expect("lock is not poisoned").insert(node, (address, until));
    }

    fn announced(&self, node: NodeId) -> Option<String> {
        let announced = self.shared.announced.lock().expect("lock is not poisoned");
        announced.get(&node).filter(|(_, until)| Instant::now() < *until).map(|(address, _)| address.clone())
    }

    fn links(&self) -> MutexGuard<'_, Openings> {
        self.shared.links.lock().expect("lock is not poisoned")
    }

    /// Returns the connection to a node, opened if need be. Cancel safe: an attempt to connect continues.
    ///
    /// # Errors
    /// [`CallError`] if the node is unreachable, refuses the connection, or another node responds at the address.
    pub async fn connection(&self, node: NodeId, address: &str, purpose: Purpose) -> Result<Connection, CallError> {
        let opening = self.opening(node, address, Lane::For(purpose))?;
        match opening.connection() {
            Some(connection) => Ok(connection),
            None => opening.wait().await,
        }
    }

    /// Starts to open the control connection to a node, unless it is open.
    pub fn keep_open(&self, node: NodeId, address: &str) {
        self.opening(node, address, CONTROL).ok();
    }

    /// Returns the open connection or the running attempt, and otherwise starts one.
    fn opening(&self, node: NodeId, address: &str, lane: Lane) -> Result<Arc<Opening>, CallError> {
        let announced = self.announced(node);
        let address = announced.as_deref().unwrap_or(address);
        let mut links = self.links();
        if let Some(last) = links.get(&(node, lane)).filter(|last| last.address() == address) {
            if last.is_alive() {
                return Ok(Arc::clone(last));
            }
            match last.failure().filter(|(_, at)| at.elapsed() < RETRY_AFTER) {
                // A leader retries all the time, so its other requests would otherwise never learn the reason.
                Some((refusal @ CallError::Refused { .. }, _)) => return Err(refusal),
                Some(_) => return Err(CallError::Broken(format!("a recent attempt to connect to {address} failed"))),
                None => {}
            }
        }
        if self.shared.opened.is_closed() {
            return Err(CallError::Broken("this node has stopped".into()));
        }

        // A node that was never reached may be as far away as any other.
        let known = links.get(&(node, CONTROL)).map(|last| last.path().round_trip());
        let assumed = known.or_else(|| responsive(&links).map(|(_, round_trip)| round_trip).max());
        let opening = Arc::new(self.start(node, address, lane.purpose(), Path::assuming(assumed.unwrap_or_default())));
        links.insert((node, lane), Arc::clone(&opening));
        Ok(opening)
    }

    fn start(&self, node: NodeId, address: &str, purpose: Purpose, path: Path) -> Opening {
        let Shared { cluster, node: own_id, instance, .. } = *self.shared;
        let hello = Hello { protocol: PROTOCOL, cluster: Some(cluster), node: Some(own_id), instance, purpose };
        let (connector, target, measured) = (self.shared.connector.clone(), address.to_owned(), path.clone());
        let (opened, refusals) = (Arc::clone(&self.shared.opened), self.shared.refusals.clone());

        let open = async move {
            let is_verified = connector.verifies_nodes();
            match Connection::open_on(&connector, &target, &hello, measured).await {
                Ok(other) if other.node() != node => {
                    Err(CallError::Broken(format!("{target} is node {}, not {node}", other.node())))
                }
                Ok(connection) => {
                    opened.add(&connection);
                    Ok(connection)
                }
                Err(CallError::Refused { code, why }) if is_verified && code == Code::WrongCluster => {
                    refusals.send_replace((target, why.clone()));
                    Err(CallError::Refused { code, why })
                }
                Err(error) => Err(error),
            }
        };
        // A connection's tasks stay on the runtime that opens it.
        let Executors { consensus, general } = &self.shared.executors;
        let executor = if purpose == Purpose::Control { consensus } else { general };
        executor.enter(|| Opening::start(address, path, open))
    }

    /// Returns the last known round trip to a node.
    #[must_use]
    pub fn round_trip(&self, node: NodeId) -> Duration {
        self.links().get(&(node, CONTROL)).map(|link| link.path().round_trip()).unwrap_or_default()
    }

    /// Returns the nodes that respond to pings now, with their round trips.
    #[must_use]
    pub fn round_trips(&self) -> BTreeMap<NodeId, Duration> {
        responsive(&self.links()).collect()
    }

    /// Returns the longest of those round trips.
    #[must_use]
    pub fn longest_round_trip(&self) -> Duration {
        responsive(&self.links()).map(|(_, round_trip)| round_trip).max().unwrap_or_default()
    }

    /// Returns the bytes that the current bulk connections have sent.
    #[must_use]
    pub fn bulk_bytes_sent(&self) -> u64 {
        let links = self.links();
        links
            .iter()
            .filter(|((_, lane), _)| *lane == Lane::For(Purpose::Bulk))
            .map(|(_, link)| link.path().bytes_sent())
            .sum()
    }

    /// Closes the connections to a node's previous process. They could otherwise stay open for long, because a machine
    /// that lost power closes none.
    pub fn retire(&self, node: NodeId, instance: u128) {
        let links = self.links();
        let open = links.range((node, CONTROL)..=(node, Lane::LargeEntries)).filter_map(|(_, it)| it.connection());
        open.filter(|connection| connection.instance() == instance).for_each(|connection| connection.close());
    }

    /// Closes all connections, and refuses to open new ones.
    pub fn shut_down(&self) {
        self.shared.opened.close();
        self.links().values().for_each(|link| link.close());
    }

    /// Closes all connections. Later calls open new ones.
    #[expect(clippy::unused_async, reason = "it was released as async")]
    pub async fn close(&self) {
        std::mem::take(&mut *self.links()).values().for_each(|link| link.close());
    }

    /// Sends a request to a node, and returns the response. `time_limit` is for a LAN, and grows by a few round trips.
    /// A request for content fails early if the node is silent, because another node may have the content.
    ///
    /// # Errors
    /// [`CallError`]; the node may have received the request.
    pub async fn call(
        &self,
        node: NodeId,
        address: &str,
        purpose: Purpose,
        request: &RpcRequest,
        time_limit: Duration,
    ) -> Result<RpcResponse, CallError> {
        self.call_noting_send(node, address, purpose, request, time_limit, &mut false).await
    }

    /// As [`Self::call`], and sets `is_sent` once the node may receive the request.
    pub async fn call_noting_send(
        &self,
        node: NodeId,
        address: &str,
        purpose: Purpose,
        request: &RpcRequest,
        time_limit: Duration,
        is_sent: &mut bool,
    ) -> Result<RpcResponse, CallError> {
        let lane = if request.has_large_entries() { Lane::LargeEntries } else { Lane::For(purpose) };
        let (began, opening) = (Instant::now(), self.opening(node, address, lane)?);
        let (time_limit, path) = (time_limit.min(TIMEOUT_MAX), opening.path());
        let connection = match opening.connection() {
            Some(connection) => connection,
            None => {
                let opened = until_allowed(began + time_limit, || path.allowance(), opening.wait());
                Box::pin(opened).await.ok_or(CallError::Timeout)??
            }
        };

        *is_sent = true;
        let left = (time_limit + path.allowance()).saturating_sub(began.elapsed());
        match request {
            RpcRequest::GetFrames(_) | RpcRequest::Delta { .. } => connection.call_heard(request, left).await,
            RpcRequest::Confirm { .. } => connection.call_in_order(request, left).await,
            _ => connection.call(request, left).await,
        }
    }
}

fn responsive(links: &Openings) -> impl Iterator<Item = (NodeId, Duration)> {
    let control = links.iter().filter(|((_, lane), _)| *lane == CONTROL);
    let responding = control.filter(|(_, link)| link.path().is_responsive() && link.is_alive());
    responding.map(|((node, _), link)| (*node, link.path().round_trip()))
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;
    use crate::net::listener::{self, Serve};
    use crate::net::transport::Transport;
    use crate::net::wire::Welcome;
    use crate::stored::{Entry, LogPosition, Payload, Vote};

    /// Records the connection of each request.
    #[derive(Default)]
    struct Recorder(Mutex<Vec<Arc<Hello>>>);

    impl Serve for Recorder {
        fn welcome(&self, _: &Hello) -> Welcome {
            Welcome::Welcome { cluster: 1, node: 2, instance: 1 }
        }

        async fn answer(self: Arc<Self>, from: Arc<Hello>, request: RpcRequest) -> RpcResponse {
            self.0.lock().unwrap().extend((request != RpcRequest::Ping).then_some(from));
            RpcResponse::Done
        }

        fn hears(&self, _: &Hello) -> bool {
            true
        }

        fn gone(&self, _: &Hello) {}
    }

    mod timed {
        use super::*;

        #[tokio::test]
        async fn only_large_entries_take_a_second_connection_and_yield() {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let (address, recorder) = (listener.local_addr().unwrap().to_string(), Arc::new(Recorder::default()));
            tokio::spawn(listener::run(listener, Arc::clone(&recorder)));
            let links = Links::new(Executors::default(), Transport::PlainLoopback.into(), 1, 1, 9);

            for count in [0, 10, 10_000] {
                let entry =
                    |index| Entry { position: LogPosition { term: 1, node: 1, index }, payload: Payload::Blank };
                let (vote, entries) = (Vote { term: 1, node: 1, committed: true }, (0..count).map(entry).collect());
                let append = RpcRequest::Append { vote, previous: None, entries, committed: None };
                links.call(2, &address, Purpose::Control, &append, Duration::from_secs(20)).await.unwrap();
            }

            let seen = recorder.0.lock().unwrap();
            assert_eq!([1, 2].map(|at| Arc::ptr_eq(&seen[0], &seen[at])), [true, false]);
            assert_eq!(
                [CONTROL, Lane::LargeEntries].map(|lane| links.links()[&(2, lane)].path().yields()),
                [false, true]
            );
        }
    }
}
