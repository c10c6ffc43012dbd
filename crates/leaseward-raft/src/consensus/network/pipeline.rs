//! Sends a stream of appends to one follower, without waiting for the responses to earlier ones.
//!
//! Invariants:
//! - openraft sees the responses in the order of the requests, and an acknowledgement only once the leader's own disk has
//!   those entries.
//! - A leader whose disk or workers have stalled for a heartbeat interval sends nothing, so that its followers replace
//!   it.
//! - A node receives the entry that removes its vote only once that entry is committed.
//! - A slow or silent follower does not delay a purge of the log. It gets a snapshot instead.
//! - The appends in flight delay a heartbeat or a confirmation by at most twice [`SHARED_ENTRY_BYTES_MAX`].

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::{BoxStream, FuturesOrdered};
use openraft::errors::RPCError;
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult, ConflictHint};
use tokio::sync::watch;
use tokio::time::Instant;

use super::{Peer, Rpc, unreachable};
use crate::codec;
use crate::limits::{APPENDED_WITHIN, APPENDS_IN_FLIGHT_MAX, SHARED_ENTRY_BYTES_MAX};
use crate::net::wire::{Appended, RpcRequest, RpcResponse};
use crate::rules::{Rule, broken};
use crate::stored::{Entry, LogPosition, Payload, Vote};
use crate::types::TypeConfig;

type Response = Rpc<AppendResult<TypeConfig>>;

/// A request that is ready to be sent.
struct Append {
    request: RpcRequest,
    term: u64,
    previous: Option<LogPosition>,
    /// The position that a success acknowledges.
    last: Option<LogPosition>,
    bytes: usize,
}

/// What remains of a request once it has its response.
struct Finished {
    response: Response,
    bytes: usize,
    /// Whether it was sent while an earlier one was in flight.
    was_pipelined: bool,
}

pub(super) struct Pipeline<'a> {
    peer: &'a Peer,
    heartbeat: Duration,
    input: BoxStream<'static, AppendEntriesRequest<TypeConfig>>,
    is_open: bool,
    /// The request that was taken from the input, and is not yet sent.
    next: Option<Append>,
    in_flight: FuturesOrdered<BoxFuture<'a, Finished>>,
    bytes_in_flight: usize,
    /// The first entry that is not acknowledged, once the stream has carried entries.
    unacknowledged: Option<u64>,
    purged: watch::Receiver<Option<u64>>,
}

impl<'a> Pipeline<'a> {
    pub(super) fn new(
        peer: &'a Peer,
        input: BoxStream<'static, AppendEntriesRequest<TypeConfig>>,
        heartbeat: Duration,
    ) -> Self {
        let (next, in_flight, bytes_in_flight, unacknowledged) = Default::default();
        let purged = peer.network.outgoing.purged.subscribe();
        Self { peer, heartbeat, input, is_open: true, next, in_flight, bytes_in_flight, unacknowledged, purged }
    }

    /// Sends requests until the oldest one has its response. After `None`, openraft opens another stream, which continues
    /// from the last acknowledgement.
    pub(super) async fn next(&mut self) -> Option<Response> {
        loop {
            // openraft keeps the entries of a stream until that fails.
            if self.unacknowledged.is_some() && self.unacknowledged <= *self.purged.borrow_and_update() {
                return Some(Err(unreachable("the node needs entries that are being purged")));
            }

            // A large request takes another connection, on which it could overtake those in flight.
            let may_send = |next: &mut Append| self.in_flight.is_empty() || next.bytes <= SHARED_ENTRY_BYTES_MAX;
            if let Some(next) = self.next.take_if(may_send) {
                self.send(next);
            }
            let is_waiting = !self.in_flight.is_empty();

            let has_room =
                self.in_flight.len() < APPENDS_IN_FLIGHT_MAX && self.bytes_in_flight <= SHARED_ENTRY_BYTES_MAX;
            let takes_input = self.is_open && has_room && self.next.is_none();
            tokio::select! {
                biased;
                Some(finished) = self.in_flight.next() => return self.finish(finished),
                request = self.input.next(), if takes_input => match request {
                    Some(request) => self.next = Some(self.prepare(request)),
                    None => self.is_open = false,
                },
                Ok(()) = self.purged.changed(), if is_waiting => {}
                else => return None,
            }
        }
    }

    fn prepare(&mut self, request: AppendEntriesRequest<TypeConfig>) -> Append {
        let (vote, previous) = (Vote::from(request.vote), request.prev_log_id.map(Into::into));
        let committed = request.leader_commit.map(Into::into);
        let mut entries: Vec<Entry> = request.entries.into_iter().map(Into::into).collect();

        // openraft offers the rest again in its next stream.
        if let Some(withheld) = entries.iter().position(|entry| self.peer.must_withhold(entry, vote, committed)) {
            entries.truncate(withheld);
            self.is_open = false;
        }

        self.unacknowledged = self.unacknowledged.or(entries.first().map(|entry| entry.position.index));
        let last = entries.last().map(|entry| entry.position).or(previous);
        let request = RpcRequest::Append { vote, previous, entries, committed };
        Append { bytes: codec::encoded_len(&request), request, term: vote.term, previous, last }
    }

    fn send(&mut self, append: Append) {
        let (peer, heartbeat) = (self.peer, self.heartbeat);
        let (bytes, was_pipelined) = (append.bytes, !self.in_flight.is_empty());
        self.bytes_in_flight += bytes;
        self.in_flight.push_back(Box::pin(async move {
            Finished { response: peer.append(append, heartbeat).await, bytes, was_pipelined }
        }));
    }

    fn finish(&mut self, Finished { response, bytes, was_pipelined }: Finished) -> Option<Response> {
        self.bytes_in_flight -= bytes;
        if let (Ok(Ok(Some(last))), Some(first)) = (&response, &mut self.unacknowledged) {
            *first = last.index + 1;
        }

        // The request may have overtaken its predecessor. openraft would conclude that the follower has lost entries.
        let may_be_reordered = was_pipelined && matches!(response, Ok(Err(AppendError::Conflict { .. })));
        (!may_be_reordered).then_some(response)
    }
}

impl Peer {
    async fn append(&self, Append { request, term, previous, last, .. }: Append, heartbeat: Duration) -> Response {
        let network = &self.network;
        network.workers.unless_stuck(heartbeat).await;
        network.sync.unless_stalled(heartbeat).await;
        // After a downgrade to 0.1.2, a sole voter resumes its term, and would replace an entry that its disk had lost
        // without a standby noticing. No commit waits for a standby, so this delays none.
        if let Some(last) = last.filter(|_| self.has_sole_voter()) {
            network.sync.synced(last.index).await.map_err(unreachable::<RPCError<_>>)?;
        }

        let sent = Instant::now();
        let time_limit = if self.is_for_heartbeats { heartbeat } else { APPENDED_WITHIN };
        let appended = match self.call(&request, time_limit).await? {
            RpcResponse::Appended(appended) => appended,
            other => return Err(unreachable(format!("unexpected response: {other:?}"))),
        };
        drop(request);

        let hint = match appended {
            Appended::Success => {
                // Followers take a commit to mean that the leader's disk has the entry.
                let acknowledged = sent.elapsed();
                if let Some(last) = last {
                    network.sync.synced(last.index).await.map_err(unreachable::<RPCError<_>>)?;
                }
                if last != previous {
                    network.disk_speed.observe(term, self.node, acknowledged, sent.elapsed());
                    network.outgoing.record_append(self.node);
                }
                return Ok(Ok(last.map(Into::into)));
            }
            Appended::HigherVote(vote) => return Ok(Err(AppendError::HigherVote(vote.into()))),
            Appended::Partial(_) => return Err(unreachable("the node does not use Raft")),
            Appended::Conflict => None,
            Appended::ConflictWithHint(has) => Some(ConflictHint::new(has.into_iter().map(Into::into).collect())),
        };
        match previous {
            Some(previous) => Ok(Err(AppendError::Conflict { log_id: previous.into(), hint })),
            None => Err(unreachable("the node reports a conflict at the start of the log")),
        }
    }

    fn has_sole_voter(&self) -> bool {
        self.network.metrics.get().is_some_and(|metrics| {
            let metrics = metrics.borrow();
            [&metrics.membership_config, &metrics.committed_membership_config]
                .iter()
                .any(|m| m.voter_ids().count() == 1)
        })
    }

    /// Returns whether an uncommitted entry would remove the node's vote. With that entry, the node would neither
    /// campaign nor vote for a shorter log, so if the leader died, the nodes without it could elect no leader.
    /// Committing the entry does not need the node, unless an earlier leader wrote it and a later one has restored the
    /// vote.
    fn must_withhold(&self, entry: &Entry, vote: Vote, committed: Option<LogPosition>) -> bool {
        let (Payload::Membership(members), at) = (&entry.payload, entry.position) else { return false };
        let removes_vote = !members.voters.iter().any(|voters| voters.contains(&self.node));
        // The core's metrics may not yet show the entry that it has just written.
        let is_own = (at.term, at.node) == (vote.term, vote.node);
        let votes_now = || {
            let metrics = self.network.metrics.get();
            metrics.is_some_and(|metrics| metrics.borrow().membership_config.voter_ids().any(|id| id == self.node))
        };
        removes_vote && Some(at) > committed && (is_own || !votes_now()) && !broken(Rule::HeldBack)
    }
}
