//! The log in a PostgreSQL database, in place of Raft (`docs/design/postgres.md`).
//!
//! One task follows the tables, takes over from a silent leader, and then leads until a statement fails.
//!
//! Invariants:
//! - A node applies an entry only after a leader saw a clean commit of it, or of a later statement.
//! - A node takes over only from a `head` row that it has verified against the last entry that it ever applied.
//! - The node reports its role as openraft's metrics, so the code above reads one type for both backends.

mod applier;
mod catch_up;
pub(crate) mod exemption;
mod follower;
mod health;
mod leader;
pub(crate) mod mark;
mod members;
pub(crate) mod offline;
mod push;
mod snapshots;
mod timeouts;
pub(crate) mod verify;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use leaseward_postgres::{Database, Head};
use leaseward_state::Term;
use leaseward_state::propose::NotCommitted;
use openraft::ChangeMembers;
use tokio::sync::{mpsc, oneshot, watch};

use self::applier::Applier;
pub(crate) use self::health::Health;
use self::timeouts::ShortestTtl;
pub(crate) use self::timeouts::allowance;
use crate::consensus::confirm::Waiter;
use crate::consensus::election::LeaderContact;
use crate::consensus::freshness::Freshness;
use crate::consensus::leader_probe::LeaderProbe;
use crate::consensus::state_machine::{Published, StateMachine};
use crate::limits::DISK_WAIT_MIN;
use crate::net::links::Links;
use crate::runtime::background;
use crate::settings::{Settings, Timing};
use crate::storage::identity::Identity;
use crate::storage::snapshot::Snapshots;
use crate::timings::SyncTimes;
use crate::types::{Batch, BatchReplies, Metrics, NodeId, NodeInfo};

/// The longest interval between two beats, whatever the timing profile: renewals wait for the next one.
const BEAT_MAX: Duration = Duration::from_millis(250);

/// Allows for a new connection, the statements of a takeover and for a holder's retry, after an outage.
const RESUME_MARGIN: Duration = Duration::from_millis(500);

fn beat(timing: Timing) -> Duration {
    timing.heartbeat.min(BEAT_MAX)
}

/// The timeout of a statement, apart from the [`allowance`] for its commit.
pub(crate) fn query_timeout(timing: Timing) -> Duration {
    timing.election_max.max(DISK_WAIT_MIN)
}

/// Returns how long after the end of an outage renewals succeed again, at worst: an attempt that began just before
/// times out, and a node then watches the beat for an election timeout.
pub(crate) fn resumes_within(database: &Database, timing: Timing, allowance: Duration) -> Duration {
    database.connects_within().max(query_timeout(timing) + allowance)
        + timing.election_max
        + 2 * beat(timing)
        + RESUME_MARGIN
}

/// What the log uses of its node.
pub(crate) struct Node {
    pub(crate) database: Database,
    pub(crate) settings: Settings,
    pub(crate) identity: Identity,
    pub(crate) links: Links,
    pub(crate) fresh: Arc<Freshness>,
    pub(crate) leader_contact: Arc<LeaderContact>,
    pub(crate) snapshots: Snapshots,
    pub(crate) sync_times: Arc<SyncTimes>,
    pub(crate) published: watch::Receiver<Published>,
    pub(crate) leadership: watch::Sender<Option<Term>>,
}

/// The content of an entry.
pub(crate) enum Write {
    Batch(Batch),
    Members(ChangeMembers<NodeId, NodeInfo>),
}

/// Work for the leader.
enum Job {
    Confirm(Waiter),
    /// Points `head` at a stored snapshot, with its index and chunks. On another connection, that would conflict with
    /// the beat under a stricter isolation level.
    Snapshot(Head, u64, u64),
    Write(Write, oneshot::Sender<Result<(u64, BatchReplies), NotCommitted>>),
}

/// One node's handle to the log.
pub(crate) struct DatabaseLog {
    node: Node,
    pub(crate) metrics: watch::Sender<Metrics>,
    pub(crate) health: Health,
    applier: Arc<Applier>,
    ttl: ShortestTtl,
    /// The queue of the last term in which this node led. It is closed when that term ends.
    jobs: Mutex<Option<mpsc::UnboundedSender<Job>>>,
    /// The term whose leader asked this node to take over.
    invited: watch::Sender<Option<u64>>,
    /// The greatest recovery wait of this node and of the leaders that it has seen.
    wait: watch::Sender<Duration>,
}

impl DatabaseLog {
    pub(crate) fn new(node: Node, machine: StateMachine) -> Self {
        let metrics = watch::Sender::new(Metrics::new_initial(node.identity.node));
        let mark = mark::read(&node.settings.data, node.identity.cluster);
        machine.store.write_promptly();
        let applier = Arc::new(Applier::new(machine, node.published.clone(), metrics.clone(), mark));
        Self {
            wait: watch::Sender::new(node.database.recovery_wait()),
            node,
            metrics,
            health: Health::default(),
            applier,
            ttl: ShortestTtl::default(),
            jobs: Mutex::default(),
            invited: watch::Sender::new(None),
        }
    }

    /// Follows and leads in turn, and serves the requests for confirmation. Cancel safe.
    pub(crate) async fn run(self: Arc<Self>, mut waiters: mpsc::Receiver<Waiter>) {
        let confirm = async {
            while let Some(waiter) = waiters.recv().await {
                self.submit(Job::Confirm(waiter));
            }
        };
        let marks = mark::persist(
            &self.node.settings.data,
            self.node.identity.cluster,
            self.applier.mark.subscribe(),
            &self.node.sync_times,
        );

        let probe = LeaderProbe {
            node: self.node.identity.node,
            links: self.node.links.clone(),
            contact: Arc::clone(&self.node.leader_contact),
            timing: self.node.settings.timing,
        };
        tokio::join!(
            exemption::end(&self.node),
            probe.run(self.metrics.subscribe()),
            follower::run(&self),
            confirm,
            marks,
            health::watch_certificates(&self.node.database),
            mark::persist_wait(&self.node.settings.data, self.wait.subscribe())
        );
    }

    /// Returns how long a commit may take.
    pub(crate) fn allowance(&self) -> Duration {
        let state = Arc::clone(&self.node.published.borrow().state);
        allowance(&self.node.database, self.ttl.get(&state))
    }

    /// Returns the timeout of a statement that waits for this many commits. It ends the leader's term.
    fn statement_timeout(&self, commits: u32) -> Duration {
        query_timeout(self.node.settings.timing) + commits * self.allowance()
    }

    fn submit(&self, job: Job) -> bool {
        self.jobs.lock().expect("lock is not poisoned").as_ref().is_some_and(|jobs| jobs.send(job).is_ok())
    }

    /// Commits and applies an entry, if this node leads. Returns its index and its replies.
    pub(crate) async fn write(&self, write: Write) -> Result<(u64, BatchReplies), NotCommitted> {
        let (done, outcome) = oneshot::channel();
        if !self.submit(Job::Write(write, done)) {
            return Err(NotCommitted::NoLeader);
        }
        outcome.await.unwrap_or(Err(NotCommitted::Unknown))
    }

    /// Takes over from the leader of `term`, although it is alive.
    pub(crate) fn invite(&self, term: u64) {
        self.invited.send_replace(Some(term));
    }

    /// Completes once no batch is being applied.
    pub(crate) async fn applies(&self) {
        self.applier.is_open().await;
    }

    /// Releases the state machine, after [`DatabaseLog::run`] was cancelled.
    pub(crate) async fn close(&self) {
        // After an earlier call, the data directory may have another owner.
        if !self.applier.close().await {
            return;
        }
        mark::write(&self.node.settings.data, self.node.identity.cluster, self.applier.last_committed()).await;
        // The state store can lag, and a recovery may have no other copy. A failure only makes that copy older.
        let (last, snapshots) = (self.node.published.borrow().clone(), self.node.snapshots.clone());
        if last.applied.position.is_some() {
            background::blocking(move || drop(snapshots.write(&last.state, &last.applied))).await.ok();
        }
    }
}
