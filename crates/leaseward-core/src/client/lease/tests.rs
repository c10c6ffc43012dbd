//! Tests the shared renewals against a node that grants every lease.

use std::assert_matches;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use leaseward_raft_proto::net::connection::CallError;
use leaseward_raft_proto::net::listener::{self, Serve};
use leaseward_raft_proto::net::transport::Transport;
use leaseward_raft_proto::net::wire::{Hello, Outcome, Renewal, Renewed, RpcRequest, RpcResponse, Welcome};
use leaseward_state::lease::Grant;
use leaseward_state::{FencingToken, LeaseName, Reply, Revision, SessionId, UnixMillis};
use leaseward_test_support::wait::until;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::time::{sleep, timeout};

use super::Lease;
use super::schedule::Schedule;
use crate::client::Client;
use crate::client::clock::Moment;
use crate::client::keepalive::KeeperOptions;
use crate::client::renewal::LateRenewal;
use crate::cluster::Cluster;
use crate::error::LostReason;
use crate::limits::RENEWAL_BATCH_MAX;

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3_600);

#[derive(Clone, Copy, PartialEq)]
enum Fault {
    Ended,
    Refused,
    Silent,
}

#[derive(Default)]
struct Node {
    sessions: AtomicU64,
    ignores_pings: AtomicBool,
    faults: Mutex<Vec<(SessionId, Fault)>>,
    batches: Mutex<Vec<Vec<SessionId>>>,
}

impl Node {
    fn inject(&self, lease: &Lease, fault: Fault) {
        self.faults.lock().unwrap().push((lease.session(), fault));
    }

    fn has(&self, sessions: &[SessionId], fault: Fault) -> bool {
        self.faults.lock().unwrap().iter().any(|it| it.1 == fault && sessions.contains(&it.0))
    }

    fn grant(&self) -> RpcResponse {
        let id = self.sessions.fetch_add(1, Ordering::Relaxed) + 1;
        let grant = Grant {
            session: SessionId(id),
            holder: String::new(),
            token: FencingToken(u64::MAX / 2),
            at: UnixMillis(0),
            meta: Default::default(),
            lock_delay_ms: 0,
        };
        let granted = Reply::Granted { lease: LeaseName::new("job").unwrap(), grant };
        let reply = Reply::Atomic(vec![Reply::Session(SessionId(id)), granted]);
        RpcResponse::Proposed(Outcome::Committed { revision: Revision(id), reply })
    }
}

impl Serve for Node {
    fn welcome(&self, _: &Hello) -> Welcome {
        Welcome::Welcome { cluster: 1, node: 1, instance: 1 }
    }

    async fn answer(self: Arc<Self>, _: Arc<Hello>, request: RpcRequest) -> RpcResponse {
        let sessions: Vec<_> = match request {
            RpcRequest::Renew(renewals) => renewals.iter().map(|renewal| renewal.session).collect(),
            RpcRequest::Propose(_) => return self.grant(),
            RpcRequest::Ping if self.ignores_pings.load(Ordering::Relaxed) => std::future::pending().await,
            _ => return RpcResponse::Done,
        };
        self.batches.lock().unwrap().push(sessions.clone());
        if self.has(&sessions, Fault::Silent) {
            sleep(HOUR).await;
        }
        if self.has(&sessions, Fault::Refused) {
            return RpcResponse::Failed { code: "LW0403".into(), why: "another principal owns the session".into() };
        }
        let alive = Renewed::Alive { leases: None, orders: Revision(0) };
        let result = |session| if self.has(&[session], Fault::Ended) { Renewed::Over } else { alive.clone() };
        RpcResponse::Renewed(Some(sessions.into_iter().map(result).collect()))
    }

    fn hears(&self, _: &Hello) -> bool {
        true
    }

    fn gone(&self, _: &Hello) {}
}

async fn start() -> (Arc<Node>, Cluster) {
    let (node, socket) = (Arc::new(Node::default()), TcpListener::bind("127.0.0.1:0").await.unwrap());
    let client = Client::new(vec![socket.local_addr().unwrap().to_string()], Transport::PlainLoopback);
    tokio::spawn(listener::run(socket, Arc::clone(&node)));
    (node, Cluster::with_client(client))
}

async fn acquire(cluster: &Cluster, ttl: Duration) -> Lease {
    cluster.lease("job").unwrap().ttl(ttl).try_acquire().await.unwrap().unwrap()
}

#[tokio::test]
async fn held_leases_add_no_tasks_and_fill_their_batches() {
    let (node, cluster) = start().await;
    let tasks = || Handle::current().metrics().num_alive_tasks();
    let mut leases = vec![acquire(&cluster, HOUR).await];
    let with_one = tasks();
    for _ in 0..RENEWAL_BATCH_MAX {
        leases.push(acquire(&cluster, HOUR).await);
    }
    until("the task count is as with one lease", || tasks() <= with_one).await;
    assert!(node.batches.lock().unwrap().is_empty());

    let now = Moment::now();
    let mut schedule = Schedule::new(now);
    leases.iter().for_each(|lease| schedule.update(Arc::clone(&lease.inner.hold)));
    assert!(schedule.next_batch().is_none());
    schedule.advance(now.after(HOUR / 4, Duration::ZERO));
    let sizes: Vec<_> = std::iter::from_fn(|| schedule.next_batch()).map(|batch| batch.len()).collect();
    assert_eq!(sizes, [RENEWAL_BATCH_MAX, 1]);
}

#[tokio::test]
async fn clock_step_triggers_a_renewal_and_counts_if_none_succeeds() {
    let (_node, cluster) = start().await;
    let lease = acquire(&cluster, HOUR).await;
    let (cancelled, now) = (lease.cancelled(), Moment::now());
    let mut schedule = Schedule::new(now);
    schedule.update(Arc::clone(&lease.inner.hold));
    schedule.advance(now.after(60 * SECOND, Duration::ZERO));
    schedule.advance(now.after(61 * SECOND, HOUR));
    assert!(schedule.next_batch().is_some() && !cancelled.is_cancelled());
    schedule.advance(now.after(66 * SECOND, HOUR));
    assert!(cancelled.is_cancelled() && schedule.is_empty());
}

#[tokio::test]
async fn first_renewal_does_not_share_a_request_with_older_leases() {
    let (_node, cluster) = start().await;
    let leases = [acquire(&cluster, HOUR).await, acquire(&cluster, HOUR).await];
    leases[0].inner.hold.record(Moment::now(), Renewed::Alive { leases: None, orders: Revision(0) });
    let now = Moment::now();
    let mut schedule = Schedule::new(now);
    leases.iter().for_each(|lease| schedule.update(Arc::clone(&lease.inner.hold)));
    schedule.advance(now.after(HOUR / 4, Duration::ZERO));
    assert_eq!(std::iter::from_fn(|| schedule.next_batch()).count(), 2);
}

mod timed {
    use super::*;

    #[tokio::test]
    async fn leases_acquired_at_different_times_converge_on_one_request() {
        let (node, cluster) = start().await;
        let mut leases = Vec::new();
        for _ in 0..50 {
            leases.push(acquire(&cluster, 2 * SECOND).await);
            sleep(Duration::from_millis(10)).await;
        }
        let full = || node.batches.lock().unwrap().iter().rev().take_while(|batch| batch.len() == leases.len()).count();
        until("consecutive requests renew all leases", || full() >= 2).await;
    }

    #[tokio::test]
    async fn short_ttl_outlives_a_hung_batch_whose_lease_is_lost_on_time() {
        let (node, cluster) = start().await;
        let (long, short) = (acquire(&cluster, 4 * SECOND).await, acquire(&cluster, 2 * SECOND).await);
        node.inject(&long, Fault::Silent);
        timeout(30 * SECOND, long.cancelled().cancelled()).await.unwrap();
        let left = long.session_status().borrow().remaining();
        assert!(!left.is_zero() && left <= SECOND, "{left:?} of the stop budget is left");
        assert_eq!(long.lost().await.reason, LostReason::Expired);
        short.check().unwrap();
    }

    #[tokio::test]
    async fn ended_or_refused_session_does_not_harm_its_batch() {
        for (fault, reason) in [(Fault::Ended, LostReason::Revoked), (Fault::Refused, LostReason::Refused("LW0403"))] {
            let (node, cluster) = start().await;
            let (healthy, faulty) = (acquire(&cluster, 2 * SECOND).await, acquire(&cluster, 2 * SECOND).await);
            node.inject(&faulty, fault);
            assert_eq!(timeout(30 * SECOND, faulty.lost()).await.unwrap().reason, reason);
            healthy.check().unwrap();
        }
    }
}

#[tokio::test]
async fn late_renewal_leaves_early_only_if_it_pings_and_the_node_is_dead() {
    let renew = async |late, is_dead| {
        let (node, cluster) = start().await;
        let lease = acquire(&cluster, HOUR).await;
        node.inject(&lease, Fault::Silent);
        node.ignores_pings.store(is_dead, Ordering::Relaxed);
        let renewal = Renewal { session: lease.session(), known: Revision(0) };
        cluster.client().renew_with(late, vec![renewal], 8 * SECOND).await
    };
    let (dead, slow, by_default) = tokio::join!(
        renew(LateRenewal::Ping, true),
        renew(LateRenewal::Ping, false),
        renew(KeeperOptions::default().late_renewal, true)
    );
    assert_matches!(dead, Err(CallError::Silent));
    assert_matches!(slow, Err(CallError::Timeout));
    assert_matches!(by_default, Err(CallError::Timeout));
}
