//! The Raft state machine: applies entries, publishes the state and persists it in the background.
//!
//! Invariants:
//! - Each entry produces exactly one response.
//! - The state is published only at the end of an apply call, so readers never see part of a batch.
//! - Commits take priority, so the state store may lag. Replaying the log brings it up to date.

use std::io;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use futures_util::{Stream, TryStreamExt};
use leaseward_state::command::is_key_traffic;
use leaseward_state::record::RecordKey;
use leaseward_state::state::{ChangedKeys, expires_more_replies};
use leaseward_state::{Code, Command, Entry, Request, Revision, State, Term};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{OptionalSend, RaftSnapshotBuilder, Snapshot, SnapshotMeta};
use tokio::sync::watch;
use tokio::task::JoinError;
use tokio::time::sleep;
use tracing::{debug, info, warn};

use crate::consensus::state_digest::{DigestHistory, StateDigest};
use crate::consensus::wakeups::{Waker, Wakeups};
use crate::runtime::background;
use crate::storage::snapshot::Snapshots;
use crate::storage::store::{AppliedPosition, StateStore};
use crate::storage::store_writer::StoreWriter;
use crate::stored::{self, Payload, StoredMembership};
use crate::types::{
    Batch, BatchReplies, LeaderId, RaftLogId, RaftMembership, RaftSnapshot, RaftStoredMembership, SnapshotFile,
    TypeConfig,
};

pub(crate) use crate::consensus::published::Published;

/// The consensus thread handles this many records within a few milliseconds.
const FEW_RECORDS: usize = 2_048;

/// The newest snapshot that this process has loaded, written or installed. Shared with the builder.
#[derive(Clone, Default)]
struct Current(Arc<Mutex<Option<(AppliedPosition, SnapshotFile)>>>);

impl Current {
    fn get(&self) -> Option<(AppliedPosition, SnapshotFile)> {
        self.0.lock().expect("lock is not poisoned").clone()
    }

    /// Ignores an older snapshot, because the log may not continue from it.
    fn advance(&self, applied: AppliedPosition, file: SnapshotFile) {
        let mut current = self.0.lock().expect("lock is not poisoned");
        if current.as_ref().is_none_or(|(existing, _)| existing.position <= applied.position) {
            *current = Some((applied, file));
        }
    }
}

/// Implements openraft's state machine on [`State`].
pub struct StateMachine {
    state: Arc<State>,
    applied: AppliedPosition,
    began: Option<(Term, Revision)>,
    publish: watch::Sender<Published>,
    /// Declared after `publish`, for the order in which they are dropped.
    waker: Arc<Waker>,
    digest: StateDigest,
    digests: DigestHistory,
    pub(crate) store: StoreWriter,
    /// Makes `apply` finish in one poll, for a caller that may be cancelled.
    pub(crate) applies_inline: bool,
    snapshots: Snapshots,
    current: Current,
}

impl StateMachine {
    /// Returns a state machine that continues from `state` at position `applied`, the receiver of its published states,
    /// and the thread that persists the state. That thread ends after the state machine; a simulated host has none.
    pub fn new(
        state: State,
        applied: AppliedPosition,
        snapshots: Snapshots,
        current: Option<(AppliedPosition, SnapshotFile)>,
        store: Box<dyn StateStore>,
    ) -> (Self, watch::Receiver<Published>, Option<JoinHandle<()>>) {
        let state = Arc::new(state);
        let (publish, published) =
            watch::channel(Published { state: Arc::clone(&state), applied: applied.clone(), began: None });
        let (store, store_thread) = StoreWriter::start(store, Arc::clone(&published.borrow().state));

        let current = Current(Arc::new(Mutex::new(current)));
        let digest = StateDigest::compute(&state);
        let digests = DigestHistory::default();
        let machine = Self {
            state,
            applied,
            began: None,
            publish,
            digest,
            digests,
            store,
            applies_inline: false,
            waker: Arc::default(),
            snapshots,
            current,
        };
        machine.record_digest();
        (machine, published, store_thread)
    }

    pub(crate) fn digests(&self) -> DigestHistory {
        self.digests.clone()
    }

    pub(crate) fn wakeups(&self) -> Wakeups {
        self.waker.0.clone()
    }

    fn record_digest(&self) {
        if let Some(position) = self.applied.position {
            self.digests.push(position, &self.digest);
        }
    }

    /// Requests that the full state replace the store's contents. Until that completes, a restart loads the snapshot.
    pub fn keep_whole(&self) {
        self.store.update(Arc::clone(&self.state), self.applied.clone(), None);
    }

    /// Continues from the state of a snapshot. Cancel safe.
    pub(crate) async fn replace(&mut self, state: State, applied: AppliedPosition) {
        let copy = state.clone();
        self.digest = off_thread(move || StateDigest::compute(&copy)).await;
        (self.state, self.applied, self.began) = (Arc::new(state), applied, None);
        self.record_digest();
        self.publish();
        self.waker.wake_all();
        self.keep_whole();
    }

    fn publish(&self) -> Arc<State> {
        let state = Arc::clone(&self.state);
        self.publish.send_replace(Published {
            state: Arc::clone(&state),
            applied: self.applied.clone(),
            began: self.began,
        });
        state
    }

    /// Returns the index of the entry to apply next.
    pub(crate) fn next_index(&self) -> u64 {
        self.applied.position.map_or(0, |at| at.index + 1)
    }

    /// Applies entries and publishes the state. Returns the replies of each entry.
    pub(crate) async fn apply_all(&mut self, entries: Vec<stored::Entry>) -> Vec<BatchReplies> {
        let (mut changes, mut replies) = (Vec::new(), Vec::new());
        let next_key_revision = self.state.kv().revision() + 1;
        for entry in entries {
            // A long backlog must not keep the consensus thread from its connections.
            if !replies.is_empty() && !self.applies_inline {
                tokio::task::yield_now().await;
            }
            replies.push(self.apply_one(entry, &mut changes).await);
        }

        // Publish before waking, so that a woken reader finds the change. Both precede the replies to the proposers.
        let state = self.publish();
        let (waker, newest, is_large) = (Arc::clone(&self.waker), Arc::clone(&state), changes.len() > FEW_RECORDS);
        let wake = move || {
            waker.wake(&changes);
            waker.wake_keys(newest.kv(), next_key_revision);
            changes
        };
        let changes = if is_large && !self.applies_inline { off_thread(wake).await } else { wake() };

        // The replies do not wait for the store: the log has already made the entries durable.
        self.store.update(state, self.applied.clone(), Some(changes));
        replies
    }

    async fn apply_one(&mut self, entry: stored::Entry, changes: &mut Vec<RecordKey>) -> BatchReplies {
        let position = entry.position;
        // Record the revision at which a term begins. Sessions up to it belong to earlier terms (rule R4).
        if self.applied.position.is_none_or(|before| before.term < position.term) {
            self.began = Some((Term(position.term), self.state.revision()));
        }
        self.applied.position = Some(position);

        let replies = match entry.payload {
            Payload::Blank => BatchReplies::default(),
            Payload::Membership(membership) => {
                self.applied.membership = StoredMembership { at: Some(position), membership };
                info!(voters = ?self.applied.membership.membership.voters, "membership changed");
                BatchReplies::default()
            }
            Payload::Commands { at, requests, elapsed } => {
                let batch = Batch { at, elapsed, requests };
                // The batch is applied to a clone, so readers keep the previous state until the next one is published.
                let is_slow = !is_quick_batch(&self.state, &batch);
                let (term, digest) = (Term(position.term), self.digest);
                let (state, digest, replies, touched) = if is_slow && !self.applies_inline {
                    let before = self.state.clone();
                    off_thread(move || advance(&before, digest, term, batch)).await
                } else {
                    advance(&self.state, digest, term, batch)
                };
                (self.state, self.digest) = (state, digest);
                changes.extend(touched.objects.into_iter().chain(touched.queued));
                replies
            }
        };

        self.record_digest();
        replies
    }
}

/// Returns whether a batch is known to change few records, so that the consensus thread may apply it.
fn is_quick_batch(state: &State, batch: &Batch) -> bool {
    batch.requests.iter().all(|request| is_quick(state, &request.command))
        && !expires_more_replies(state, batch.elapsed, FEW_RECORDS)
}

fn is_quick(state: &State, command: &Command) -> bool {
    match command {
        Command::As { command, .. } | Command::Authorized { command, .. } | Command::FromHost { command, .. } => {
            is_quick(state, command)
        }
        Command::OpenSession { .. }
        | Command::Acquire(_)
        | Command::AcquireOpening { .. }
        | Command::Release { .. } => true,
        Command::EndSession { session } => state.session(*session).is_none_or(|session| session.leases.len() <= 1),
        _ => is_key_traffic(command) && !state.kv().may_take_long(command),
    }
}

pub(crate) fn may_take_long(state: &State, requests: &[Request]) -> bool {
    requests.iter().any(|request| state.kv().may_take_long(&request.command))
}

/// Runs work that blocks, or grows with the state, on another thread, so that it delays no heartbeat or renewal.
pub(crate) async fn off_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    joined(background::blocking(work)).await
}

/// Returns the result of a task, and passes on its panic.
pub(crate) async fn joined<T>(task: impl Future<Output = Result<T, JoinError>>) -> T {
    match task.await {
        Ok(result) => result,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // The runtime is shutting down.
        Err(_) => std::future::pending().await,
    }
}

/// Returns the state and its digest after a batch, with the replies and the changed records.
fn advance(
    before: &State,
    mut digest: StateDigest,
    term: Term,
    batch: Batch,
) -> (Arc<State>, StateDigest, BatchReplies, ChangedKeys) {
    let mut state = before.clone();
    let replies = apply_batch(&mut state, term, batch);
    let touched = ChangedKeys::take(&mut state);
    digest.update(before, &state, &touched.objects);
    (Arc::new(state), digest, replies, touched)
}

/// Applies the requests of one log entry.
pub(crate) fn apply_batch(state: &mut State, term: Term, batch: Batch) -> BatchReplies {
    let mut replies = Vec::with_capacity(batch.requests.len());
    for request in batch.requests {
        let revision = state.revision().next();
        let applied = state.apply(&Entry { revision, term, at: batch.at, elapsed: batch.elapsed, request });
        for event in &applied.events {
            debug!(%revision, ?event, "applied");
        }
        replies.push((applied.revision, applied.reply));
    }
    BatchReplies { replies }
}

fn snapshot(applied: &AppliedPosition, file: SnapshotFile) -> RaftSnapshot {
    let (last_log_id, last_membership) = (applied.position.map(Into::into), applied.membership.clone().into());
    Snapshot { meta: SnapshotMeta { last_log_id, last_membership }, snapshot: file }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<RaftLogId>, RaftStoredMembership)> {
        Ok((self.applied.position.map(Into::into), self.applied.membership.clone().into()))
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        let entries = entries.map_ok(|(entry, responder)| (stored::Entry::from(entry), responder));
        let (entries, responders): (Vec<_>, Vec<_>) = entries.try_collect().await?;
        for (replies, responder) in self.apply_all(entries).await.into_iter().zip(responders) {
            if let Some(responder) = responder {
                responder.send(replies);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder {
            state: self.state.clone(),
            applied: self.applied.clone(),
            snapshots: self.snapshots.clone(),
            current: self.current.clone(),
        }
    }

    async fn install_snapshot(
        &mut self,
        _: &SnapshotMeta<LeaderId, RaftMembership>,
        snapshot: SnapshotFile,
    ) -> io::Result<()> {
        // Read the whole file before adopting it, so that a corrupt snapshot never displaces a good one.
        let (snapshots, path) = (self.snapshots.clone(), snapshot.path.clone());
        let read = background::blocking(move || match snapshots.swap_received(None) {
            Some((received, head, state)) if received == path => Ok((head, state)),
            _ => snapshots.read(&path),
        });
        let (head, state) = read.await?.map_err(io::Error::other)?;
        let (snapshots, applied) = (self.snapshots.clone(), head.applied.clone());
        let file = off_thread(move || snapshots.adopt(&snapshot.path, &applied)).await?;

        assert!(
            state.revision() >= self.state.revision() || self.state.revision() == Revision(0),
            "a snapshot must not be older than the applied state"
        );

        // The state changes last. Until the store has caught up, a restart loads the adopted file.
        info!(revision = %state.revision(), "installed a snapshot");
        self.current.advance(head.applied.clone(), file);
        self.replace(state, head.applied).await;
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<RaftSnapshot>> {
        // Snapshots that were received but not installed may have displaced the file. Otherwise a newer one is ignored:
        // the start has found it damaged, and openraft would install it.
        let Some((_, SnapshotFile { path, .. })) = self.current.get() else { return Ok(None) };
        let snapshots = self.snapshots.clone();
        let successor = move || if path.exists() { Ok(None) } else { snapshots.newest_head() };
        if let Ok(Some((file, head))) = off_thread(successor).await {
            self.current.advance(head.applied, file);
        }
        Ok(self.current.get().map(|(applied, file)| snapshot(&applied, file)))
    }
}

/// The retry interval for a snapshot that failed for lack of disk space.
const SNAPSHOT_RETRY: Duration = Duration::from_secs(1);

/// Writes a point-in-time snapshot while entries continue to be applied.
pub struct Builder {
    state: Arc<State>,
    applied: AppliedPosition,
    snapshots: Snapshots,
    current: Current,
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> io::Result<RaftSnapshot> {
        let mut has_warned = false;
        let file = loop {
            let (state, applied, snapshots) = (self.state.clone(), self.applied.clone(), self.snapshots.clone());
            match background::blocking(move || snapshots.write(&state, &applied)).await? {
                Ok(file) => break file,
                // An error would stop the core. Waiting is harmless: the log is retained, and purged once there is
                // space.
                Err(error) if error.is_for_room() => {
                    if !std::mem::replace(&mut has_warned, true) {
                        warn!(%error, "{}: not enough disk space for a snapshot; retrying until space is freed", Code::DiskFull);
                    }
                    sleep(SNAPSHOT_RETRY).await;
                }
                Err(error) => return Err(io::Error::other(error)),
            }
        };

        info!(revision = %self.state.revision(), bytes = file.size, "wrote a snapshot");
        self.current.advance(self.applied.clone(), file.clone());
        Ok(snapshot(&self.applied, file))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stored::LogPosition;

    #[tokio::test]
    async fn snapshot_waits_for_disk_space() {
        let dir = tempfile::tempdir().expect("a directory");
        let snapshots = Snapshots::open(dir.path(), 5).expect("opened").full_disk_once();
        let mut builder = Builder {
            state: Arc::default(),
            applied: at(3),
            snapshots: snapshots.clone(),
            current: Current::default(),
        };
        let built = builder.build_snapshot().await.expect("built once there is space");
        assert_eq!(built.meta.last_log_id.map(|at| at.index), Some(3));
        assert_eq!(snapshots.newest().expect("readable").expect("present").1.applied, at(3));
    }

    #[test]
    fn a_batch_that_expires_many_replies_leaves_the_consensus_thread() {
        use leaseward_state::{ClusterMillis, RequestKey, UnixMillis};
        let batch = |elapsed, count: usize| {
            let open = |sequence| Request {
                key: Some(RequestKey { client: 1, sequence }),
                ..Command::OpenSession { name: "a".into(), ttl_ms: 10_000 }.into()
            };
            Batch {
                at: UnixMillis(0),
                elapsed: ClusterMillis(elapsed),
                requests: (0..count as u64).map(open).collect(),
            }
        };
        let mut state = State::default();
        apply_batch(&mut state, Term(1), batch(0, FEW_RECORDS + 1));
        assert!(is_quick_batch(&state, &batch(1_000, 1)) && !is_quick_batch(&state, &batch(600_000, 1)));
        assert!(!is_quick(&state, &Command::CloseSessions { term: Term(1), sessions: Vec::new() }));
    }

    fn at(index: u64) -> AppliedPosition {
        AppliedPosition { position: Some(LogPosition { term: 1, node: 1, index }), ..AppliedPosition::default() }
    }
}
