//! openraft's network layer on the peer connections.
//!
//! Invariants:
//! - A slow append is sent once, and retries wait for it. openraft resends after one heartbeat interval, so a
//!   follower that is far behind or on a slow link would otherwise never progress.
//! - A new leader finds the end of a follower's log in one round trip, and without sending entries (`search.rs`).
//! - A node receives the entry that removes its vote only once that entry is committed.
//! - openraft sees a follower's acknowledgement only once the leader's own disk has those entries.
//! - A leader whose disk or workers have stalled for a heartbeat interval sends nothing, so that its followers replace
//!   it.

pub(crate) mod commit_notice;
mod heartbeats;
mod search;
mod snapshot;
#[cfg(test)]
mod tests;

use std::future::Future;
use std::time::Duration;

use leaseward_os::spawn;
use leaseward_state::Term;
use leaseward_state::rules::SafetyRule;
use openraft::error::{Fatal, NetworkError, RPCError, RaftError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption, RaftNetwork, RaftNetworkFactory};
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse};
use openraft::{OptionalSend, RaftMetrics, Snapshot};
use tokio::sync::watch;
use tokio::task::{JoinError, JoinHandle};
use tokio::time::{Instant, sleep};

use self::commit_notice::{Burst, Readers};
use self::heartbeats::Heartbeats;
use self::search::{BISECTED_ENTRIES_MIN, FollowerRoute, probes};
use self::snapshot::{SnapshotSender, UnexpectedResponse};
use crate::consensus::disk_speed::DiskSpeed;
use crate::consensus::leader_contact::Ballots;
use crate::consensus::log_store::{LogSamples, PromisedVote};
use crate::consensus::log_sync::{CoreMetrics, LogSync};
use crate::consensus::outgoing_snapshots::Outgoing;
use crate::consensus::workers::Workers;
use crate::limits::{APPENDED_WITHIN, VOTE_WITHIN};
use crate::net::Executor;
use crate::net::connection::CallError;
use crate::net::links::Links;
use crate::net::wire::{Appended, Purpose, RpcRequest, RpcResponse};
use crate::rules::{Rule, broken};
use crate::stored::{Entry, LogPosition, Payload, Vote};
use crate::types::{NodeId, NodeInfo, TypeConfig};

/// The number of heartbeat intervals for which a response counts as fresh.
const HEARTBEATS_FRESH: u32 = 5;

/// How often per heartbeat interval to check whether a withheld entry may be sent.
const WITHHELD_CHECKS: u32 = 8;

/// Makes connections for openraft.
#[derive(Clone)]
pub(crate) struct Network {
    pub(crate) links: Links,
    pub(crate) ballots: Ballots,
    pub(crate) outgoing: Outgoing,
    pub(crate) promised_vote: PromisedVote,
    pub(crate) samples: LogSamples,
    pub(crate) metrics: CoreMetrics,
    pub(crate) sync: LogSync,
    pub(crate) readers: Readers,
    pub(crate) general: Executor,
    pub(crate) workers: Workers,
    pub(crate) disk_speed: DiskSpeed,
}

/// openraft's connection to one node.
pub(crate) struct Peer {
    network: Network,
    burst: Burst,
    node: NodeId,
    address: String,
    /// The append that has no response yet.
    in_flight: Option<InFlightAppend>,
    heartbeats: Heartbeats,
    /// The position up to which the follower's log is known to match this leader's.
    agreed: Option<(Vote, LogPosition)>,
    /// The last position that openraft was told to match.
    reported: Option<LogPosition>,
}

/// The result of an append, with the last entry that it covers and its completion time.
type Outcome = (Result<(RpcResponse, Option<LogPosition>), CallError>, Instant);

/// An append that continues after openraft has stopped waiting for it.
struct InFlightAppend {
    vote: Vote,
    previous: Option<LogPosition>,
    last: Option<LogPosition>,
    task: JoinHandle<Outcome>,
    response: Option<Outcome>,
}

impl InFlightAppend {
    /// Returns whether this append's entries are a prefix of those requested now.
    fn is_prefix_of(&self, vote: Vote, previous: Option<LogPosition>, last: Option<LogPosition>) -> bool {
        (self.vote, self.previous) == (vote, previous) && self.last <= last
    }

    /// Waits for the response and stores it, because the caller may be cancelled at any time.
    async fn wait(&mut self) -> &Outcome {
        if self.response.is_none() {
            let response = (&mut self.task).await;
            let broken = |error: JoinError| (Err(CallError::Broken(error.to_string())), Instant::now());
            self.response = Some(response.unwrap_or_else(broken));
        }
        self.response.get_or_insert_with(|| (Err(CallError::Timeout), Instant::now()))
    }
}

impl Drop for InFlightAppend {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Peer;

    async fn new_client(&mut self, target: NodeId, node: &NodeInfo) -> Peer {
        let (network, address) = (self.clone(), node.peer_address.clone());
        let (burst, heartbeats) = Default::default();
        Peer { network, burst, node: target, address, in_flight: None, heartbeats, agreed: None, reported: None }
    }
}

impl Peer {
    async fn call(&self, request: &RpcRequest, time_limit: Duration) -> Result<RpcResponse, CallError> {
        self.network.links.call(self.node, &self.address, Purpose::Control, request, time_limit).await
    }

    /// Sends an append without entries.
    async fn heartbeat(
        &mut self,
        vote: Vote,
        previous: Option<LogPosition>,
        committed: Option<LogPosition>,
        interval: Duration,
    ) -> Result<RpcResponse, CallError> {
        let request = RpcRequest::Append { vote, previous, entries: Vec::new(), committed };
        if self.network.links.round_trip(self.node) < interval / 2 || SafetyRule::DistantHeartbeat.is_disabled() {
            return self.call(&request, interval).await;
        }
        let (links, node, address) = (self.network.links.clone(), self.node, self.address.clone());
        let call = async move { links.call(node, &address, Purpose::Control, &request, interval).await };
        self.heartbeats.send((vote, previous), interval * HEARTBEATS_FRESH, call).await
    }

    /// Sends entries, or keeps waiting for those in flight. Returns the response, and the last position that it covers.
    /// After a search, that may be beyond the entries.
    async fn append(
        &mut self,
        vote: Vote,
        previous: Option<LogPosition>,
        entries: Vec<Entry>,
        committed: Option<LogPosition>,
        time_limit: Duration,
    ) -> Result<(RpcResponse, Option<LogPosition>), CallError> {
        let last = entries.last().map(|entry| entry.position);
        if let Some(agreed) = self.agreed(vote).filter(|agreed| Some(*agreed) > previous) {
            return Ok((RpcResponse::Appended(Appended::Success), Some(agreed)));
        }

        let (links, node, address) = (self.network.links.clone(), self.node, self.address.clone());
        let is_in_flight =
            self.in_flight.as_ref().is_some_and(|in_flight| in_flight.is_prefix_of(vote, previous, last));
        if is_in_flight {
            // The follower still needs heartbeats meanwhile.
            let heartbeat = RpcRequest::Append { vote, previous: None, entries: Vec::new(), committed: None };
            spawn(async move { links.call(node, &address, Purpose::Control, &heartbeat, time_limit).await.ok() });
        } else {
            let probes = self.probes(vote, previous, last)?;
            let route = FollowerRoute { links, node, address, time_limit: time_limit.max(APPENDED_WITHIN) };
            let (sync, disk_speed) = (self.network.sync.clone(), self.network.disk_speed.clone());
            let task = spawn(async move {
                let sent = Instant::now();
                let response = async {
                    if !probes.is_empty() {
                        // The entries are needed only if the follower has the previous one, and no later one is found.
                        let found = route.probe(vote, &probes).await?;
                        if found != (RpcResponse::Appended(Appended::Success), previous) {
                            return Ok(found);
                        }
                    }
                    Ok((route.call(&RpcRequest::Append { vote, previous, entries, committed }).await?, last))
                };
                let response = response.await;
                let received = Instant::now();
                // openraft may see the acknowledgement only once the leader's own disk has the entries.
                sync.synced(last).await;
                let synced = sent.elapsed();
                disk_speed.observe(vote.term, node, if response.is_ok() { received - sent } else { synced }, synced);
                (response, received)
            });
            self.in_flight = Some(InFlightAppend { vote, previous, last, task, response: None });
        }

        let Some(in_flight) = self.in_flight.as_mut() else { return Err(CallError::Timeout) };
        let vote = in_flight.vote;
        if let (Ok((RpcResponse::Appended(Appended::Success), last)), at) = in_flight.wait().await
            && at.elapsed() > time_limit * HEARTBEATS_FRESH
        {
            let last = *last;
            // openraft would treat a stale response as fresh, so check that the node still follows. Doing so every time
            // would, for a distant node, take as long again as openraft's timeout.
            let request = RpcRequest::Append { vote, previous: last, entries: Vec::new(), committed };
            (self.in_flight, self.agreed) = (None, None);
            let response = self.call(&request, time_limit).await?;
            return match response {
                RpcResponse::Appended(Appended::Success) => {
                    self.record_match(vote, last);
                    Ok((response, last))
                }
                RpcResponse::Appended(Appended::HigherVote(_)) => Ok((response, last)),
                other => Err(CallError::Broken(format!(
                    "unexpected response from a follower that had acknowledged the entries: {other:?}"
                ))),
            };
        }

        let response = self.in_flight.take().and_then(|mut in_flight| in_flight.response.take());
        let response = response.map_or(Err(CallError::Timeout), |(response, _)| response);
        if let Ok((RpcResponse::Appended(Appended::Success), last)) = &response {
            self.record_match(vote, *last);
        }
        response
    }

    /// Returns the position up to which the follower is known to have the log of the leader with this vote.
    fn agreed(&self, vote: Vote) -> Option<LogPosition> {
        self.agreed.filter(|(agreed_with, _)| *agreed_with == vote).map(|(_, at)| at)
    }

    /// Returns the positions to probe before entries are sent. There are none if the entries follow a known match.
    fn probes(
        &self,
        vote: Vote,
        previous: Option<LogPosition>,
        last: Option<LogPosition>,
    ) -> Result<Vec<LogPosition>, CallError> {
        let Some((previous, last)) = previous.zip(last).filter(|_| self.agreed(vote) != previous) else {
            return Ok(Vec::new());
        };
        let samples = if SafetyRule::QuickSearch.is_disabled() { Vec::new() } else { self.network.samples.read() };
        // Checked after the read, because a deposed leader's log may already follow its successor.
        self.check_leads(vote)?;
        Ok(probes(previous, last, samples))
    }

    /// Fails once a newer vote is promised, which happens before the log changes.
    fn check_leads(&self, vote: Vote) -> Result<(), CallError> {
        let deposed = || CallError::Broken("this node is no longer the leader".to_owned());
        self.network.promised_vote.allows(&vote).ok_or_else(deposed)
    }

    /// Returns whether openraft is reading on through a step of its search, although the follower has far more. Large
    /// entries would make that slow.
    fn is_needless_read(&self, vote: Vote, previous: Option<LogPosition>) -> bool {
        let is_far_behind = |(at, agreed): (LogPosition, LogPosition)| agreed.index >= at.index + BISECTED_ENTRIES_MIN;
        previous == self.reported && previous.zip(self.agreed(vote)).is_some_and(is_far_behind)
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
            let votes = |reported: &watch::Receiver<RaftMetrics<_, _>>| {
                reported.borrow().membership_config.voter_ids().any(|id| id == self.node)
            };
            self.network.metrics.get().is_some_and(votes)
        };
        removes_vote && Some(at) > committed && (is_own || !votes_now()) && !broken(Rule::HeldBack)
    }

    fn record_match(&mut self, vote: Vote, last: Option<LogPosition>) {
        self.agreed = last.map(|last| (vote, last));
        self.network.outgoing.record_append(self.node);
    }
}

type Rpc<E> = RPCError<NodeId, NodeInfo, RaftError<NodeId, E>>;

/// Unreachable makes openraft wait before it tries again; anything else makes it try at once.
fn unreachable<E: std::error::Error>(error: &(impl std::error::Error + 'static)) -> Rpc<E> {
    RPCError::Unreachable(Unreachable::new(error))
}

impl RaftNetwork<TypeConfig> for Peer {
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<NodeId>, Rpc<openraft::error::Infallible>> {
        let (vote, previous) = (request.vote.into(), request.prev_log_id.map(Into::into));
        // openraft lets a deposed leader's replication continue briefly, on a log that now follows another leader, so
        // the entries may not continue from `previous`.
        self.check_leads(vote).map_err(|error| unreachable(&error))?;

        // An error makes openraft take the next step of its search at once. It is not repeated, in case openraft
        // disagrees.
        if !request.entries.is_empty() && self.is_needless_read(vote, previous) {
            self.reported = None;
            let skip = std::io::Error::other("the follower already has these entries; skipping ahead");
            return Err(RPCError::Network(NetworkError::new(&skip)));
        }

        let mut entries: Vec<Entry> = request.entries.into_iter().map(Into::into).collect();
        let committed = request.leader_commit.map(Into::into);
        let last_requested = entries.last().map(|entry| entry.position);
        if let Some(withheld) = entries.iter().position(|entry| self.must_withhold(entry, vote, committed)) {
            entries.truncate(withheld);
            if entries.is_empty() {
                // openraft retries at once.
                sleep(option.hard_ttl() / WITHHELD_CHECKS).await;
            }
        }

        // A stalled leader sends nothing, so that its followers replace it.
        let Network { sync, readers, workers, .. } = &self.network;
        workers.unless_stuck(option.hard_ttl()).await;
        sync.unless_stalled(option.hard_ttl()).await;
        let (response, last) = if entries.is_empty() {
            if last_requested.is_none()
                && !readers.contains(self.node)
                && self.burst.replaces_notice(sync, previous).await
            {
                return Ok(AppendEntriesResponse::Success);
            }
            // A success acknowledges the entries up to `previous`.
            sync.synced(previous).await;
            let response = self.heartbeat(vote, previous, committed, option.hard_ttl()).await;
            (response.map_err(|error| unreachable(&error))?, previous)
        } else {
            self.burst.sending(sync);
            let sent = Instant::now();
            let offered = entries.last().map(|entry| entry.position);
            let appended = self.append(vote, previous, entries, committed, option.hard_ttl()).await;
            let (response, last) = appended.map_err(|error| unreachable(&error))?;
            let last = last.min(offered);
            if let (RpcResponse::Appended(Appended::Success), Some(last)) = (&response, last) {
                // A search may have found entries that this node has not synced yet.
                self.network.sync.synced(Some(last)).await;
                self.burst.acknowledged(last, sent);
                self.reported = Some(last);
            }
            (response, last)
        };

        match response {
            RpcResponse::Appended(Appended::Success) if last < last_requested => {
                Ok(AppendEntriesResponse::PartialSuccess(last.map(Into::into)))
            }
            RpcResponse::Appended(Appended::Success) => Ok(AppendEntriesResponse::Success),
            RpcResponse::Appended(Appended::Partial(at)) => {
                Ok(AppendEntriesResponse::PartialSuccess(at.map(Into::into)))
            }
            RpcResponse::Appended(Appended::Conflict) => {
                // The follower has lost entries, for example with its disk.
                self.agreed.take_if(|(_, agreed)| Some(*agreed) >= previous);
                Ok(AppendEntriesResponse::Conflict)
            }
            RpcResponse::Appended(Appended::HigherVote(vote)) => Ok(AppendEntriesResponse::HigherVote(vote.into())),
            other => Err(unreachable(&UnexpectedResponse(format!("{other:?}")))),
        }
    }

    async fn vote(
        &mut self,
        request: VoteRequest<NodeId>,
        option: RPCOption,
    ) -> Result<VoteResponse<NodeId>, Rpc<openraft::error::Infallible>> {
        let rpc = RpcRequest::Vote { vote: request.vote.into(), last: request.last_log_id.map(Into::into) };
        let time_limit = option.hard_ttl().max(VOTE_WITHIN);
        match self.call(&rpc, time_limit).await.map_err(|error| unreachable(&error))? {
            RpcResponse::Voted { vote, last, granted, heard_ago } => {
                if granted {
                    // Before the core counts the vote, and after it has promised our own.
                    let term = Term(request.vote.leader_id().term);
                    self.network.ballots.count(term, &heard_ago);
                }
                Ok(VoteResponse::new(openraft::Vote::from(vote), last.map(Into::into), granted))
            }
            other => Err(unreachable(&UnexpectedResponse(format!("{other:?}")))),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: openraft::Vote<NodeId>,
        snapshot: Snapshot<TypeConfig>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<NodeId>, StreamingError<TypeConfig, Fatal<NodeId>>> {
        let Network { links, outgoing, general, .. } = self.network.clone();
        let sender = SnapshotSender { links, outgoing, node: self.node, address: self.address.clone() };
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = general.run(Box::pin(sender.send(vote.into(), snapshot, option.hard_ttl()))) => sent,
        }
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(Duration::from_millis(50)))
    }
}
