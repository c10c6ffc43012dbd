//! Batches proposals into log entries on the leader.
//!
//! One entry carries the waiting commands while the next batch is collected, so throughput does not depend on the
//! latency of one commit.
//!
//! Invariants:
//! - Every proposal that may be retried carries an idempotency key, so it is applied once.
//! - The leader's internal commands are never forwarded (rule R5).
//! - A missing response means an unknown outcome, never a refusal.
//! - An entry that the core never responds to does not hold an in-flight slot forever.

use std::sync::Arc;

use leaseward_state::propose::{Committed, NotCommitted};
use leaseward_state::{Command, Request, UnixMillis};
use openraft::ServerState;
use openraft::error::{ClientWriteError, RaftError};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};
use tracing::debug;

use crate::codec;
use crate::consensus::cluster_time::ClusterTime;
use crate::limits::{
    BATCH_BYTES_MAX, BATCH_COMMANDS_MAX, BATCH_LINGER, BATCHES_IN_FLIGHT_MAX, DEPOSED_ANSWERS_WITHIN,
    PROPOSAL_WAITS_MAX, PROPOSALS_PATIENT_MAX, PROPOSALS_WAITING_MAX,
};
use crate::runtime::clock;
use crate::timings::CommitTimes;
use crate::types::{Batch, BatchReplies, Metrics, Raft};

type Respond = oneshot::Sender<Result<Committed, NotCommitted>>;

struct Proposal {
    request: Request,
    size: usize,
    since: Instant,
    respond: Respond,
}

/// A log that takes batches.
pub(crate) trait Append: Clone + Send + Sync + 'static {
    /// Commits and applies a batch. Returns the index of its entry, and its replies.
    fn append(&self, batch: Batch) -> impl Future<Output = Result<(u64, BatchReplies), NotCommitted>> + Send;
}

/// Gathers proposals into entries.
#[derive(Clone)]
pub struct Batcher {
    first: mpsc::Sender<Proposal>,
    others: mpsc::Sender<Proposal>,
    turns: Arc<Semaphore>,
    pub(crate) times: CommitTimes,
}

impl Batcher {
    pub(crate) fn start(log: impl Append, time: ClusterTime) -> Self {
        let (batcher, queue) = Self::queue();
        tokio::spawn(run(log, time, queue, Arc::clone(&batcher.turns)));
        batcher
    }

    fn queue() -> (Self, Queue) {
        let ((first, first_queue), (others, others_queue)) =
            (mpsc::channel(PROPOSALS_WAITING_MAX), mpsc::channel(PROPOSALS_WAITING_MAX));
        let turns = Arc::new(Semaphore::new(BATCHES_IN_FLIGHT_MAX));
        (
            Self { first, others, turns, times: CommitTimes::default() },
            Queue { first: first_queue, others: others_queue, held_back: None },
        )
    }

    /// Waits for what is under way, and holds back what comes until the guard is dropped. Cancel safe.
    pub(crate) async fn pause(&self) -> OwnedSemaphorePermit {
        let turns = Arc::clone(&self.turns).acquire_many_owned(BATCHES_IN_FLIGHT_MAX as u32);
        turns.await.expect("the semaphore is never closed")
    }

    /// Returns the answer of this node as the leader. Dropping the future leaves the outcome unknown; so does a core
    /// that never answers, so callers set a deadline.
    pub(crate) async fn submit(&self, request: Request) -> Result<Committed, NotCommitted> {
        let size = codec::encoded_len(&request);
        let (respond, answer) = oneshot::channel();
        let queue = if comes_first(&request.command) { &self.first } else { &self.others };
        let (since, is_acquire) = (Instant::now(), acquires(&request.command));
        queue.try_send(Proposal { request, size, since, respond }).map_err(|_| too_many())?;
        let _timer = self.times.start(since, is_acquire);
        answer.await.unwrap_or(Err(NotCommitted::Unknown))
    }
}

fn acquires(command: &Command) -> bool {
    match command {
        Command::As { command, .. } | Command::Authorized { command, .. } => acquires(command),
        Command::Atomic { commands, .. } => commands.iter().any(acquires),
        _ => matches!(command, Command::Acquire { .. } | Command::AcquireOpening { .. }),
    }
}

/// However much others ask for, these come first, and none is refused for having waited: the leader's own (ends of sessions,
/// placements), and what became of servers, which frees their places.
fn comes_first(command: &Command) -> bool {
    match command {
        Command::As { command, .. } | Command::Authorized { command, .. } => comes_first(command),
        Command::Service(service) if service.is_report() => true,
        _ => command.is_internal() || matches!(command, Command::ReportServer { .. }),
    }
}

fn too_many() -> NotCommitted {
    NotCommitted::Overloaded("too many proposals are queued".into())
}

/// What waits for its turn.
struct Queue {
    /// See [`comes_first`].
    first: mpsc::Receiver<Proposal>,
    others: mpsc::Receiver<Proposal>,
    /// What did not fit the last entry.
    held_back: Option<Proposal>,
}

impl Queue {
    /// Waits until there is something. Returns false if nothing will come any more. Cancel safe.
    async fn wait(&mut self) -> bool {
        if self.held_back.is_none() {
            self.held_back = tokio::select! {
                biased;
                first = self.first.recv() => first,
                other = self.others.recv() => other,
            };
        }
        self.held_back.is_some()
    }

    /// Returns what comes next, if it is there. Where more comes than can be done, what was done last would be late for everybody:
    /// so what nobody waits for any more is left out, and who waited for long is told at once that nothing was done.
    fn next(&mut self) -> Option<Proposal> {
        loop {
            let next = self.held_back.take().or_else(|| self.first.try_recv().ok());
            let next = next.or_else(|| self.others.try_recv().ok())?;
            if comes_first(&next.request.command) {
                return Some(next);
            }
            if next.respond.is_closed() {
                continue;
            }
            if self.others.len() < PROPOSALS_PATIENT_MAX || next.since.elapsed() < PROPOSAL_WAITS_MAX {
                return Some(next);
            }
            next.respond.send(Err(too_many())).ok();
        }
    }

    /// Returns the commands of the next entry.
    fn gather(&mut self) -> Vec<Proposal> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        while batch.len() < BATCH_COMMANDS_MAX
            && let Some(next) = self.next()
        {
            bytes += next.size;
            if !batch.is_empty() && bytes > BATCH_BYTES_MAX {
                self.held_back = Some(next);
                break;
            }
            batch.push(next);
        }
        batch
    }
}

async fn run(log: impl Append, time: ClusterTime, mut queue: Queue, turns: Arc<Semaphore>) {
    loop {
        if !queue.wait().await {
            return;
        }
        // Each entry has a fixed cost on every node, so the next one waits briefly for the one in flight.
        drop(timeout(BATCH_LINGER, turns.acquire_many(BATCHES_IN_FLIGHT_MAX as u32)).await);
        // First the turn, then the batch: whoever comes while we wait is in it.
        let turn = Arc::clone(&turns).acquire_owned().await.expect("the semaphore is never closed");
        let batch = queue.gather();
        if batch.is_empty() {
            continue;
        }
        let (log, time) = (log.clone(), time.clone());
        tokio::spawn(async move {
            commit(&log, &time, batch).await;
            drop(turn);
        });
    }
}

async fn commit(log: &impl Append, time: &ClusterTime, batch: Vec<Proposal>) {
    let (requests, responds): (Vec<_>, Vec<_>) =
        batch.into_iter().map(|proposal| (proposal.request, proposal.respond)).unzip();
    let data = Batch { at: UnixMillis(clock::wall_millis()), elapsed: time.now(), requests };
    match log.append(data).await {
        Ok((_, replies)) => answer(responds, replies),
        Err(outcome) => responds.into_iter().for_each(|respond| drop(respond.send(Err(outcome.clone())))),
    }
}

/// Appends a batch to the Raft log.
pub(crate) async fn append_to(raft: &Raft, data: Batch) -> Result<(u64, BatchReplies), NotCommitted> {
    let before = standing(raft);
    let written = tokio::select! {
        biased;
        written = raft.client_write(data) => written,
        () = deposed(raft) => {
            debug!("timed out waiting for the result of a batch after losing leadership");
            return Err(NotCommitted::Unknown);
        }
    };
    match written {
        Ok(response) => Ok((response.log_id.index, response.data)),
        Err(error) => {
            let outcome = match &error {
                // A leader's entry may have been cut off here, and stand in the log of one who leads later. Who did not lead
                // before, and is in the same term still, did not lead meanwhile either.
                RaftError::<_, ClientWriteError<_, _>>::APIError(ClientWriteError::ForwardToLeader(_))
                    if !before.0 && standing(raft) == before =>
                {
                    NotCommitted::NoLeader
                }
                _ => NotCommitted::Unknown,
            };
            debug!(%error, "a batch was not committed");
            Err(outcome)
        }
    }
}

/// Returns whether this node leads, and the term, as the core said last.
fn standing(raft: &Raft) -> (bool, u64) {
    let metrics = raft.metrics();
    let metrics = metrics.borrow();
    (metrics.state == ServerState::Leader, metrics.current_term)
}

/// Returns some time after this node ceased to lead in the term in which it leads now. The core answers for an entry when
/// that is applied or cut off; a leader that comes back by a snapshot does neither with what only it had. While it leads,
/// its entries wait for a quorum as long as that takes, so that a lonely leader appends no more than its turns. Cancel safe.
async fn deposed(raft: &Raft) {
    let mut metrics = raft.metrics();
    let reign = |metrics: &Metrics| (metrics.state == ServerState::Leader).then_some(metrics.current_term);
    let began = reign(&metrics.borrow_and_update());
    if began.is_some() {
        metrics.wait_for(|now| reign(now) != began).await.ok();
    }
    sleep(DEPOSED_ANSWERS_WITHIN).await;
}

fn answer(responds: Vec<Respond>, answers: BatchReplies) {
    debug_assert_eq!(responds.len(), answers.replies.len(), "each command has one reply");
    for (respond, (revision, reply)) in responds.into_iter().zip(answers.replies) {
        respond.send(Ok(Committed { revision, reply })).ok();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use leaseward_state::command::ServerReport;
    use leaseward_state::{FencingToken, ServerName, SessionId, Term};

    use super::*;

    fn others(number: u64) -> Request {
        Command::EndSession { session: SessionId(number) }.into()
    }

    fn own() -> Request {
        Command::CloseSessions { term: Term(1), sessions: Vec::new() }.into()
    }

    fn ended() -> Request {
        let server = ServerName::new("s").expect("a name");
        Command::ReportServer { server, token: FencingToken(1), report: ServerReport::Absent }.into()
    }

    /// More waits than one entry takes, for longer than anybody waits.
    #[tokio::test(start_paused = true)]
    async fn beyond_what_can_be_done_who_waited_for_long_is_refused_and_what_frees_others_comes_first() {
        let (batcher, mut queue) = Batcher::queue();
        let ask = |request| {
            let batcher = batcher.clone();
            tokio::spawn(async move { batcher.submit(request).await })
        };
        let gone = ask(others(0));
        let old: Vec<_> = (0..PROPOSALS_PATIENT_MAX as u64).map(|number| ask(others(1 + number))).collect();
        tokio::time::sleep(Duration::from_millis(1)).await;
        gone.abort();
        tokio::time::sleep(PROPOSAL_WAITS_MAX).await;
        let new: Vec<_> = (0..PROPOSALS_PATIENT_MAX as u64).map(|number| ask(others(10_000 + number))).collect();
        let of_a_server = ask(ended());
        let leaders = ask(own());
        tokio::time::sleep(PROPOSAL_WAITS_MAX / 2).await;

        let first = queue.gather();
        assert_eq!((first.len(), &first[0].request), (BATCH_COMMANDS_MAX, &ended()));
        assert_eq!((&first[1].request, &first[2].request), (&own(), &others(10_000)));
        for refused in old {
            assert!(matches!(refused.await, Ok(Err(NotCommitted::Overloaded(_)))));
        }
        drop((new, of_a_server, leaders));
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_that_stood_still_does_what_waited_meanwhile() {
        let (batcher, mut queue) = Batcher::queue();
        let waits = tokio::spawn(async move { batcher.submit(others(1)).await });
        tokio::time::sleep(PROPOSAL_WAITS_MAX * 2).await;
        assert!(queue.wait().await);
        assert_eq!(queue.gather().len(), 1);
        assert!(matches!(waits.await, Ok(Err(NotCommitted::Unknown))), "nobody committed it");
    }
}
