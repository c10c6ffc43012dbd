//! One term as the leader: writes entries and beats, one statement at a time.
//!
//! Invariants:
//! - R2: a caller is confirmed only by a statement that started after its call. The term is announced only after the
//!   inherited log and the term's first entry are applied.
//! - R5 and R6: any error or timeout ends the term. The next term fences a statement that is still in flight.
//! - Renewals wait for the next beat, so an idle cluster's load does not depend on the number of sessions.
//! - A renewal does not wait behind queued entries: the next one confirms it. Nor does it wait for an entry that
//!   is slow to apply. A read does, because a follower may have applied that entry already.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use leaseward_os::TaskSet;
use leaseward_postgres::{DatabaseError, Leadership, Tables};
use leaseward_state::Term;
use leaseward_state::propose::NotCommitted;
use openraft::ServerState;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout, timeout_at};
use tracing::info;

use super::applier::encode;
use super::catch_up::{Fault, catch_up};
use super::{DatabaseLog, Job, Write, beat, members, push, snapshots};
use crate::consensus::confirm::Waiter;
use crate::stored::{Entry, LogPosition, Payload};
use crate::types::{Batch, BatchReplies};

/// A session whose TTL is shorter than this many beats cannot wait for the next one.
const SHORT_TTL_BEATS: u128 = 20;

/// A term in which this node leads. Dropping it ends the term.
struct Leader<'a> {
    log: &'a DatabaseLog,
    tables: &'a mut Tables,
    leadership: Leadership,
    last: LogPosition,
    jobs: mpsc::UnboundedReceiver<Job>,
    /// Jobs that were deferred behind renewals. They precede those in `jobs`.
    deferred: VecDeque<Job>,
    /// The callers that the next statement confirms.
    waiting: Vec<Waiter>,
}

/// Leads in a term that this node has just won, with a log that ends at `last_index`. Returns `Ok` once deposed.
pub(super) async fn lead(
    log: &Arc<DatabaseLog>,
    tables: &mut Tables,
    leadership: Leadership,
    last_index: u64,
) -> Result<(), Fault> {
    // The takeover's commit has made the rest of the log durable.
    while log.applier.index() < last_index {
        catch_up(log, tables, last_index).await?;
    }
    let is_voter = log.metrics.borrow().membership_config.membership().voter_ids().any(|id| id == leadership.leader);
    let Some(last) = log.applier.applied().filter(|_| is_voter) else { return Ok(()) };

    let (queue, jobs) = mpsc::unbounded_channel();
    // A statement that lost against the takeover holds the row until it has committed too.
    tables.set_attempt_timeout(log.statement_timeout(2));
    let mut leader = Leader { log, tables, leadership, last, jobs, deferred: VecDeque::new(), waiting: Vec::new() };
    if leader.append(Payload::Blank).await?.is_none() {
        return Ok(());
    }

    *log.jobs.lock().expect("lock is not poisoned") = Some(queue);
    log.health.record_success();
    log.metrics.send_modify(|metrics| {
        (metrics.current_term, metrics.current_leader) = (leadership.term, Some(leadership.leader));
        (metrics.state, metrics.replication) = (ServerState::Leader, Some(BTreeMap::new()));
    });
    log.node.leadership.send_replace(Some(Term(leadership.term)));
    info!(term = leadership.term, "this node is the leader");

    let mut tasks = TaskSet::new();
    tasks.spawn(push::run(Arc::clone(log), leadership));
    tasks.spawn(snapshots::compact(Arc::clone(log), leadership, leader.last.index));
    Ok(leader.serve().await?)
}

impl Leader<'_> {
    async fn serve(&mut self) -> Result<(), DatabaseError> {
        let mut was_slow = false;
        loop {
            self.tables.set_attempt_timeout(self.log.statement_timeout(1));
            let due = Instant::now() + beat(self.log.node.settings.timing);
            let (mut write, mut is_urgent) = (None, false);
            // Collect callers until a write arrives, an urgent caller is waiting, or the next beat is due.
            while write.is_none() && !(is_urgent && self.jobs.is_empty()) {
                let job = match self.deferred.pop_front() {
                    None => timeout_at(due, self.jobs.recv()).await.ok().flatten(),
                    job => job,
                };
                match job {
                    Some(Job::Confirm(waiter)) => {
                        is_urgent = is_urgent || was_slow || self.is_urgent(&waiter);
                        self.waiting.push(waiter);
                    }
                    Some(Job::Write(content, done)) => match self.payload(content) {
                        Ok(payload) => write = Some((payload, done)),
                        Err(reason) => drop(done.send(Err(NotCommitted::Rejected(reason.into())))),
                    },
                    Some(Job::Snapshot(observed, index, chunk_count)) => {
                        self.tables.switch_snapshot(&observed, index, chunk_count).await?;
                    }
                    None => break,
                }
            }

            // Only a statement that starts after a call may confirm it (R2), so gather the callers first.
            self.gather_waiters();
            let sent = Instant::now();
            if let Some((payload, done)) = write {
                let Some(replies) = self.append(payload).await? else { return Ok(()) };
                done.send(Ok((self.last.index, replies))).ok();
            } else if !self.tables.confirm(self.leadership, self.last.index).await? {
                return Ok(());
            }

            was_slow = sent.elapsed() > beat(self.log.node.settings.timing);
            self.log.node.leader_contact.leader();
            self.log.node.fresh.record_commit(self.last.index, sent, self.last.index);
            self.waiting.drain(..).for_each(|waiter| _ = waiter.done.send(Some(Term(self.leadership.term))));
        }
    }

    fn gather_waiters(&mut self) {
        for _ in 0..self.jobs.len() {
            match self.jobs.try_recv() {
                Ok(Job::Confirm(waiter)) => self.waiting.push(waiter),
                other => self.deferred.extend(other.ok()),
            }
        }
    }

    /// Returns whether the caller reads, or renews a session with a short TTL.
    fn is_urgent(&self, waiter: &Waiter) -> bool {
        let published = self.log.node.published.borrow();
        let short_ms = SHORT_TTL_BEATS * beat(self.log.node.settings.timing).as_millis();
        let mut sessions = waiter.renewed.iter().filter_map(|id| published.state.session(*id));
        waiter.renewed.is_empty() || sessions.any(|session| u128::from(session.ttl_ms) < short_ms)
    }

    fn payload(&self, write: Write) -> Result<Payload, String> {
        match write {
            Write::Batch(Batch { at, elapsed, requests }) => Ok(Payload::Commands { at, requests, elapsed }),
            Write::Members(change) => {
                let now = self.log.node.published.borrow().applied.membership.membership.clone();
                members::changed(now, change).map(Payload::Membership)
            }
        }
    }

    /// Commits and applies an entry. Returns `None` if another node has taken over.
    async fn append(&mut self, payload: Payload) -> Result<Option<BatchReplies>, DatabaseError> {
        let position =
            LogPosition { term: self.leadership.term, node: self.leadership.leader, index: self.last.index + 1 };
        let entry = Entry { position, payload };
        if !self.tables.append(self.leadership, self.last.index, &encode(&entry)).await? {
            return Ok(None);
        }
        let previous = std::mem::replace(&mut self.last, position);
        let log = self.log;
        let mut applying = std::pin::pin!(log.applier.apply(Some(previous), vec![entry]));
        loop {
            if let Ok(mut replies) = timeout(beat(log.node.settings.timing), &mut applying).await {
                return Ok(replies.pop());
            }
            self.gather_waiters();
            if !self.tables.confirm(self.leadership, self.last.index).await? {
                return Ok(None);
            }
            log.node.leader_contact.leader();
            for renewal in self.waiting.extract_if(.., |waiter| !waiter.renewed.is_empty()) {
                renewal.done.send(Some(Term(self.leadership.term))).ok();
            }
        }
    }
}

impl Drop for Leader<'_> {
    fn drop(&mut self) {
        self.log.node.leadership.send_if_modified(|term| term.take().is_some());
        self.log.metrics.send_modify(|metrics| {
            (metrics.state, metrics.current_leader) = (ServerState::Follower, None);
            metrics.replication = None;
        });
        self.jobs.close();
        while let Some(job) = self.deferred.pop_front().or_else(|| self.jobs.try_recv().ok()) {
            if let Job::Write(_, done) = job {
                done.send(Err(NotCommitted::NoLeader)).ok();
            }
        }
    }
}
