//! Tests proposals, renewals, elections and membership changes.

use std::assert_matches;
use std::time::Duration;

use futures_util::future::join_all;
use leaseward_raft::net::wire::{Appended, MemberChange, NodeStatus, Renewal, Renewed, RpcRequest, RpcResponse};
use leaseward_raft::stored::{Entry, LogPosition, Payload, Vote};
use leaseward_raft::{Replica, Start, StartOptions, codec};
use leaseward_state::propose::Propose;
use leaseward_state::{Command, LeaseName, Reply, Request, RequestKey, Revision};
use tokio::time::{Instant, sleep, timeout};

use crate::nodes::{Cluster, WAIT_MAX, acquire, eventually, free_address, open, open_session};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_nodes_agree_and_a_follower_forwards() {
    let cluster = Cluster::new(3).await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    let session = open_session(cluster.node(follower), 60_000).await;
    assert_matches!(acquire(cluster.node(follower), session, "a").await, Reply::Granted { .. });
    let read = cluster.node((leader + 2) % 3).read().await.expect("readable");
    assert!(read.state.token(&LeaseName::new("a").expect("a name")).is_some(), "a read anywhere sees the grant");
    read.state.check_invariants().expect("intact");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_in_flight_while_the_leader_dies_is_applied_exactly_once() {
    let mut cluster = Cluster::new(3).await;
    for round in 0..3 {
        let leader = cluster.leader().await;
        let follower = (leader + 1) % 3;
        let node = cluster.node(follower).clone();
        let key = RequestKey { client: 7, sequence: round };
        let request = Request { key: Some(key), named: false, command: open(60_000).command };
        let before = node.read().await.expect("readable").state.sessions().count();
        let in_flight = {
            let (node, request) = (node.clone(), request.clone());
            tokio::spawn(async move { node.propose(request).await })
        };
        let began = Instant::now();
        cluster.stop(leader).await;
        let committed = timeout(WAIT_MAX, in_flight).await.expect("in time").expect("no panic").expect("committed");
        println!("answered {:?} after the leader's death", began.elapsed());
        let retried = node.propose(request).await.expect("committed");
        assert_eq!(retried, committed, "a retry gets the same reply and revision");
        let after = node.read().await.expect("readable").state.sessions().count();
        assert_eq!(after, before + 1, "applied once");
        cluster.start(leader).await;
        let restarted = cluster.node(leader).clone();
        timeout(WAIT_MAX, restarted.ready()).await.expect("it comes back");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_transfers_under_continuous_writes() {
    let cluster = Cluster::new(3).await;
    let leader = cluster.leader().await;
    let node = cluster.node(leader);
    let writer = async |_| {
        while timeout(WAIT_MAX, node.propose(open(60_000))).await.is_ok() {}
    };
    let writers = join_all((0..32).map(writer));
    let handed_over = async {
        sleep(Duration::from_millis(200)).await;
        node.ask_self(RpcRequest::Members(MemberChange::Transfer(None))).await
    };
    tokio::select! {
        _ = writers => unreachable!("the writers never finish"),
        response = timeout(WAIT_MAX, handed_over) => assert_eq!(response.expect("in time"), RpcResponse::Done),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_transfers_and_a_voter_with_a_lost_disk_is_replaced() {
    let mut cluster = Cluster::new(3).await;
    let leader = cluster.leader().await;
    let began = Instant::now();
    let response = cluster.node(leader).ask_self(RpcRequest::Members(MemberChange::Transfer(None))).await;
    println!("handed over in {:?}: {response:?}", began.elapsed());
    eventually("another one leads", || cluster.live().any(|(i, node)| i != leader && node.leading().is_some())).await;

    let leader = cluster.leader().await;
    let lost = (leader + 1) % 3;
    let old_id = cluster.node(lost).node();
    // A copy of the node's settings: a healthy node must not be replaced by one with an empty disk.
    let mut duplicate = cluster.settings(lost);
    (duplicate.data, duplicate.listen) = (cluster.dir.path().join("double"), free_address());
    let addresses = vec![cluster.addresses[leader].to_string()];
    let refused = Replica::start(duplicate, Start::Join { addresses, replace: true }, StartOptions::default())
        .await
        .err()
        .expect("refused");
    assert!(refused.code() == "LW0608" && refused.to_string().contains("is still running"), "{refused}");
    cluster.stop(lost).await;
    std::fs::remove_dir_all(cluster.settings(lost).data).expect("removed");
    let addresses = vec![cluster.addresses[leader].to_string()];
    let refused = Replica::start(
        cluster.settings(lost),
        Start::Join { addresses: addresses.clone(), replace: false },
        StartOptions::default(),
    )
    .await;
    assert_eq!(refused.err().map(|error| error.code().to_owned()).as_deref(), Some("LW0608"));
    let start = Start::Join { addresses, replace: true };
    cluster.nodes[lost] =
        Some(Replica::start(cluster.settings(lost), start, StartOptions::default()).await.expect("it starts"));
    let new_id = cluster.node(lost).node();
    assert_ne!(old_id, new_id, "a fresh id for a fresh disk");
    eventually("the new one votes and the old one is gone", || {
        let membership = cluster.node(leader).status().membership;
        membership.voters.len() == 1
            && membership.voters[0].contains(&new_id)
            && !membership.nodes.contains_key(&old_id)
    })
    .await;
}

/// Otherwise it would keep callers waiting for entries that never arrive, and serve an outdated state.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_node_detects_its_removal_and_refuses_clients() {
    let cluster = Cluster::new(3).await;
    let leader = cluster.leader().await;
    let (removed, remaining) = ((leader + 1) % 3, (leader + 2) % 3);
    let request = RpcRequest::Members(MemberChange::Remove(cluster.node(removed).node()));
    assert_eq!(cluster.node(leader).ask_self(request).await, RpcResponse::Done);
    let reason = || cluster.node(removed).status().quarantined;
    eventually("it learns that", || reason().is_some_and(|reason| reason.contains("was removed"))).await;
    for code in [
        cluster.node(removed).propose(open(60_000)).await.expect_err("a removed node refuses clients").to_string(),
        cluster.node(removed).read().await.expect_err("a removed node refuses clients").to_string(),
    ] {
        assert!(code.contains("LW0603"), "{code}");
    }
    let response = cluster.node(removed).ask_self(RpcRequest::ReadPoint).await;
    assert_matches!(&response, RpcResponse::Failed { code, .. } if code == "LW0603");
    for node in [leader, remaining] {
        open_session(cluster.node(node), 60_000).await;
        assert_eq!(cluster.node(node).status().quarantined, None);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn append_with_a_gap_or_a_later_term_is_refused() {
    let cluster = Cluster::new(3).await;
    let leader = cluster.node(cluster.leader().await).status();
    let follower = cluster.live().map(|(_, node)| node).find(|node| node.node() != leader.node).expect("two are");
    let (term, node) = (leader.term, leader.node);
    let at = |term, index| LogPosition { term, node, index };
    for (previous, position, expected) in
        [(None, at(term, 1_000), "do not follow"), (Some(at(term, 999)), at(term + 1, 1_000), "a later leader")]
    {
        let entries = vec![Entry { position, payload: Payload::Blank }];
        let request =
            RpcRequest::Append { vote: Vote { term, node, committed: true }, previous, entries, committed: None };
        let response = follower.ask_self(request).await;
        assert_matches!(&response, RpcResponse::Failed { why, .. } if why.contains(expected));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_contact_alone_does_not_make_a_followers_state_fresh() {
    let mut cluster = Cluster::new(3).await;
    let leader = cluster.leader().await;
    let (NodeStatus { term, node, .. }, follower) = (cluster.node(leader).status(), (leader + 1) % 3);
    eventually("it has heard its leader", || cluster.node(follower).state_age().is_some()).await;
    for i in [2, 0] {
        cluster.stop((leader + i) % 3).await;
    }
    let (follower, old) = (cluster.node(follower), Some(Duration::from_millis(200)));
    eventually("its state grows old", || follower.state_age() >= old).await;
    let vote = Vote { term, node, committed: true };
    let response =
        follower.ask_self(RpcRequest::Append { vote, previous: None, entries: Vec::new(), committed: None }).await;
    assert_eq!(response, RpcResponse::Appended(Appended::Success));
    assert!(follower.state_age() >= old, "{:?}", follower.state_age());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn session_expires_no_sooner_than_a_ttl_after_its_last_renewal() {
    const TTL: Duration = Duration::from_secs(2);
    let cluster = Cluster::new(3).await;
    let leader = cluster.leader().await;
    let node = cluster.node(leader).clone();
    let session = open_session(&node, TTL.as_millis() as u64).await;
    let renewal = Renewal { session, known: Revision(0) };
    for _ in 0..25 {
        let renewed = node.renew(vec![renewal.clone()]).await.expect("it leads");
        assert_matches!(renewed[0], Renewed::Alive { .. });
        sleep(TTL / 20).await;
    }
    let sent = Instant::now();
    node.renew(vec![renewal.clone()]).await.expect("it leads");
    let mut published = node.published();
    timeout(WAIT_MAX, published.wait_for(|p| p.state.session(session).is_none()))
        .await
        .expect("it ends")
        .expect("still running");
    let lifetime = sent.elapsed();
    assert!(lifetime >= TTL, "it ended {lifetime:?} after its last renewal, before its time");
    println!("overshoot {:?}", lifetime - TTL);
    assert_matches!(node.renew(vec![renewal]).await.expect("it leads")[0], Renewed::Over);
}

/// Rule R4: a deadline counts from the voters' last acknowledgement to the old leader, not from the election, and
/// never ends too early.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_leader_expires_no_session_early() {
    const TTL: Duration = Duration::from_millis(1_000);
    let mut cluster = Cluster::new(3).await;
    for round in 0..5 {
        let leader = cluster.leader().await;
        // All voters have an older acknowledgement time, so what follows must be recorded too.
        cluster.node(leader).read().await.expect("readable");
        sleep(TTL * 4 / 10).await;
        let requested_at = Instant::now();
        let session = open_session(cluster.node(leader), TTL.as_millis() as u64).await;
        // The session is either only opened or also renewed, and its TTL has either just begun or nearly passed.
        let mut sent = requested_at;
        if round % 2 == 1 {
            sleep(TTL * 4 / 10).await;
            let renewal = Renewal { session, known: Revision(0) };
            sent = Instant::now();
            let renewed = cluster.node(leader).renew(vec![renewal]).await.expect("it leads");
            assert_matches!(renewed[0], Renewed::Alive { .. });
        }
        if round > 2 {
            sleep(TTL * 7 / 10).await;
        }
        let (was_leader, stopped_at) = (cluster.node(leader).leading().is_some(), Instant::now());
        cluster.stop(leader).await;
        let next = cluster.leader().await;
        let mut published = cluster.node(next).published();
        let expired = published.wait_for(|p| p.state.session(session).is_none());
        timeout(WAIT_MAX, expired).await.expect("it ends").expect("still running");
        let (lifetime, since_stop) = (sent.elapsed(), stopped_at.elapsed());
        println!("round {round}: it ended {lifetime:?} after its renewal, {since_stop:?} after the leader's end");
        // The holder's validity under rule R1.
        assert!(lifetime >= TTL.mul_f64(0.999 / 1.001), "rule R4: it ended {lifetime:?} after its last renewal");
        // On a busy machine, the leadership may have changed by then.
        assert!(
            !was_leader || since_stop >= TTL / 2,
            "rule R4: it ended {since_stop:?} after the leader, before a client could renew"
        );
        cluster.start(leader).await;
        let new = cluster.node(next).node();
        eventually("it follows", || cluster.node(leader).status().leader == Some(new)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn command_that_no_node_could_decode_stays_out_of_the_log() {
    let cluster = Cluster::new(3).await;
    let leader = cluster.node(cluster.leader().await);
    let mut command = open(60_000).command;
    for depth in 1..20 {
        command = Command::Atomic { conditions: Vec::new(), commands: vec![command] };
        let decodes = codec::decode::<Command>("command", &codec::encode(&command)).is_ok();
        assert_eq!(leader.propose(command.clone().into()).await.is_ok(), decodes, "depth {depth}");
    }
    open_session(leader, 60_000).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transfer_to_a_stopped_voter_names_it_as_unreachable() {
    let mut cluster = Cluster::new(3).await;
    let stopped = (cluster.leader().await + 1) % 3;
    let transfer = MemberChange::Transfer(Some(cluster.node(stopped).node()));
    cluster.stop(stopped).await;
    // After this write, the target also lags.
    open_session(cluster.node(cluster.leader().await), 60_000).await;

    let response = cluster.node(cluster.leader().await).ask_self(RpcRequest::Members(transfer)).await;
    let cause = format!("node {} is unreachable", cluster.settings(stopped).name);
    assert!(format!("{response:?}").contains(&cause), "{response:?}");
}
