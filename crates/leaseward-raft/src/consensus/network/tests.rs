//! Tests the network layer against followers on loopback.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use openraft::error::Infallible;
use tokio::net::TcpListener;
use tokio::time::timeout;

use super::*;
use crate::consensus::leader_contact::LastLeaderAck;
use crate::net::listener::{self, Serve};
use crate::net::transport::Transport;
use crate::net::wire::{Hello, Welcome};
use crate::stored::Membership;

fn links() -> Links {
    Links::new(crate::net::Executors::default(), Transport::PlainLoopback.into(), 1, 1, 9)
}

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
        promised_vote: PromisedVote::default(),
        samples: LogSamples::default(),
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
    let links = links();
    let mut peer = peer(links, address).await;
    let vote = Vote::from(openraft::Vote::new_committed(3, 1));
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
#[derive(Default)]
struct Follower {
    last_index: AtomicU64,
    requests: AtomicUsize,
    entries: AtomicUsize,
}

impl Serve for Follower {
    fn welcome(&self, _: &Hello) -> Welcome {
        Welcome::Welcome { cluster: 1, node: 2, instance: 1 }
    }

    async fn answer(self: Arc<Self>, _: Arc<Hello>, request: RpcRequest) -> RpcResponse {
        let RpcRequest::Append { previous, entries, .. } = request else { return RpcResponse::Done };
        self.requests.fetch_add(1, Ordering::Relaxed);
        self.entries.fetch_add(entries.len(), Ordering::Relaxed);
        let matches = previous.is_none_or(|previous| previous.index <= self.last_index.load(Ordering::Relaxed));
        RpcResponse::Appended(if matches { Appended::Success } else { Appended::Conflict })
    }

    fn hears(&self, _: &Hello) -> bool {
        true
    }

    fn gone(&self, _: &Hello) {}
}

fn at(index: u64) -> LogPosition {
    LogPosition { term: 3, node: 1, index }
}

/// Returns a leader's connection to a follower that has its log up to `last_index`. The leader's log ends at 2,000.
async fn new_leader(last_index: u64) -> (Peer, Arc<Follower>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("bound").to_string();
    let follower = Arc::new(Follower { last_index: last_index.into(), ..Follower::default() });
    tokio::spawn(listener::run(listener, Arc::clone(&follower)));
    let mut peer = peer(links(), address).await;
    peer.network.samples = LogSamples::of((0..=2_000).map(at));
    (peer, follower)
}

/// Sends entries as openraft does.
#[expect(clippy::result_large_err, reason = "openraft's error type")]
async fn offer(
    peer: &mut Peer,
    indices: RangeInclusive<u64>,
) -> Result<AppendEntriesResponse<NodeId>, Rpc<Infallible>> {
    let request = AppendEntriesRequest {
        vote: openraft::Vote::new_committed(3, 1),
        prev_log_id: Some(at(indices.start() - 1).into()),
        entries: indices.map(|index| Entry { position: at(index), payload: Payload::Blank }.into()).collect(),
        leader_commit: None,
    };
    peer.append_entries(request, RPCOption::new(Duration::from_secs(10))).await
}

/// A connection must open within its timeout, because these tests do not retry a failed request.
mod timed {
    use std::assert_matches;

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
        let mut peer = peer(links(), address).await;
        for (promised, is_sent) in [((3, 1), true), ((4, 2), false)] {
            peer.network.promised_vote.raise(openraft::Vote::new(promised.0, promised.1).into());
            let vote = openraft::Vote::new_committed(3, 1);
            let request = AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None };
            let response = peer.append_entries(request, RPCOption::new(Duration::from_secs(20))).await;
            assert_eq!(response.is_ok(), is_sent, "{response:?}");
        }
    }

    #[tokio::test]
    async fn new_leader_probes_a_follower_without_entries() {
        use AppendEntriesResponse::{Conflict, PartialSuccess, Success};
        for (last_index, entries, expected, sent) in [
            (2_000, 501..=1_000, Success, 0),
            (2_000, 501..=501, Success, 0),
            (100, 501..=1_000, Conflict, 0),
            (990, 501..=1_000, PartialSuccess(Some(at(976).into())), 0),
            (700, 501..=1_000, Success, 500),
            (1_999, 2_000..=2_000, Success, 1),
        ] {
            let (mut peer, follower) = new_leader(last_index).await;
            assert_eq!(offer(&mut peer, entries).await.expect("a response"), expected, "up to {last_index}");
            assert_eq!(follower.entries.load(Ordering::Relaxed), sent, "up to {last_index}");
        }
    }

    #[tokio::test]
    async fn search_needs_no_request_below_a_known_match() {
        let (mut peer, follower) = new_leader(1_999).await;
        assert_eq!(offer(&mut peer, 1_001..=1_001).await.expect("a response"), AppendEntriesResponse::Success);
        let requests = follower.requests.load(Ordering::Relaxed);

        // openraft reads on, and is told to take its next step instead.
        assert_matches!(offer(&mut peer, 1_002..=1_002).await, Err(RPCError::Network(_)));
        assert_eq!(offer(&mut peer, 1_501..=1_990).await.expect("a response"), AppendEntriesResponse::Success);
        let rest = offer(&mut peer, 1_991..=2_000).await.expect("a response");
        assert_eq!(rest, AppendEntriesResponse::PartialSuccess(Some(at(1_999).into())));
        assert_eq!(follower.requests.load(Ordering::Relaxed), requests);

        assert_eq!(offer(&mut peer, 2_000..=2_000).await.expect("a response"), AppendEntriesResponse::Success);
        assert_eq!(follower.requests.load(Ordering::Relaxed), requests + 1);
        assert_eq!(follower.entries.load(Ordering::Relaxed), 1);
    }

    #[tokio::test]
    async fn match_is_forgotten_when_the_follower_has_lost_entries() {
        let (mut peer, follower) = new_leader(1_999).await;
        offer(&mut peer, 1_991..=2_000).await.expect("a response");
        follower.last_index.store(100, Ordering::Relaxed);
        for entries in [2_000..=2_000, 1_001..=1_500] {
            assert_eq!(offer(&mut peer, entries).await.expect("a response"), AppendEntriesResponse::Conflict);
        }
    }

    #[tokio::test]
    async fn entry_that_removes_a_vote_is_sent_only_once_committed() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("bound").to_string();
        tokio::spawn(listener::run(listener, Arc::new(Follower { last_index: 9.into(), ..Follower::default() })));
        let mut peer = peer(links(), address).await;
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
