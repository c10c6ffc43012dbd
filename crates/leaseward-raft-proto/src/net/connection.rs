//! An outgoing connection, which carries many concurrent requests, each with its own deadline.
//!
//! Invariant: a node sends periodic pings even when it has no requests, because peers may treat a silent process as
//! dead and accept another one under its node ID.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use leaseward_os::spawn;
use tokio::io::{AsyncRead, BufReader, split};
use tokio::sync::{oneshot, watch};
use tokio::task::AbortHandle;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

use crate::codec::Kind;
use crate::limits::{HELLO_TIMEOUT, PEER_PING_INTERVAL, UPLOAD_BYTES_PER_SECOND_MIN};
use crate::net::connector::Connector;
use crate::net::frame::{
    FrameError, {self},
};
use crate::net::outbox::{Outbox, outbox};
use crate::net::path::Path;
use crate::net::progress::{BytesReceived, CountingReader, while_growing};
use crate::net::transport::{Duplex, Transport};
use crate::net::wire::{Hello, RpcRequest, RpcResponse, Welcome};
use crate::runtime::{BoxedFuture, random};
use crate::tls::TlsError;
use crate::types::NodeId;

/// Why a request got no response.
#[derive(Debug, Clone, thiserror::Error)]
pub enum CallError {
    /// The connection could not be opened, or broke before the response. The request may have been received.
    #[error("no connection: {0}")]
    Broken(String),
    /// The deadline passed. The request may have been received.
    #[error("timed out waiting for a response")]
    Timeout,
    /// The peer sent nothing, not even in response to a ping. The request may have been received.
    #[error("the node is unresponsive: a ping timed out")]
    Silent,
    /// The peer refused the connection.
    #[error("{code}: {why}")]
    Refused {
        /// The stable code.
        code: String,
        /// Why the node refused, for people to read.
        why: String,
    },
}

impl From<FrameError> for CallError {
    fn from(error: FrameError) -> Self {
        Self::Broken(error.to_string())
    }
}

impl From<std::io::Error> for CallError {
    fn from(error: std::io::Error) -> Self {
        match TlsError::within(&error) {
            Some(TlsError { code, why }) => Self::Refused { code: code.to_string(), why: why.clone() },
            None => Self::Broken(error.to_string()),
        }
    }
}

type PendingCalls = Arc<Mutex<Option<BTreeMap<u64, oneshot::Sender<RpcResponse>>>>>;

/// An open connection. Clones share it; it closes when the last clone is dropped.
#[derive(Clone)]
pub struct Connection {
    shared: Arc<Shared>,
}

struct Shared {
    frames: Outbox,
    waiting: PendingCalls,
    next: AtomicU64,
    closed: watch::Sender<bool>,
    retired: watch::Sender<bool>,
    address: String,
    received: BytesReceived,
    observed: Arc<ResponseStats>,
    path: Path,
    tasks: Vec<AbortHandle>,
    kind: Kind,
    node: NodeId,
    instance: u128,
    cluster: u128,
}

/// What the connection's reader has learned from the responses.
#[derive(Default)]
struct ResponseStats {
    feature_level: OnceLock<u32>,
    last_frame_bytes: AtomicUsize,
}

impl ResponseStats {
    async fn read(&self, stream: &mut (impl AsyncRead + Unpin), kind: Kind) -> Result<(u64, RpcResponse), FrameError> {
        let head = frame::head(stream, kind).await?;
        self.last_frame_bytes.store(head.size, Ordering::Relaxed);
        let (id, response) = frame::body(stream, kind, head, None).await?;
        if let RpcResponse::Status(status) = &response {
            self.feature_level.get_or_init(|| status.feature_level);
        }
        Ok((id, response))
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
    }
}

impl Connection {
    /// Connects, and performs the handshake.
    ///
    /// # Errors
    /// [`CallError`] if the node is unreachable or refuses the connection.
    pub async fn open(transport: Transport, address: &str, hello: &Hello) -> Result<Self, CallError> {
        Self::open_with(&transport.into(), address, hello).await
    }

    /// As [`Connection::open`], with credentials.
    ///
    /// # Errors
    /// [`CallError::Refused`] also if either side rejects the other's credentials.
    pub fn open_with<'a>(
        connector: &'a Connector,
        address: &'a str,
        hello: &'a Hello,
    ) -> BoxedFuture<'a, Result<Self, CallError>> {
        Self::open_on(connector, address, hello, Path::default())
    }

    /// As [`Connection::open_with`], and measures `path` from the first packet on.
    pub fn open_on<'a>(
        connector: &'a Connector,
        address: &'a str,
        hello: &'a Hello,
        path: Path,
    ) -> BoxedFuture<'a, Result<Self, CallError>> {
        Box::pin(async move {
            let connection = Self::greet(connector.connect_on(address, &path).await?, address, hello, path).await?;
            let time_limit = HELLO_TIMEOUT + connection.path().allowance();
            if let Connector::Program(_, Some(token)) = connector
                && let RpcResponse::Failed { code, why } =
                    connection.call(&RpcRequest::Authenticate(token.clone()), time_limit).await?
            {
                return Err(CallError::Refused { code, why });
            }
            Ok(connection)
        })
    }

    async fn greet(mut stream: Box<dyn Duplex>, address: &str, hello: &Hello, path: Path) -> Result<Self, CallError> {
        let began = Instant::now();
        let welcome = async {
            frame::write(&mut stream, frame::HELLO, hello).await?;
            frame::read::<Welcome>(&mut stream, frame::HELLO).await
        };
        let (cluster, node, instance) =
            match timeout(HELLO_TIMEOUT + path.allowance(), welcome).await.map_err(|_| CallError::Timeout)?? {
                Welcome::Welcome { cluster, node, instance } => (cluster, node, instance),
                Welcome::Refused { code, why } => return Err(CallError::Refused { code, why }),
            };
        path.reset(began.elapsed());

        let kind = frame::message(hello.purpose);
        let (read, write) = split(stream);
        let (frames, queue) = outbox();
        let close = watch::Sender::new(false);
        let waiting: PendingCalls = Arc::new(Mutex::new(Some(BTreeMap::new())));

        let received = BytesReceived::default();
        let read = CountingReader::to(read, received.clone());
        let (pending, close_reader, measured) = (Arc::clone(&waiting), close.clone(), path.clone());
        // A larger response bypasses the buffer.
        let capacity = if hello.node.is_some() { 64 << 10 } else { 8 << 10 };
        let observed = Arc::<ResponseStats>::default();
        let observer = Arc::clone(&observed);
        let reader = spawn(async move {
            let mut read = BufReader::with_capacity(capacity, read);
            while let Ok((id, response)) = observer.read(&mut read, kind).await {
                if id == MEASURED_PING_ID {
                    measured.finish_ping();
                }
                let waiter = pending.lock().expect("lock is not poisoned").as_mut().and_then(|map| map.remove(&id));
                if let Some(waiter) = waiter {
                    waiter.send(response).ok();
                }
            }
            close_reader.send_replace(true);
            // Dropping the senders fails all pending requests.
            pending.lock().expect("lock is not poisoned").take();
        });
        let (pending, close_writer) = (Arc::clone(&waiting), close.clone());
        let writer = spawn(async move {
            queue.write_to(write).await;
            close_writer.send_replace(true);
            pending.lock().expect("lock is not poisoned").take();
        });
        let mut tasks = vec![reader.abort_handle(), writer.abort_handle()];
        if hello.node.is_some() {
            tasks.push(spawn(send_pings(frames.clone(), kind, path.clone())).abort_handle());
        }
        let next = AtomicU64::new(1);
        let (retired, address) = (watch::Sender::new(false), address.to_owned());
        let shared = Shared {
            frames,
            waiting,
            next,
            closed: close,
            retired,
            address,
            received,
            observed,
            path,
            tasks,
            kind,
            node,
            instance,
            cluster,
        };
        Ok(Self { shared: Arc::new(shared) })
    }

    /// Returns the node on the other side.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.shared.node
    }

    /// Returns the address that was dialled.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.shared.address
    }

    /// Returns whether `other` is a clone of this connection.
    #[must_use]
    pub fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.shared, &other.shared)
    }

    /// Tells the users of the connection that its owner has abandoned it. Requests in progress continue.
    pub fn retire(&self) {
        self.shared.retired.send_replace(true);
    }

    /// Waits until [`Connection::retire`] has been called. Cancel safe.
    pub async fn retired(&self) {
        self.shared.retired.subscribe().wait_for(|retired| *retired).await.ok();
    }

    /// Returns the random ID of the process on the other side.
    #[must_use]
    pub fn instance(&self) -> u128 {
        self.shared.instance
    }

    /// Returns the cluster on the other side.
    #[must_use]
    pub fn cluster(&self) -> u128 {
        self.shared.cluster
    }

    /// Returns the number of bytes received so far, for all requests together.
    #[must_use]
    pub fn bytes_heard(&self) -> u64 {
        self.shared.received.bytes()
    }

    /// Returns the size of the response that is arriving, or else of the last one.
    #[must_use]
    pub fn last_response_bytes(&self) -> usize {
        self.shared.observed.last_frame_bytes.load(Ordering::Relaxed)
    }

    /// Returns the feature level that the other side can read, once it has responded to [`RpcRequest::Status`].
    #[must_use]
    pub fn feature_level(&self) -> Option<u32> {
        self.shared.observed.feature_level.get().copied()
    }

    /// Returns what is known of the network between both ends.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.shared.path
    }

    /// Sends a request and returns the response. Dropping the future abandons the request, which the node may still
    /// receive. A request that an overloaded node refuses is repeated after the delay that the node names. The
    /// timeout of an upload starts again for as long as the connection carries data.
    ///
    /// # Errors
    /// [`CallError::Broken`] or [`CallError::Timeout`]. The node may have received the request.
    pub async fn call(&self, request: &RpcRequest, time_limit: Duration) -> Result<RpcResponse, CallError> {
        retry_while_busy(time_limit, |left| async move {
            let (id, bytes) = self.encode_request(request)?;
            if !request.is_upload() {
                return self.exchange(id, bytes, left).await;
            }
            let carried = || self.path().bytes_sent() + self.bytes_heard();
            let least = UPLOAD_BYTES_PER_SECOND_MIN.saturating_mul(left.as_secs().max(1));
            let upload = Box::pin(self.exchange(id, bytes, Duration::MAX));
            while_growing(carried, least, left, upload).await.unwrap_or(Err(CallError::Timeout))
        })
        .await
    }

    /// As [`Connection::call`], for a request that the peer handles at once. While responses to earlier requests
    /// arrive, it only waits in a queue, so the timeout starts again, up to a few seconds.
    #[cfg(feature = "server")]
    pub(super) async fn call_in_order(&self, request: &RpcRequest, quiet: Duration) -> Result<RpcResponse, CallError> {
        let call = self.call(request, quiet.max(crate::limits::UNACKNOWLEDGED_MAX));
        while_growing(|| self.bytes_heard(), 1, quiet, call).await.unwrap_or(Err(CallError::Timeout))
    }

    /// As [`Connection::call`], but fails early if the other side sends nothing at all for about a second. Do not use
    /// it for long polls, which would cause constant pings.
    ///
    /// # Errors
    /// As [`Connection::call`], and [`CallError::Silent`].
    pub async fn call_heard(&self, request: &RpcRequest, time_limit: Duration) -> Result<RpcResponse, CallError> {
        retry_while_busy(time_limit, |left| self.call_responsive_once(request, left)).await
    }

    async fn call_responsive_once(&self, request: &RpcRequest, time_limit: Duration) -> Result<RpcResponse, CallError> {
        let (id, bytes) = self.encode_request(request)?;
        let sent = bytes.len();
        // The ping's result does not matter: any received byte shows that the peer is alive.
        let ping = |ping_timeout| async move {
            drop(self.call(&RpcRequest::Ping, ping_timeout + self.path().allowance()).await);
        };
        tokio::select! {
            biased;
            response = self.exchange(id, bytes, time_limit) => response,
            () = self.shared.received.silence(sent, ping) => Err(CallError::Silent),
        }
    }

    fn encode_request(&self, request: &RpcRequest) -> Result<(u64, Vec<u8>), CallError> {
        self.path().record_request(request);
        let id = self.shared.next.fetch_add(1, Ordering::Relaxed);
        let bytes =
            frame::bytes(self.shared.kind, &(id, request)).map_err(|error| CallError::Broken(error.to_string()))?;
        Ok((id, bytes))
    }

    async fn exchange(&self, id: u64, bytes: Vec<u8>, time_limit: Duration) -> Result<RpcResponse, CallError> {
        let (send, response) = oneshot::channel();
        {
            let mut waiting = self.shared.waiting.lock().expect("lock is not poisoned");
            let Some(waiting) = waiting.as_mut() else { return Err(closed()) };
            waiting.insert(id, send);
        }
        // Removes the pending request even if this future is dropped.
        let _forget = PendingRequestGuard { waiting: &self.shared.waiting, id };
        let exchange = async {
            let began = Instant::now();
            self.shared.frames.send(bytes).await.map_err(|_| closed())?;
            response.await.map_err(|_| closed()).inspect(|_| self.path().record_response(began.elapsed()))
        };
        timeout(time_limit, exchange).await.map_err(|_| CallError::Timeout)?
    }

    /// Returns whether it is closed.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        *self.shared.closed.borrow()
    }

    /// Closes the connection, and fails all pending requests.
    pub fn close(&self) {
        for task in &self.shared.tasks {
            task.abort();
        }
        self.shared.waiting.lock().expect("lock is not poisoned").take();
        self.shared.closed.send_replace(true);
    }

    /// Waits until it is closed. Cancel safe.
    pub async fn closed(&self) {
        let mut closed = self.shared.closed.subscribe();
        closed.wait_for(|closed| *closed).await.ok();
    }
}

/// Repeats a refused request after one to two times the node's hint, so that refused clients do not return together.
async fn retry_while_busy<F: Future<Output = Result<RpcResponse, CallError>>>(
    time_limit: Duration,
    attempt: impl Fn(Duration) -> F,
) -> Result<RpcResponse, CallError> {
    let began = Instant::now();
    let left = || time_limit.saturating_sub(began.elapsed());
    loop {
        let hint = match attempt(left()).await? {
            RpcResponse::Busy(millis) => Duration::from_millis(millis.into()),
            response => return Ok(response),
        };
        sleep(random::between(hint, hint * 2).min(left())).await;
        if left().is_zero() {
            return Err(CallError::Broken("the node is overloaded; retry later".into()));
        }
    }
}

/// Connections that are closed together, even while tasks hold them. The group keeps none of them open.
#[derive(Default)]
pub struct ConnectionGroup(Mutex<GroupState>);

#[derive(Default)]
struct GroupState {
    is_closed: bool,
    members: Vec<Weak<Shared>>,
}

impl ConnectionGroup {
    /// Adds a connection, or closes it if the group is closed.
    pub fn add(&self, connection: &Connection) {
        let mut group = self.0.lock().expect("lock is not poisoned");
        if group.is_closed {
            return connection.close();
        }
        group.members.retain(|member| member.strong_count() > 0);
        group.members.push(Arc::downgrade(&connection.shared));
    }

    /// Returns whether the group is closed.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.0.lock().expect("lock is not poisoned").is_closed
    }

    /// Closes all connections, and those that are added later.
    pub fn close(&self) {
        let mut group = self.0.lock().expect("lock is not poisoned");
        group.is_closed = true;
        for shared in group.members.drain(..).filter_map(|member| member.upgrade()) {
            Connection { shared }.close();
        }
    }
}

/// The ID of a request whose response is ignored. Other IDs start at one.
const IGNORED_RESPONSE_ID: u64 = 0;

/// The ID of the ping whose round trip is measured.
const MEASURED_PING_ID: u64 = u64::MAX;

/// Sends periodic pings, which show the peer that this process is alive.
async fn send_pings(frames: Outbox, kind: Kind, path: Path) {
    let mut ticker = interval(PEER_PING_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticker.tick().await;
        let id = if path.starts_ping() { MEASURED_PING_ID } else { IGNORED_RESPONSE_ID };
        let ping = frame::bytes(kind, &(id, RpcRequest::Ping)).expect("a ping fits in a frame");
        if frames.send(ping).await.is_err() {
            return;
        }
    }
}

fn closed() -> CallError {
    CallError::Broken("the connection is closed".into())
}

struct PendingRequestGuard<'a> {
    waiting: &'a PendingCalls,
    id: u64,
}

impl Drop for PendingRequestGuard<'_> {
    fn drop(&mut self) {
        if let Some(waiting) = self.waiting.lock().expect("lock is not poisoned").as_mut() {
            waiting.remove(&self.id);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::collections::BTreeSet;
    use std::future::ready;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn refused_request_is_repeated_with_jitter_until_its_deadline() {
        let (time_limit, attempts) = (Duration::from_secs(60), Mutex::new(Vec::new()));
        let refuse = |left| {
            attempts.lock().unwrap().push(left);
            ready(Ok(RpcResponse::Busy(1_000)))
        };
        assert_matches!(retry_while_busy(time_limit, refuse).await, Err(CallError::Broken(_)));
        let attempts: Vec<Duration> = attempts.into_inner().unwrap();
        let pauses: BTreeSet<_> = attempts.windows(2).map(|pair| (pair[0] - pair[1]).as_millis()).collect();
        assert!(pauses.len() > 1 && pauses.iter().all(|pause| (1_000..=2_001).contains(pause)), "{pauses:?}");
        let once = |left| ready(Ok(if left == time_limit { RpcResponse::Busy(1) } else { RpcResponse::Done }));
        assert_eq!(retry_while_busy(time_limit, once).await.unwrap(), RpcResponse::Done);
    }
}
