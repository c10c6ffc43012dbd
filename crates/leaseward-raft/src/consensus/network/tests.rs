//! Tests the network layer against a follower on loopback, whose responses the test gives.

use futures_util::stream;
use openraft::raft::{AppendError, ConflictHint};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::*;
use crate::consensus::leader_contact::LastLeaderAck;
use crate::limits::APPENDS_IN_FLIGHT_MAX;
use crate::net::Executors;
use crate::net::listener::{self, Serve};
use crate::net::transport::Transport;
use crate::net::wire::{Appended, Hello, Welcome};
use crate::stored::{Entry, LogPosition, Membership, Payload, StoredMembership};

/// The indexes of an append's entries, and the way to respond.
type Received = (Vec<u64>, oneshot::Sender<Appended>);

struct Follower(mpsc::UnboundedSender<Received>);

impl Serve for Follower {
    fn welcome(&self, _: &Hello) -> Welcome {
        Welcome::Welcome { cluster: 1, node: 2, instance: 1 }
    }

    async fn answer(self: Arc<Self>, _: Arc<Hello>, request: RpcRequest) -> RpcResponse {
        let RpcRequest::Append { entries, .. } = request else { return RpcResponse::Done };
        let (respond, response) = oneshot::channel();
        self.0.send((entries.iter().map(|entry| entry.position.index).collect(), respond)).ok();
        response.await.map_or(RpcResponse::Done, RpcResponse::Appended)
    }

    fn hears(&self, _: &Hello) -> bool {
        true
    }

    fn gone(&self, _: &Hello) {}
}

/// Returns an open connection to node 2, and the appends that this node receives.
async fn connect() -> (Peer, mpsc::UnboundedReceiver<Received>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let node = NodeInfo { peer_address: listener.local_addr().expect("bound").to_string(), ..NodeInfo::default() };
    let (appends, received) = mpsc::unbounded_channel();
    tokio::spawn(listener::run(listener, Arc::new(Follower(appends))));
    let mut network = Network {
        links: Links::new(Executors::default(), Transport::PlainLoopback.into(), 1, 1, 9),
        ballots: Ballots::of(LastLeaderAck::default()),
        outgoing: Outgoing::default(),
        metrics: CoreMetrics::default(),
        sync: LogSync::default(),
        general: Executor::default(),
        workers: Workers::default(),
        disk_speed: DiskSpeed::default(),
    };
    network.links.connection(2, &node.peer_address, Purpose::Control).await.expect("it connects");
    (network.new_client(2, &node).await, received)
}

fn at(index: u64) -> LogPosition {
    LogPosition { term: 3, node: 1, index }
}

/// Returns a request with blank entries.
fn request(first: u64, last: u64) -> AppendEntriesRequest<TypeConfig> {
    AppendEntriesRequest {
        vote: RaftVote::new_committed(3, 1),
        prev_log_id: Some(at(first - 1).into()),
        entries: (first..=last).map(|index| Entry { position: at(index), payload: Payload::Blank }.into()).collect(),
        leader_commit: None,
    }
}

/// Returns all the responses that openraft would get.
async fn responses(peer: &mut Peer, requests: Vec<AppendEntriesRequest<TypeConfig>>) -> Vec<AppendResult<TypeConfig>> {
    // Each response takes longer than this heartbeat interval.
    let opened = peer.stream_append(stream::iter(requests), RPCOption::new(Duration::from_millis(10))).await;
    opened.expect("a stream").map(|response| response.expect("a response")).collect().await
}

fn acknowledged(indexes: impl IntoIterator<Item = u64>) -> Vec<AppendResult<TypeConfig>> {
    indexes.into_iter().map(|index| Ok(Some(at(index).into()))).collect()
}

/// Receives this many appends, and checks that no other follows before they have their responses.
async fn receive(appends: &mut mpsc::UnboundedReceiver<Received>, count: usize) -> Vec<Received> {
    let mut received = Vec::new();
    while received.len() < count {
        received.push(appends.recv().await.expect("an append"));
    }
    timeout(Duration::from_millis(50), appends.recv()).await.expect_err("no further append");
    received
}

/// A connection must open within its timeout, because these tests do not retry a failed request.
mod timed {
    use super::*;

    #[tokio::test]
    async fn appends_are_in_flight_together_and_acknowledged_in_order() {
        let (mut peer, mut appends) = connect().await;
        let all = 1..=APPENDS_IN_FLIGHT_MAX as u64 + 1;
        let follow = async {
            let mut indexes = Vec::new();
            for count in [APPENDS_IN_FLIGHT_MAX, 1] {
                let received = receive(&mut appends, count).await;
                indexes.extend(received.iter().flat_map(|(entries, _)| entries.clone()));
                received.into_iter().rev().for_each(|(_, respond)| drop(respond.send(Appended::Success)));
            }
            indexes
        };
        let requests = all.clone().map(|index| request(index, index)).collect();
        let (responses, indexes) = tokio::join!(responses(&mut peer, requests), follow);
        assert_eq!((responses, indexes), (acknowledged(all.clone()), all.collect()));
    }

    #[tokio::test]
    async fn large_append_is_in_flight_alone() {
        let (mut peer, mut appends) = connect().await;
        let follow = async {
            for _ in 0..3 {
                receive(&mut appends, 1).await.remove(0).1.send(Appended::Success).expect("awaited");
            }
        };
        let requests = vec![request(1, 1), request(2, 1_000), request(1_001, 1_001)];
        assert_eq!(tokio::join!(responses(&mut peer, requests), follow).0, acknowledged([1, 1_000, 1_001]));
    }

    #[tokio::test]
    async fn conflict_is_reported_with_its_hint_unless_the_request_may_have_overtaken_another() {
        let hint = Some(ConflictHint::new(vec![at(2).into()]));
        for (answers, expected) in [
            ([Appended::Success, Appended::Conflict], acknowledged([5])),
            (
                [Appended::ConflictWithHint(vec![at(2)]), Appended::Conflict],
                vec![Err(AppendError::Conflict { log_id: at(4).into(), hint })],
            ),
        ] {
            let (mut peer, mut appends) = connect().await;
            let follow = async {
                for ((_, respond), answer) in receive(&mut appends, 2).await.into_iter().zip(answers) {
                    respond.send(answer).expect("awaited");
                }
            };
            assert_eq!(tokio::join!(responses(&mut peer, vec![request(5, 5), request(6, 6)]), follow).0, expected);
        }
    }

    #[tokio::test]
    async fn stream_fails_once_the_follower_holds_up_a_purge() {
        let (mut peer, mut appends) = connect().await;
        let purged = peer.network.outgoing.purged.clone();
        let requests = stream::iter([request(5, 5), request(6, 6)]);
        let mut responses = peer.stream_append(requests, RPCOption::new(Duration::MAX)).await.expect("a stream");
        let follow = async {
            let mut received = receive(&mut appends, 2).await;
            received.remove(0).1.send(Appended::Success).expect("awaited");
            received
        };
        let (first, _unanswered) = tokio::join!(responses.next(), follow);
        assert_eq!(first.expect("a response").ok(), acknowledged([5]).pop());

        purged.send_replace(Some(5));
        timeout(Duration::from_millis(50), responses.next()).await.expect_err("the follower has those");
        purged.send_replace(Some(6));
        let error = responses.next().await.expect("a response").expect_err("the stream fails");
        assert!(error.to_string().contains("being purged"), "{error}");
        assert!(responses.next().await.is_none(), "openraft polls a closed stream until it ends");
    }

    #[tokio::test]
    async fn sole_voter_sends_only_what_its_disk_has() {
        let (mut peer, mut appends) = connect().await;
        let membership = Membership { voters: vec![[1].into()], ..Membership::default() };
        let committed_membership_config = Arc::new(StoredMembership { at: None, membership }.into());
        let (_core, reported) = watch::channel(Metrics { committed_membership_config, ..Metrics::new_initial(1) });
        peer.network.metrics.get_or_init(|| reported);
        let sync = peer.network.sync.clone();
        sync.begin(Some(5));
        let follow = async {
            receive(&mut appends, 0).await;
            sync.end(true);
            receive(&mut appends, 1).await.remove(0).1.send(Appended::Success).expect("awaited");
        };
        assert_eq!(tokio::join!(responses(&mut peer, vec![request(5, 5)]), follow).0, acknowledged([5]));
    }

    #[tokio::test]
    async fn entry_that_removes_a_vote_is_sent_only_once_committed() {
        let (mut peer, mut appends) = connect().await;
        tokio::spawn(async move {
            while let Some((_, respond)) = appends.recv().await {
                respond.send(Appended::Success).ok();
            }
        });
        let (core, reported) = watch::channel(Metrics::new_initial(1));
        peer.network.metrics.get_or_init(|| reported);
        let members = |voters: [u64; 3]| Membership { voters: vec![voters.into()], ..Membership::default() };

        // The follower is node 2. Entry 8 sets `voters`, and the leader's core reports `now` as the current voters.
        for (voters, now, term, first, committed, expected) in [
            ([1, 3, 4], 2, 3, 7, 7, &[7][..]),
            ([1, 3, 4], 2, 3, 8, 7, &[7]),
            ([1, 3, 4], 3, 3, 8, 8, &[8, 9]),
            ([1, 2, 4], 2, 3, 8, 7, &[8, 9]),
            ([1, 3, 4], 3, 4, 8, 7, &[7]),
            ([1, 3, 4], 2, 4, 8, 7, &[8, 9]),
        ] {
            let now = StoredMembership { at: None, membership: members([1, now, 4]) };
            core.send_modify(|reported| reported.membership_config = Arc::new(now.into()));
            let mut requests = vec![request(first, 7), request(9, 9)];
            requests[0].entries.push(Entry { position: at(8), payload: Payload::Membership(members(voters)) }.into());
            for request in &mut requests {
                (request.vote, request.leader_commit) = (RaftVote::new_committed(term, 1), Some(at(committed).into()));
            }
            let expected = acknowledged(expected.iter().copied());
            assert_eq!(responses(&mut peer, requests).await, expected, "{voters:?} {term} {first} {committed}");
        }
    }
}
