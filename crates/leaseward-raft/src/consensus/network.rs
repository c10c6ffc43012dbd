//! openraft's network layer on the peer connections.
//!
//! Invariants:
//! - A slow append is sent once, and retries wait for it. openraft resends after one heartbeat interval, so a
//!   follower that is far behind or on a slow link would otherwise never progress.
//! - A new leader probes a follower's log without entries. openraft searches with a thousand entries at a time,
//!   which on a slow link would cost the leadership.
//! - A node receives the entry that removes its vote only once that entry is committed.
//! - openraft sees a follower's acknowledgement only once the leader's own disk has those entries.
//! - A leader whose disk or workers have stalled for a heartbeat interval sends nothing, so that its followers replace
//!   it.

pub(crate) mod commit_notice;
mod heartbeats;
mod snapshot;

use std::future::Future;
use std::time::Duration;

use leaseward_os::internal::spawn;
use leaseward_state::Term;
use leaseward_state::internal::SafetyRule;
use openraft::error::{Fatal, RPCError, RaftError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption, RaftNetwork, RaftNetworkFactory};
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse};
use openraft::{OptionalSend, RaftMetrics, Snapshot};
use tokio::sync::watch;
use tokio::task::{JoinError, JoinHandle};
use tokio::time::{Instant, sleep};

use self::commit_notice::{Burst, Readers};
use self::heartbeats::Heartbeats;
use self::snapshot::{SnapshotSender, UnexpectedResponse};
use crate::consensus::disk_speed::DiskSpeed;
use crate::consensus::leader_contact::Ballots;
use crate::consensus::log_store::Promise;
use crate::consensus::log_sync::{CoreMetrics, LogSync};
use crate::consensus::outgoing_snapshots::Outgoing;
use crate::consensus::workers::Workers;
use crate::limits::{APPENDED_WITHIN, VOTE_WITHIN};
use crate::net::connection::CallError;
use crate::net::internal::Executor;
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
    pub(crate) promise: Promise,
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
        Peer { network, burst, node: target, address, in_flight: None, heartbeats, agreed: None }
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

    /// Sends entries, or keeps waiting for those in flight. Returns the response and the last entry that it covers.
    async fn append(
        &mut self,
        vote: Vote,
        previous: Option<LogPosition>,
        entries: Vec<Entry>,
        committed: Option<LogPosition>,
        time_limit: Duration,
    ) -> Result<(RpcResponse, Option<LogPosition>), CallError> {
        let last = entries.last().map(|entry| entry.position);
        let (links, node, address) = (self.network.links.clone(), self.node, self.address.clone());
        let is_in_flight =
            self.in_flight.as_ref().is_some_and(|in_flight| in_flight.is_prefix_of(vote, previous, last));
        if is_in_flight {
            // The follower still needs heartbeats meanwhile.
            let heartbeat = RpcRequest::Append { vote, previous: None, entries: Vec::new(), committed: None };
            spawn(async move { links.call(node, &address, Purpose::Control, &heartbeat, time_limit).await.ok() });
        } else {
            let is_search = previous.is_some() && self.agreed != previous.map(|previous| (vote, previous));
            let route = FollowerRoute { links, node, address, time_limit: time_limit.max(APPENDED_WITHIN) };
            let (sync, disk_speed) = (self.network.sync.clone(), self.network.disk_speed.clone());
            let task = spawn(async move {
                let sent = Instant::now();
                let search_result = if is_search { route.search(vote, previous, &entries).await } else { Ok(None) };
                let response = match search_result {
                    Ok(None) => {
                        let sent = route.call(&RpcRequest::Append { vote, previous, entries, committed }).await;
                        sent.map(|response| (response, last))
                    }
                    Ok(Some(search_result)) => Ok(search_result),
                    Err(error) => Err(error),
                };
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

/// The route to a follower, for an append that runs in the background.
struct FollowerRoute {
    links: Links,
    node: NodeId,
    address: String,
    time_limit: Duration,
}

impl FollowerRoute {
    async fn call(&self, request: &RpcRequest) -> Result<RpcResponse, CallError> {
        self.links.call(self.node, &self.address, Purpose::Control, request, self.time_limit).await
    }

    /// Probes whether the follower already has these entries or would reject them. Returns the response if they need
    /// not be sent.
    async fn search(
        &self,
        vote: Vote,
        previous: Option<LogPosition>,
        entries: &[Entry],
    ) -> Result<Option<(RpcResponse, Option<LogPosition>)>, CallError> {
        let [.., nearly_last, _] = entries else { return Ok(None) };
        for at in [Some(nearly_last.position), previous] {
            let response =
                self.call(&RpcRequest::Append { vote, previous: at, entries: Vec::new(), committed: None }).await?;
            match response {
                RpcResponse::Appended(Appended::Success) if at == previous => {}
                RpcResponse::Appended(Appended::Conflict) if at != previous => {}
                response => return Ok(Some((response, at))),
            }
        }
        Ok(None)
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
        // the entries may not continue from `previous`. The newer vote was promised before the log changed.
        if !self.network.promise.allows(&vote) {
            return Err(unreachable(&CallError::Broken("this node is no longer the leader".to_owned())));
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
            let appended = self.append(vote, previous, entries, committed, option.hard_ttl()).await;
            if let Ok((RpcResponse::Appended(Appended::Success), Some(last))) = &appended {
                self.burst.acknowledged(*last, sent);
            }
            appended.map_err(|error| unreachable(&error))?
        };

        match response {
            RpcResponse::Appended(Appended::Success) if last < last_requested => {
                Ok(AppendEntriesResponse::PartialSuccess(last.map(Into::into)))
            }
            RpcResponse::Appended(Appended::Success) => Ok(AppendEntriesResponse::Success),
            RpcResponse::Appended(Appended::Partial(at)) => {
                Ok(AppendEntriesResponse::PartialSuccess(at.map(Into::into)))
            }
            RpcResponse::Appended(Appended::Conflict) => Ok(AppendEntriesResponse::Conflict),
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

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::net::TcpListener;
    use tokio::time::timeout;

    use super::*;
    use crate::consensus::leader_contact::LastLeaderAck;
    use crate::net::listener::{self, Serve};
    use crate::net::transport::Transport;
    use crate::net::wire::{Hello, Welcome};
    use crate::stored::Membership;

    /// A follower that takes longer than a heartbeat interval to append entries.
    #[derive(Default)]
    struct Busy {
        appends: AtomicUsize,
        heartbeats: AtomicUsize,
    }

    impl Serve for Busy {
        fn welcome(&self, _: &Hello) -> Welcome {
            Welcome::Welcome { cluster: 1, node: 2, instance: 1 }
        }

        async fn answer(self: Arc<Self>, _: Arc<Hello>, request: RpcRequest) -> RpcResponse {
            let RpcRequest::Append { entries, .. } = request else { return RpcResponse::Done };
            if entries.is_empty() {
                self.heartbeats.fetch_add(1, Ordering::Relaxed);
            } else {
                self.appends.fetch_add(1, Ordering::Relaxed);
                sleep(Duration::from_millis(300)).await;
            }
            RpcResponse::Appended(Appended::Success)
        }

        fn hears(&self, _: &Hello) -> bool {
            true
        }

        fn gone(&self, _: &Hello) {}
    }

    async fn peer(links: Links, address: String) -> Peer {
        let ballots = Ballots::of(LastLeaderAck::default());
        let node = NodeInfo { peer_address: address, ..NodeInfo::default() };
        Network {
            links,
            ballots,
            outgoing: Outgoing::default(),
            promise: Promise::default(),
            metrics: CoreMetrics::default(),
            sync: LogSync::default(),
            readers: Readers::default(),
            general: Executor::default(),
            workers: Workers::default(),
            disk_speed: DiskSpeed::default(),
        }
        .new_client(2, &node)
        .await
    }

    async fn sent_once(pause: Duration) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("bound").to_string();
        let busy = Arc::new(Busy::default());
        tokio::spawn(listener::run(listener, Arc::clone(&busy)));
        let links = Links::new(Transport::PlainLoopback, 1, 1, 9);
        let mut peer = peer(links, address).await;
        let vote = Vote::from(openraft::Vote::new_committed(3, 1));
        let at = |index| LogPosition { term: 3, node: 1, index };
        let heartbeat = Duration::from_millis(50);
        let (mut tries, mut last) = (0, 7);
        let (response, last_index) = loop {
            tries += 1;
            // As openraft does. More may be written meanwhile.
            let entries = (7..=last).map(|index| Entry { position: at(index), payload: Payload::Blank }).collect();
            let attempt = timeout(heartbeat, peer.append(vote, Some(at(6)), entries, None, heartbeat)).await;
            match attempt {
                Ok(result) => break result.expect("a response"),
                Err(_) => last += 1,
            }
            // openraft does other work between attempts. Most responses arrive then, and some become stale.
            sleep(pause).await;
            assert!(tries < 100, "replication makes no progress");
        };
        assert_eq!((response, last_index), (RpcResponse::Appended(Appended::Success), Some(at(7))));
        assert!(tries > 1, "the follower was not slow");
        assert_eq!(busy.appends.load(Ordering::Relaxed), 1);
        assert!(!pause.is_zero() || busy.heartbeats.load(Ordering::Relaxed) > 0);
        // Entries under another leader's vote are sent again.
        let entries = vec![Entry { position: at(8), payload: Payload::Blank }];
        let newer = Vote::from(openraft::Vote::new_committed(4, 1));
        peer.append(newer, Some(at(7)), entries, None, heartbeat).await.expect("a response");
        assert_eq!(busy.appends.load(Ordering::Relaxed), 2);
    }

    /// A follower that has the log up to an entry.
    struct Follower {
        last_index: u64,
        entries: AtomicUsize,
    }

    impl Serve for Follower {
        fn welcome(&self, _: &Hello) -> Welcome {
            Welcome::Welcome { cluster: 1, node: 2, instance: 1 }
        }

        async fn answer(self: Arc<Self>, _: Arc<Hello>, request: RpcRequest) -> RpcResponse {
            let RpcRequest::Append { previous, entries, .. } = request else { return RpcResponse::Done };
            self.entries.fetch_add(entries.len(), Ordering::Relaxed);
            let matches = previous.is_none_or(|previous| previous.index <= self.last_index);
            RpcResponse::Appended(if matches { Appended::Success } else { Appended::Conflict })
        }

        fn hears(&self, _: &Hello) -> bool {
            true
        }

        fn gone(&self, _: &Hello) {}
    }

    /// A connection must open within its timeout, because these tests do not retry a failed request.
    mod timed {
        use super::*;

        #[tokio::test]
        async fn slow_append_is_sent_once_while_heartbeats_continue() {
            for pause in [0, 200, 400] {
                sent_once(Duration::from_millis(pause)).await;
            }
        }

        #[tokio::test]
        async fn nothing_is_sent_under_an_old_vote_after_a_newer_promise() {
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
            let address = listener.local_addr().expect("bound").to_string();
            tokio::spawn(listener::run(listener, Arc::new(Busy::default())));
            let mut peer = peer(Links::new(Transport::PlainLoopback, 1, 1, 9), address).await;
            for (promised, is_sent) in [((3, 1), true), ((4, 2), false)] {
                peer.network.promise.raise(openraft::Vote::new(promised.0, promised.1).into());
                let vote = openraft::Vote::new_committed(3, 1);
                let request =
                    AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None };
                let response = peer.append_entries(request, RPCOption::new(Duration::from_secs(20))).await;
                assert_eq!(response.is_ok(), is_sent, "{response:?}");
            }
        }

        #[tokio::test]
        async fn new_leader_probes_a_follower_without_entries() {
            let at = |index| LogPosition { term: 3, node: 1, index };
            for (last_index, expected, expected_last, sent) in [
                (2_000, Appended::Success, 999, 0),
                (100, Appended::Conflict, 500, 0),
                (700, Appended::Success, 1_000, 500),
            ] {
                let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
                let address = listener.local_addr().expect("bound").to_string();
                let follower = Arc::new(Follower { last_index, entries: AtomicUsize::default() });
                tokio::spawn(listener::run(listener, Arc::clone(&follower)));
                let mut peer = peer(Links::new(Transport::PlainLoopback, 1, 1, 9), address).await;
                let vote = Vote::from(openraft::Vote::new_committed(3, 1));
                let time_limit = Duration::from_secs(10);
                let entries = |indices: std::ops::RangeInclusive<u64>| {
                    indices.map(|index| Entry { position: at(index), payload: Payload::Blank }).collect()
                };
                let reported =
                    peer.append(vote, Some(at(500)), entries(501..=1_000), None, time_limit).await.expect("a response");
                assert_eq!(reported, (RpcResponse::Appended(expected), Some(at(expected_last))), "up to {last_index}");
                assert_eq!(follower.entries.load(Ordering::Relaxed), sent, "up to {last_index}");
                // Entries that follow a known match are sent without a probe.
                if expected_last > 500 {
                    peer.append(vote, Some(at(expected_last)), entries(expected_last + 1..=1_100), None, time_limit)
                        .await
                        .expect("a response");
                    assert_eq!(follower.entries.load(Ordering::Relaxed) as u64, sent as u64 + 1_100 - expected_last);
                }
            }
        }

        #[tokio::test]
        async fn entry_that_removes_a_vote_is_sent_only_once_committed() {
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
            let address = listener.local_addr().expect("bound").to_string();
            tokio::spawn(listener::run(
                listener,
                Arc::new(Follower { last_index: 9, entries: AtomicUsize::default() }),
            ));
            let mut peer = peer(Links::new(Transport::PlainLoopback, 1, 1, 9), address).await;
            let at = |index| LogPosition { term: 3, node: 1, index };
            let partial_success = |index| AppendEntriesResponse::PartialSuccess(Some(at(index).into()));
            let (core, reported) = watch::channel(RaftMetrics::new_initial(1));
            peer.network.metrics.get_or_init(|| reported);
            // The follower is node 2. Entry 8 sets `voters`, and the leader's core reports `now` as the current voters.
            for (voters, now, term, first, committed, expected) in [
                ([1, 3, 4], 2, 3, 7, 7, partial_success(7)),
                ([1, 3, 4], 2, 3, 8, 7, partial_success(7)),
                ([1, 3, 4], 3, 3, 8, 8, AppendEntriesResponse::Success),
                ([1, 2, 4], 2, 3, 8, 7, AppendEntriesResponse::Success),
                ([1, 3, 4], 3, 4, 8, 7, partial_success(7)),
                ([1, 3, 4], 2, 4, 8, 7, AppendEntriesResponse::Success),
            ] {
                let now = openraft::Membership::new(vec![[1, now, 4].into()], ());
                core.send_modify(|reported| {
                    reported.membership_config = Arc::new(openraft::StoredMembership::new(None, now));
                });
                let nodes = (1..=4).map(|id| (id, NodeInfo::default())).collect();
                let members = Payload::Membership(Membership { voters: vec![voters.into()], nodes });
                let entries = [(7, Payload::Blank), (8, members)].into_iter().filter(|(index, _)| *index >= first);
                let request = AppendEntriesRequest {
                    vote: openraft::Vote::new_committed(term, 1),
                    prev_log_id: Some(at(first - 1).into()),
                    entries: entries.map(|(index, payload)| Entry { position: at(index), payload }.into()).collect(),
                    leader_commit: Some(at(committed).into()),
                };
                let reported = peer.append_entries(request, RPCOption::new(Duration::from_secs(8))).await;
                assert_eq!(reported.expect("a response"), expected, "{voters:?} {term} {first} {committed}");
            }
        }
    }
}
