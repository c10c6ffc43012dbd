//! The tables in memory, for the simulation. Built only with the `simulation` feature.
//!
//! It models the log, its first snapshot, and the timing of statements. Any other statement finds no rows, so the log
//! is never compacted, halted or recovered.
//!
//! Invariant: an update locks the `head` row until its commit, and is invisible until then. It commits even if its
//! caller is gone.

use std::any::Any;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::database::Model;
use crate::error::DatabaseError;
use crate::{Database, Head, Leadership, Poll, Position, SCHEMA_VERSION};

const RETRANSMIT_AFTER: Duration = Duration::from_millis(200);

/// One node's network path to the model.
pub trait ModelRoute: Debug + Send + Sync + std::panic::RefUnwindSafe {
    /// Returns the true time.
    fn now(&self) -> Duration;

    /// Returns how long a packet takes, or `None` if it is lost.
    fn delay(&self) -> Option<Duration>;
}

/// A simulated database. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct DatabaseModel(Arc<Mutex<Rows>>);

#[derive(Debug, Default)]
struct Rows {
    head: Option<Head>,
    /// The next `head`, and when it commits.
    uncommitted: Option<(Head, Duration)>,
    log: BTreeMap<u64, (Position, Vec<u8>)>,
    chunks: BTreeMap<u64, Vec<u8>>,
    commit_latency: Duration,
}

impl DatabaseModel {
    /// Returns the settings with which a node uses the model.
    #[must_use]
    pub fn through(&self, route: Arc<dyn ModelRoute>) -> Database {
        let mut database = Database::new("host=/model user=model sslmode=disable").expect("valid settings");
        database.model = Some(Arc::new(Session { model: self.clone(), route, time_limit: Duration::ZERO }));
        database
    }

    /// Sets how long each commit takes from now on.
    pub fn set_commit_latency(&self, latency: Duration) {
        self.0.lock().expect("lock is not poisoned").commit_latency = latency;
    }
}

/// Runs one node's statements. Each method stands for that of the same name in `Tables`.
#[derive(Debug, Clone)]
pub(crate) struct Session {
    model: DatabaseModel,
    route: Arc<dyn ModelRoute>,
    time_limit: Duration,
}

type Outcome<T> = Result<T, DatabaseError>;

impl Model for Session {}

impl Session {
    /// Returns the session of a modelled database, with a timeout for each statement.
    pub(crate) fn for_database(database: &Database, time_limit: Duration) -> Option<Self> {
        let model: &dyn Model = database.model.as_deref()?;
        Some(Self { time_limit, ..(model as &dyn Any).downcast_ref::<Self>()?.clone() })
    }

    fn rows(&self) -> MutexGuard<'_, Rows> {
        let mut rows = self.model.0.lock().expect("lock is not poisoned");
        if let Some((head, _)) = rows.uncommitted.take_if(|(_, at)| *at <= self.route.now()) {
            rows.head = Some(head);
        }
        rows
    }

    async fn travel(&self) {
        loop {
            match self.route.delay() {
                Some(delay) => return sleep(delay).await,
                None => sleep(RETRANSMIT_AFTER).await,
            }
        }
    }

    async fn run<T>(&self, statement: impl Future<Output = T>) -> Outcome<T> {
        let exchange = async {
            self.travel().await;
            let result = statement.await;
            self.travel().await;
            result
        };
        timeout(self.time_limit, exchange).await.map_err(|_| DatabaseError::Unavailable("a statement timed out".into()))
    }

    /// Waits for the lock, and commits the row that `change` returns, if any.
    async fn update(&self, change: impl FnOnce(&mut Rows) -> Option<Head>) -> Outcome<bool> {
        self.run(async {
            while self.rows().uncommitted.is_some() {
                sleep(Duration::from_millis(1)).await;
            }
            let Some(head) = change(&mut self.rows()) else { return false };
            let latency = self.rows().commit_latency;
            self.rows().uncommitted = Some((Head { beat: head.beat + 1, ..head }, self.route.now() + latency));
            sleep(latency).await;
            true
        })
        .await
    }

    pub(crate) async fn query(&self) -> Outcome<Vec<tokio_postgres::Row>> {
        self.run(async { Vec::new() }).await
    }

    pub(crate) async fn is_head_locked(&self) -> Outcome<bool> {
        self.run(async { self.rows().uncommitted.is_some() }).await
    }

    pub(crate) async fn put_piece(&self, chunk: u64, bytes: &[u8]) -> Outcome<()> {
        self.run(async { drop(self.rows().chunks.insert(chunk, bytes.to_vec())) }).await
    }

    pub(crate) async fn piece(&self, chunk: u64) -> Outcome<Option<Vec<u8>>> {
        self.run(async { self.rows().chunks.get(&chunk).cloned() }).await
    }

    pub(crate) async fn poll(&self, verify: u64, after: Option<u64>) -> Outcome<Option<Poll>> {
        self.run(async {
            let rows = self.rows();
            let head = rows.head.clone()?;
            let row = |index| rows.log.get(&index).filter(|_| index <= head.last_index);
            let after = after.filter(|after| *after >= head.first_index).unwrap_or(head.last_index);
            let entries = (after + 1..).map_while(row).map(|(_, entry)| entry.clone()).collect();
            let verified = row(verify).map(|(position, _)| *position);
            Some(Poll { head, verified, entries })
        })
        .await
    }

    pub(crate) async fn install(&self, cluster: u128, index: u64, chunk_count: u64) -> Outcome<bool> {
        self.update(|rows| {
            rows.log.entry(index).or_insert((Position { index, ..Position::default() }, Vec::new()));
            rows.head.is_none().then(|| Head {
                version: SCHEMA_VERSION,
                leadership: Leadership { cluster, ..Leadership::default() },
                first_index: index,
                last_index: index,
                confirmed_index: index,
                snapshot_index: index,
                snapshot_pieces: chunk_count,
                has_fsync: true,
                ..Head::default()
            })
        })
        .await
    }

    pub(crate) async fn confirm(&self, leadership: Leadership, last_index: u64) -> Outcome<bool> {
        self.update(|rows| Some(Head { confirmed_index: last_index, ..rows.head_at(leadership, last_index)? })).await
    }

    pub(crate) async fn append(&self, leadership: Leadership, last_index: u64, entry: &[u8]) -> Outcome<bool> {
        self.update(|rows| {
            let head = rows.head_at(leadership, last_index)?;
            let index = last_index + 1;
            rows.log
                .insert(index, (Position { index, term: leadership.term, leader: leadership.leader }, entry.to_vec()));
            Some(Head { confirmed_index: last_index, last_index: index, ..head })
        })
        .await
    }

    pub(crate) async fn take_over(&self, observed: &Head, node: u64, is_invited: bool) -> Outcome<Option<Leadership>> {
        let leadership = Leadership { term: observed.leadership.term + 1, leader: node, ..observed.leadership };
        let has_won = self.update(|rows| {
            let head = rows
                .head_at(observed.leadership, observed.last_index)
                .filter(|head| is_invited || head.beat == observed.beat)?;
            Some(Head { leadership, ..head })
        });
        Ok(has_won.await?.then_some(leadership))
    }
}

impl Rows {
    fn head_at(&self, leadership: Leadership, last_index: u64) -> Option<Head> {
        self.head.clone().filter(|head| head.leadership == leadership && head.last_index == last_index)
    }
}
