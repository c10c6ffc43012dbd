//! What the calls of one port share: the replica, the limits, and the batches in which they reach the leader.
//!
//! Invariants:
//! - A batch is complete before it is sent, so its confirmation starts after each of its calls arrived (rule R2).
//! - However many clients there are, the port has one read and one renewal in flight, and a bounded size of writes.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use leaseward_os::{TaskSet, spawn_blocking};
use leaseward_raft::Replica;
use leaseward_raft::net::wire::{Renewal, Renewed};
use leaseward_raft::runtime::clock::wall_millis;
use leaseward_state::propose::Propose;
use leaseward_state::{Command, Reply, SessionId, State, UnixMillis};
use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::advertise::Endpoint;
use crate::budget::{Lanes, Pool};
use crate::hub::Hub;
use crate::limits::*;
use crate::messages::ResponseHeader;
use crate::metrics::Metrics;
use crate::share::{Shares, with_reserve};
use crate::status::{Result, Status};

type Reader = oneshot::Sender<Result<()>>;
type Renewer = (Vec<Renewal>, oneshot::Sender<Vec<Renewed>>);

pub(crate) struct Node {
    pub(crate) replica: Replica,
    pub(crate) endpoint: Endpoint,
    pub(crate) pools: Pools,
    pub(crate) shares: TokenShares,
    pub(crate) hub: Hub,
    pub(crate) metrics: Metrics,
    pub(crate) stop: CancellationToken,
    /// Signals that a stream may have to end: the tokens or the TLS mode changed, or this node is out of service.
    pub(crate) conditions: watch::Sender<()>,
    /// Whether this node is removed, quarantined or otherwise out of service. It then keeps no connection.
    pub(crate) is_out_of_service: watch::Sender<bool>,
    /// Notified at each check that finds no leader.
    pub(crate) leaderless: Notify,
    /// Notified after each [`DISCONNECT_AFTER`] without a leader. Every open connection is then closed.
    pub(crate) disconnect: Notify,
    /// Whether the log has explained the refusal of a client without a token.
    pub(crate) has_warned: AtomicBool,
    cluster_id: u64,
    /// When a leader last confirmed a read.
    last_read: Mutex<Option<Instant>>,
    readers: mpsc::Sender<Reader>,
    renewers: mpsc::Sender<Renewer>,
    threads: Arc<Semaphore>,
}

pub(crate) struct Pools {
    pub(crate) calls: Arc<Pool>,
    pub(crate) watch_streams: Arc<Pool>,
    pub(crate) keepalive_streams: Arc<Pool>,
    pub(crate) requests: Arc<Pool>,
    pub(crate) responses: Lanes,
    writes: Lanes,
}

/// The resources that are counted for each token.
pub(crate) struct TokenShares {
    pub(crate) calls: Arc<Shares>,
    pub(crate) watch_streams: Arc<Shares>,
    pub(crate) keepalive_streams: Arc<Shares>,
    pub(crate) watchers: Arc<Shares>,
    /// Those with a long-lived call.
    pub(crate) connections: Arc<Shares>,
}

impl Node {
    /// Returns the node with its background tasks, which end when they are dropped.
    pub(crate) fn start(
        replica: Replica,
        endpoint: Endpoint,
        connections: usize,
        stop: CancellationToken,
    ) -> (Arc<Self>, TaskSet<()>) {
        let (readers, reads) = mpsc::channel(CALLS_MAX);
        let (renewers, renewals) = mpsc::channel(STREAMS_MAX);
        let hash = blake3::hash(&replica.cluster().to_le_bytes());
        let lanes = |small, large| Lanes { small: Pool::new(small), large: Pool::new(large) };
        let node = Arc::new(Self {
            pools: Pools {
                calls: Pool::new(with_reserve(CALLS_MAX)),
                watch_streams: Pool::new(with_reserve(STREAMS_MAX)),
                keepalive_streams: Pool::new(with_reserve(STREAMS_MAX)),
                requests: Pool::new(REQUESTS_BYTES_MAX),
                responses: lanes(SMALL_RESPONSES_BYTES_MAX, LARGE_RESPONSES_BYTES_MAX),
                writes: lanes(WRITES_BYTES_MAX, WRITES_BYTES_MAX),
            },
            shares: TokenShares {
                calls: Shares::new(CALLS_MAX),
                watch_streams: Shares::new(STREAMS_MAX),
                keepalive_streams: Shares::new(STREAMS_MAX),
                watchers: Shares::new(WATCHERS_MAX),
                // With the reserve, that leaves some for health checks and short calls.
                connections: Shares::new(connections / 8 * 7),
            },
            is_out_of_service: watch::Sender::new(false),
            hub: Hub::new(replica.published()),
            metrics: Metrics::new(),
            conditions: watch::Sender::new(()),
            leaderless: Notify::new(),
            disconnect: Notify::new(),
            has_warned: AtomicBool::new(false),
            cluster_id: u64::from_le_bytes(*hash.as_bytes().first_chunk().expect("a hash has 32 bytes")),
            last_read: Mutex::default(),
            threads: Arc::new(Semaphore::new((Handle::current().metrics().num_workers() / 2).max(1))),
            replica,
            endpoint,
            stop,
            readers,
            renewers,
        });
        node.metrics.register(node.replica.registry());

        let (mut tasks, hub, rest) = (TaskSet::new(), Arc::clone(&node), Arc::clone(&node));
        tasks.spawn(batch_reads(Arc::clone(&node), reads));
        tasks.spawn(batch_renewals(node.replica.clone(), renewals));
        tasks.spawn(async move { hub.hub.run().await });
        tasks.spawn(async move {
            let advertise = async {
                // A node that has just joined then knows its own address.
                while rest.catch_up().await.is_err() {
                    sleep(CHECK_INTERVAL).await;
                }
                rest.endpoint.keep_recorded(&rest.replica).await;
            };
            tokio::join!(rest.monitor(), advertise);
        });
        (node, tasks)
    }

    /// Returns this node's state, which may lag behind the leader's.
    pub(crate) fn state(&self) -> Arc<State> {
        Arc::clone(&self.replica.published().borrow().state)
    }

    /// The term is that of the last applied entry. A failed candidate's higher term would make others look stale.
    pub(crate) fn header(&self, revision: i64) -> Option<ResponseHeader> {
        let raft_term = self.replica.published().borrow().applied.position.map_or(0, |at| at.term);
        Some(ResponseHeader { cluster_id: self.cluster_id, member_id: self.replica.node(), revision, raft_term })
    }

    pub(crate) fn current_header(&self) -> Option<ResponseHeader> {
        self.header(self.state().kv().revision())
    }

    /// Waits until this node's state has every write that was acknowledged before the call.
    pub(crate) async fn catch_up(&self) -> Result<()> {
        let (reader, read) = oneshot::channel();
        self.readers.send(reader).await.map_err(|_| Status::STOPPED)?;
        read.await.map_err(|_| Status::STOPPED)?
    }

    /// Returns whether this run of the node has been current once. Until then, its state may be older than one that it
    /// served before a crash.
    pub(crate) fn has_caught_up(&self) -> bool {
        self.last_read.lock().expect("lock is not poisoned").is_some()
    }

    /// Returns whether this node has lost its leader, or has fallen far behind it.
    pub(crate) fn is_isolated(&self) -> bool {
        let last_read = *self.last_read.lock().expect("lock is not poisoned");
        last_read.is_none_or(|at| at.elapsed() > READ_CONFIRMATION_TTL) && self.replica.is_leaderless()
    }

    /// Makes one attempt. Returns `None` if no leader confirmed it.
    pub(crate) async fn renew(&self, renewals: Vec<Renewal>) -> Option<Vec<Renewed>> {
        let (result, renewed) = oneshot::channel();
        self.renewers.send((renewals, result)).await.ok()?;
        renewed.await.ok()
    }

    /// Queries the leader for a session's remaining time. The request takes a write permit, which bounds their number.
    pub(crate) async fn remaining(&self, session: SessionId) -> Option<Duration> {
        let _permit = timeout(CALL_TIMEOUT, self.pools.writes.small.take(WRITE_BYTES_MIN)).await.ok()?;
        Box::pin(self.replica.remaining(vec![session], CALL_TIMEOUT)).await.remove(&session)
    }

    /// Commits a command of about this size.
    pub(crate) async fn commit(&self, command: Command, bytes: usize) -> Result<Reply> {
        // The size of a JSON request is known only once it is decoded.
        if bytes > REQUEST_BYTES_MAX {
            return Err(Status::TOO_LARGE);
        }
        let Ok(_permit) =
            timeout(CALL_TIMEOUT, self.pools.writes.pool_for(bytes).take(bytes.max(WRITE_BYTES_MIN))).await
        else {
            return Err(if self.replica.is_leaderless() { Status::NO_LEADER } else { Status::BUSY });
        };
        // Boxed, so that reads and waiting writes do not carry its size.
        let proposal: leaseward_raft::BoxedFuture<'_, _> = Box::pin(self.replica.propose(command.into()));
        Ok(proposal.await?.reply)
    }

    /// Runs long work on one of a few blocking threads, and other work at once.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        is_long: bool,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T> {
        if !is_long {
            return Ok(work());
        }
        let thread = Arc::clone(&self.threads).acquire_owned().await;
        let done = spawn_blocking(move || {
            let _thread = thread;
            work()
        });
        done.await.map_err(|_| Status::TIMED_OUT)
    }

    /// Counts from the first check that finds no leader, so that a node that wakes from a pause has time to catch up.
    fn check_leader(&self, isolated_since: &mut Option<Instant>) {
        if !self.is_isolated() {
            *isolated_since = None;
            return;
        }
        self.leaderless.notify_waiters();
        if isolated_since.get_or_insert_with(Instant::now).elapsed() >= DISCONNECT_AFTER {
            self.disconnect.notify_waiters();
            *isolated_since = None;
        }
    }

    /// Checks once for all streams what may end them, and updates the gauges.
    async fn monitor(&self) {
        let (Self { replica, pools, shares, .. }, mut previous) = (self, None);
        let mut isolated_since = None;
        loop {
            let (state, now) = (self.state(), UnixMillis(wall_millis()));
            let tokens: Vec<_> = state.access().tokens.values().map(|token| (token.hash, token.is_over(now))).collect();
            drop(state);
            let is_out_of_service = replica.out_of_service().is_some();
            self.is_out_of_service
                .send_if_modified(|flag| std::mem::replace(flag, is_out_of_service) != is_out_of_service);

            let current = Some((replica.requires_tls(), is_out_of_service, tokens));
            self.check_leader(&mut isolated_since);
            if current != previous {
                previous = current;
                self.conditions.send_replace(());
            }

            for (resource, used) in [
                ("calls", pools.calls.used()),
                ("watch_streams", pools.watch_streams.used()),
                ("keepalive_streams", pools.keepalive_streams.used()),
                ("watchers", shares.watchers.used()),
                ("request_bytes", pools.requests.used()),
                ("response_bytes", pools.responses.small.used() + pools.responses.large.used()),
            ] {
                self.metrics.in_use.with_label_values(&[resource]).set(used as i64);
            }
            replica.set_etcd_limits(shares.warnings());
            sleep(CHECK_INTERVAL).await;
        }
    }
}

impl TokenShares {
    fn warnings(&self) -> Vec<String> {
        let all = [
            (&self.calls, "calls"),
            (&self.watch_streams, "watch streams"),
            (&self.keepalive_streams, "keepalive streams"),
            (&self.watchers, "watchers"),
            (&self.connections, "connections, which follow from the limit on open files"),
        ];
        all.into_iter().filter_map(|(shares, resource_name)| shares.warning(resource_name)).collect()
    }
}

async fn batch_reads(node: Arc<Node>, mut queue: mpsc::Receiver<Reader>) {
    let mut batch = Vec::new();
    while queue.recv_many(&mut batch, CALLS_MAX).await > 0 {
        let outcome = node.replica.read().await.map(drop).map_err(Status::from);
        if outcome.is_ok() {
            *node.last_read.lock().expect("lock is not poisoned") = Some(Instant::now());
        }
        batch.drain(..).for_each(|reader| _ = reader.send(outcome.clone()));
    }
}

async fn batch_renewals(replica: Replica, mut queue: mpsc::Receiver<Renewer>) {
    while let Some((mut all, first)) = queue.recv().await {
        let mut callers = vec![(all.len(), first)];
        while all.len() < RENEWALS_MAX
            && let Ok((more, caller)) = queue.try_recv()
        {
            callers.push((more.len(), caller));
            all.extend(more);
        }
        let count = all.len();
        let Some(results) = replica.renew(all).await.filter(|results| results.len() == count) else { continue };
        let mut results = results.into_iter();
        for (count, caller) in callers {
            caller.send(results.by_ref().take(count).collect()).ok();
        }
    }
}
