//! Batches proposals into log entries on the leader.
//!
//! One entry carries the waiting commands while the next batch is collected, so throughput does not depend on the
//! latency of one commit.
//!
//! Invariants:
//! - Every proposal that may be retried carries an idempotency key, so it is applied once.
//! - The leader's internal commands are never forwarded (rule R5).
//! - The leader applies the command that its followers decode.
//! - A missing response means an unknown outcome, never a refusal.
//! - An entry that the core never responds to does not hold an in-flight slot forever.

use std::sync::Arc;

use leaseward_os::spawn;
use leaseward_state::command::is_key_traffic;
use leaseward_state::propose::{Committed, NotCommitted};
use leaseward_state::{Code, Command, Failure, Request, UnixMillis};
use openraft::ServerState;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::metrics::RaftServerMetrics;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};
use tracing::debug;

use crate::codec;
use crate::consensus::Raft;
use crate::consensus::cluster_time::ClusterTime;
use crate::limits::{
    BATCH_BYTES_MAX, BATCH_COMMANDS_MAX, BATCH_LINGER, BATCHES_IN_FLIGHT_MAX, DEPOSED_RESULTS_TIMEOUT,
    PROPOSAL_WAITS_MAX, PROPOSALS_WAITING_MAX, PROPOSALS_WITHOUT_TIMEOUT_MAX,
};
use crate::runtime::clock;
use crate::timings::CommitTimes;
use crate::types::{Batch, BatchReplies, TypeConfig};

type Respond = oneshot::Sender<Result<Committed, NotCommitted>>;

struct Proposal {
    request: Request,
    size: usize,
    since: Instant,
    respond: Respond,
}

/// A log that accepts batches.
pub(crate) trait Append: Clone + Send + Sync + 'static {
    /// Commits and applies a batch. Returns the index of its entry, and its replies.
    fn append(&self, batch: Batch) -> impl Future<Output = Result<(u64, BatchReplies), NotCommitted>> + Send;
}

/// Batches proposals into log entries.
#[derive(Clone)]
pub struct Batcher {
    priority: mpsc::Sender<Proposal>,
    normal: mpsc::Sender<Proposal>,
    keys: mpsc::Sender<Proposal>,
    slots: Arc<Semaphore>,
    pub(crate) times: CommitTimes,
}

impl Batcher {
    pub(crate) fn start(log: impl Append, time: ClusterTime) -> Self {
        let (batcher, queue) = Self::queue();
        spawn(run(log, time, queue, Arc::clone(&batcher.slots)));
        batcher
    }

    fn queue() -> (Self, Queue) {
        let [(priority, priority_queue), (normal, normal_queue), (keys, keys_queue)] =
            [PROPOSALS_WAITING_MAX; 3].map(mpsc::channel);
        let slots = Arc::new(Semaphore::new(BATCHES_IN_FLIGHT_MAX));
        (
            Self { priority, normal, keys, slots, times: CommitTimes::default() },
            Queue { priority: priority_queue, normal: normal_queue, keys: keys_queue, held_back: None },
        )
    }

    /// Waits for the batches in flight, and holds back new ones until the guard is dropped. Cancel safe.
    pub(crate) async fn pause(&self) -> OwnedSemaphorePermit {
        let slots = Arc::clone(&self.slots).acquire_many_owned(BATCHES_IN_FLIGHT_MAX as u32);
        slots.await.expect("the semaphore is never closed")
    }

    /// Proposes on this node, as the leader. Dropping the future leaves the outcome unknown. The core may never
    /// respond, so callers set a deadline.
    pub(crate) async fn submit(&self, request: Request) -> Result<Committed, NotCommitted> {
        let request = as_decoded(request)?;
        let size = codec::encoded_len(&request);
        let (respond, response) = oneshot::channel();
        let queue = match &request.command {
            command if is_key_traffic(command) => &self.keys,
            command if has_priority(command) => &self.priority,
            _ => &self.normal,
        };

        // A full queue refuses at once: the command is then known not to be in the log. After it is queued, a dropped
        // sender means an unknown outcome.
        let (since, is_acquire) = (Instant::now(), acquires(&request.command));
        queue.try_send(Proposal { request, size, since, respond }).map_err(|_| overloaded())?;
        let _timer = self.times.start(since, is_acquire);
        response.await.unwrap_or(Err(NotCommitted::Unknown))
    }
}

fn acquires(command: &Command) -> bool {
    match command {
        Command::As { command, .. } | Command::Authorized { command, .. } | Command::FromHost { command, .. } => {
            acquires(command)
        }
        Command::Atomic { commands, .. } => commands.iter().any(acquires),
        _ => matches!(command, Command::Acquire { .. } | Command::AcquireOpening { .. }),
    }
}

/// Returns whether a command precedes the others and is never refused for having waited. These are the leader's own
/// commands, such as session expiries and placements, and the reports that free a server's place.
pub(crate) fn has_priority(command: &Command) -> bool {
    match command {
        Command::As { command, .. } | Command::Authorized { command, .. } | Command::FromHost { command, .. } => {
            has_priority(command)
        }
        Command::Service(service) if service.is_report() => true,
        _ if leaseward_state::service::ReplicaAction::is_report(command) => true,
        _ => command.is_internal() || matches!(command, Command::ReportServer { .. }),
    }
}

pub(crate) fn overloaded() -> NotCommitted {
    NotCommitted::Rejected("too many proposals are queued".into())
}

/// The proposals that wait for a batch.
struct Queue {
    /// See [`has_priority`].
    priority: mpsc::Receiver<Proposal>,
    normal: mpsc::Receiver<Proposal>,
    /// Served last, so that a flood of writes to keys delays no session, lease or report.
    keys: mpsc::Receiver<Proposal>,
    /// The next proposal, if it was already received or did not fit the last entry.
    held_back: Option<Proposal>,
}

impl Queue {
    /// Waits for a proposal. Returns false once the queue is closed. Cancel safe.
    async fn wait(&mut self) -> bool {
        if self.held_back.is_none() {
            self.held_back = tokio::select! {
                biased;
                priority = self.priority.recv() => priority,
                normal = self.normal.recv() => normal,
                keys = self.keys.recv() => keys,
            };
        }
        self.held_back.is_some()
    }

    /// Returns the next queued proposal. Under overload, serving the whole queue would make every proposal late. So
    /// abandoned proposals are skipped, and those that have waited too long are refused.
    fn next(&mut self) -> Option<Proposal> {
        loop {
            let next = self.held_back.take().or_else(|| self.priority.try_recv().ok());
            let next = next.or_else(|| self.normal.try_recv().ok()).or_else(|| self.keys.try_recv().ok())?;

            // The leader's own commands and the reports are never skipped or refused.
            if has_priority(&next.request.command) {
                return Some(next);
            }
            if next.respond.is_closed() {
                continue;
            }
            let queue = if is_key_traffic(&next.request.command) { &self.keys } else { &self.normal };
            if queue.len() < PROPOSALS_WITHOUT_TIMEOUT_MAX || next.since.elapsed() < PROPOSAL_WAITS_MAX {
                return Some(next);
            }
            next.respond.send(Err(overloaded())).ok();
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

async fn run(log: impl Append, time: ClusterTime, mut queue: Queue, slots: Arc<Semaphore>) {
    loop {
        if !queue.wait().await {
            return;
        }

        // Each entry has a fixed cost on every node, so the next one waits briefly for the one in flight.
        drop(timeout(BATCH_LINGER, slots.acquire_many(BATCHES_IN_FLIGHT_MAX as u32)).await);
        // The slot comes first, so that the batch includes the proposals that arrive during the wait.
        let slot = Arc::clone(&slots).acquire_owned().await.expect("the semaphore is never closed");
        let batch = queue.gather();
        if batch.is_empty() {
            continue;
        }

        // The task holds the slot until the entry is applied or has failed, which bounds the entries in flight.
        let (log, time) = (log.clone(), time.clone());
        spawn(async move {
            commit(&log, &time, batch).await;
            drop(slot);
        });
    }
}

async fn commit(log: &impl Append, time: &ClusterTime, batch: Vec<Proposal>) {
    let (requests, responds): (Vec<_>, Vec<_>) =
        batch.into_iter().map(|proposal| (proposal.request, proposal.respond)).unzip();
    // The times are part of the entry, so that every node applies the batch with the same clock readings.
    let data = Batch { at: UnixMillis(clock::wall_millis()), elapsed: time.now(), requests };
    match log.append(data).await {
        Ok((_, replies)) => send_replies(responds, replies),
        Err(outcome) => responds.into_iter().for_each(|respond| drop(respond.send(Err(outcome.clone())))),
    }
}

/// Appends a batch to the Raft log.
pub(crate) async fn append_to(raft: &Raft, data: Batch) -> Result<(u64, BatchReplies), NotCommitted> {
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
                // The core has refused the batch. Any other error leaves an entry that a later leader may commit.
                RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => NotCommitted::NoLeader,
                _ => NotCommitted::Unknown,
            };
            debug!(%error, "a batch was not committed");
            Err(outcome)
        }
    }
}

/// Completes shortly after this node loses its current leadership. The core responds only when an entry is applied or
/// discarded, which needs contact with the next leader. While the node leads, entries wait for a quorum without a
/// timeout, so an isolated leader appends at most one per slot. Cancel safe.
async fn deposed(raft: &Raft) {
    // These metrics do not change with each entry.
    let mut metrics = raft.server_metrics();
    let leader_vote =
        |metrics: &RaftServerMetrics<TypeConfig>| (metrics.state == ServerState::Leader).then_some(metrics.vote);
    let began = leader_vote(&metrics.borrow_and_update());
    if began.is_some() {
        metrics.wait_for(|now| leader_vote(now) != began).await.ok();
    }
    sleep(DEPOSED_RESULTS_TIMEOUT).await;
}

fn send_replies(responds: Vec<Respond>, results: BatchReplies) {
    debug_assert_eq!(responds.len(), results.replies.len(), "each command has one reply");
    for (respond, (revision, reply)) in responds.into_iter().zip(results.replies) {
        respond.send(Ok(Committed { revision, reply })).ok();
    }
}

/// Returns a request as the other nodes will read it. Some live values share their stored form with another
/// (`leaseward_state::format`), and a leader that applied the one it was given could diverge. Key traffic has none.
fn as_decoded(request: Request) -> Result<Request, NotCommitted> {
    if is_key_traffic(&request.command) {
        return Ok(request);
    }
    codec::decode("command", &codec::encode(&request)).map_err(|_| {
        Failure::coded(Code::Invalid, "the command has a value that no node could read back from the log").into()
    })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::time::Duration;

    use leaseward_state::command::ServerReport;
    use leaseward_state::config::links::Links;
    use leaseward_state::config::spec::SetSpec;
    use leaseward_state::{FencingToken, ServerName, SessionId, Term};

    use super::*;

    fn ordinary(number: u64) -> Request {
        Command::EndSession { session: SessionId(number) }.into()
    }

    fn internal() -> Request {
        Command::CloseSessions { term: Term(1), sessions: Vec::new() }.into()
    }

    fn server_report() -> Request {
        let server = ServerName::new("s").expect("a name");
        Command::ReportServer { server, token: FencingToken(1), report: ServerReport::Absent }.into()
    }

    /// More proposals are queued than fit one entry, for longer than the limit.
    #[tokio::test(start_paused = true)]
    async fn overload_refuses_old_proposals_and_serves_priority_commands_first() {
        let (batcher, mut queue) = Batcher::queue();
        let submit = |request| {
            let batcher = batcher.clone();
            tokio::spawn(async move { batcher.submit(request).await })
        };
        let abandoned = submit(ordinary(0));
        let old: Vec<_> =
            (0..PROPOSALS_WITHOUT_TIMEOUT_MAX as u64).map(|number| submit(ordinary(1 + number))).collect();
        tokio::time::sleep(Duration::from_millis(1)).await;
        abandoned.abort();
        tokio::time::sleep(PROPOSAL_WAITS_MAX).await;
        let new: Vec<_> =
            (0..PROPOSALS_WITHOUT_TIMEOUT_MAX as u64).map(|number| submit(ordinary(10_000 + number))).collect();
        let report = submit(server_report());
        let expiry = submit(internal());
        tokio::time::sleep(PROPOSAL_WAITS_MAX / 2).await;

        let batch = queue.gather();
        assert_eq!((batch.len(), &batch[0].request), (BATCH_COMMANDS_MAX, &server_report()));
        assert_eq!((&batch[1].request, &batch[2].request), (&internal(), &ordinary(10_000)));
        for refused in old {
            assert_matches!(refused.await, Ok(Err(NotCommitted::Rejected(_))));
        }
        drop((new, report, expiry));
    }

    #[tokio::test(start_paused = true)]
    async fn writes_to_keys_yield_to_later_commands() {
        let (batcher, mut queue) = Batcher::queue();
        let keys = Request::from(Command::from(leaseward_state::kv::KvCommand::Revoke { id: 1 }));
        let mut all = Box::pin(futures_util::future::join(batcher.submit(keys.clone()), batcher.submit(ordinary(1))));
        assert!(timeout(Duration::from_millis(1), &mut all).await.is_err());
        assert!(queue.gather().into_iter().map(|proposal| proposal.request).eq([ordinary(1), keys]));
    }

    #[tokio::test(start_paused = true)]
    async fn short_queue_is_served_after_a_stall() {
        let (batcher, mut queue) = Batcher::queue();
        let waits = tokio::spawn(async move { batcher.submit(ordinary(1)).await });
        tokio::time::sleep(PROPOSAL_WAITS_MAX * 2).await;
        assert!(queue.wait().await);
        assert_eq!(queue.gather().len(), 1);
        assert_matches!(waits.await, Ok(Err(NotCommitted::Unknown)), "the batch was dropped");
    }

    #[test]
    fn leader_applies_the_command_that_followers_decode() {
        let put = |spec: SetSpec| Command::PutSet { set: "app".parse().unwrap(), spec: spec.into(), if_version: None };
        let given = put(SetSpec { ignore: vec!["links//any".into()], ..SetSpec::default() });
        assert_eq!(as_decoded(given.into()).unwrap().command, put(SetSpec { links: Links::Any, ..SetSpec::default() }));
    }
}
