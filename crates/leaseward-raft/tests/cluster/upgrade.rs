//! Tests clusters with nodes of different releases. A node plays an earlier release by advertising its feature level.

use std::assert_matches;
use std::sync::Arc;

use leaseward_raft::net::wire::{MemberChange, RpcRequest, RpcResponse};
use leaseward_raft::{Replica, Settings, Start, StartError, StartOptions};
use leaseward_state::feature::{FEATURE_LEVEL, PREVIOUS_LEVEL};
use leaseward_state::propose::{NotCommitted, Propose};
use leaseward_state::server::{HeldMounts, ServerCommand};
use leaseward_state::{Command, Event, FencingToken, Reply, Request, SessionId};
use tokio::time::{Instant, timeout};

use crate::nodes::{Cluster, WAIT_MAX, eventually, open, open_session};

const OLDER_LEVEL: u32 = PREVIOUS_LEVEL - 1;

/// Returns a command that the previous release cannot read.
fn newer() -> Request {
    let (machine, server) = ("m1".parse().expect("a name"), "web".parse().expect("a name"));
    let (session, token) = (SessionId(0), FencingToken(1));
    let held = HeldMounts { machine, session, server, token, why: "busy".into(), failure: None };
    let command = Command::from(ServerCommand::HoldVolume(held));
    assert_eq!(command.feature_level(), FEATURE_LEVEL);
    command.into()
}

fn level(node: &Replica) -> u32 {
    node.published().borrow().state.feature_level()
}

async fn reaches(cluster: &Cluster, expected: u32) {
    eventually("every node has the level", || cluster.live().all(|(_, node)| level(node) == expected)).await;
}

/// Starts a stopped node with the release that supports this level.
async fn start_with(cluster: &mut Cluster, i: usize, feature_level: u32) -> Result<(), StartError> {
    let settings = Settings { feature_level, fatal: Arc::new(|_| ()), ..cluster.settings(i) };
    cluster.nodes[i] = Some(Replica::start(settings, Start::Bootstrap, StartOptions::default()).await?);
    Ok(())
}

async fn restart_with(cluster: &mut Cluster, i: usize, feature_level: u32) {
    cluster.stop(i).await;
    start_with(cluster, i, feature_level).await.expect("it starts");
    timeout(WAIT_MAX, cluster.node(i).ready()).await.expect("in time");
    cluster.leader().await;
}

/// Returns why a new node with this level cannot join.
async fn refused_join(cluster: &Cluster, feature_level: u32) -> StartError {
    let data = cluster.dir.path().join("stranger");
    let joiner = Settings { feature_level, ..Settings::new("stranger", data, crate::nodes::free_address()) };
    let addresses = vec![cluster.addresses[cluster.leader().await].to_string()];
    Replica::start(joiner, Start::Join { addresses, replace: false }, StartOptions::default())
        .await
        .err()
        .expect("refused")
}

/// Returns a running cluster of a release before the previous one, whose nodes have all applied its level.
async fn older_cluster() -> Cluster {
    let cluster = Cluster::with(3, |settings| settings.feature_level = OLDER_LEVEL).await;
    open_session(cluster.node(cluster.leader().await), 60_000).await;
    reaches(&cluster, OLDER_LEVEL).await;
    cluster
}

async fn refusal(node: &Replica, request: Request) -> String {
    node.propose(request).await.expect_err("refused").code().to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_cluster_begins_at_its_first_nodes_level() {
    let cluster = Cluster::new(3).await;
    let follower = (cluster.leader().await + 1) % 3;
    cluster.node(follower).propose(newer()).await.expect("committed");
    let read = cluster.node(follower).read().await.expect("readable");
    assert_eq!(read.state.feature_level(), FEATURE_LEVEL);
}

/// Finishes an upgrade. Retries, because a leader that was just elected may not respond in time.
async fn finish(node: &Replica) {
    let began = Instant::now();
    loop {
        match node.ask_self(RpcRequest::Members(MemberChange::FinishUpgrade)).await {
            RpcResponse::Done => return,
            RpcResponse::Failed { code, .. } if code == "LW0501" || code == "LW0502" || code == "LW0612" => {}
            other => panic!("{other:?}"),
        }
        assert!(began.elapsed() < WAIT_MAX, "never finished");
    }
}

/// A rolling upgrade: the nodes move to the new release one by one, and only then can a command be proposed that the
/// old release cannot read.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn newer_commands_are_refused_until_the_upgrade_is_finished() {
    let mut cluster = Cluster::with(3, |settings| settings.feature_level = PREVIOUS_LEVEL).await;
    let leader = cluster.leader().await;
    open_session(cluster.node(leader), 60_000).await;
    for (upgraded, i) in (0..3).filter(|i| *i != leader).chain([leader]).enumerate() {
        for node in cluster.live().map(|(_, node)| node.clone()).collect::<Vec<_>>() {
            assert_eq!(refusal(&node, newer()).await, "LW0612", "refused everywhere");
        }
        let response = cluster.node(i).ask_self(RpcRequest::Members(MemberChange::FinishUpgrade)).await;
        if upgraded > 0 {
            assert_matches!(response, RpcResponse::Failed { code, .. } if code == "LW0612");
        }
        restart_with(&mut cluster, i, FEATURE_LEVEL).await;
    }
    let node = cluster.node(cluster.leader().await).clone();
    assert_eq!(refusal(&node, newer()).await, "LW0612", "the upgrade is not finished yet");
    finish(&node).await;
    node.propose(newer()).await.expect("committed");

    // The old release cannot come back, neither with its data nor as a new node.
    reaches(&cluster, FEATURE_LEVEL).await;
    let follower = (cluster.leader().await + 1) % 3;
    cluster.stop(follower).await;
    assert_eq!(start_with(&mut cluster, follower, PREVIOUS_LEVEL).await.expect_err("refused").code(), "LW0601");
    assert_eq!(refused_join(&cluster, PREVIOUS_LEVEL).await.code(), "LW0612");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_that_meets_an_older_peer_changes_nothing() {
    let mut cluster = older_cluster().await;
    let follower = (cluster.leader().await + 1) % 3;
    cluster.stop(follower).await;
    let restart = start_with(&mut cluster, follower, FEATURE_LEVEL).await.expect_err("refused");
    for refused in [restart, refused_join(&cluster, FEATURE_LEVEL).await] {
        assert_eq!(refused.code(), "LW0618", "{refused}");
        assert!(refused.to_string().contains("0.1.2 first, or stop all nodes"), "{refused}");
    }

    restart_with(&mut cluster, follower, OLDER_LEVEL).await;
    let read = cluster.node(follower).read().await.expect("readable");
    assert_eq!((read.state.feature_level(), read.applied.membership.membership.nodes.len()), (OLDER_LEVEL, 3));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn older_data_is_raised_before_any_other_write_and_only_with_every_node() {
    let mut cluster = older_cluster().await;
    let revision = cluster.node(cluster.leader().await).read().await.expect("readable").state.revision();
    for i in 0..3 {
        cluster.stop(i).await;
    }

    // Two nodes elect a leader, but the third may still have its old release.
    for i in 0..2 {
        start_with(&mut cluster, i, FEATURE_LEVEL).await.expect("it starts");
    }
    eventually("a leader is elected", || cluster.live().all(|(_, node)| node.leader().is_some())).await;
    let (first, second) = (cluster.node(0), cluster.node(1));
    let outcomes = tokio::join!(first.propose(open(60_000)), second.propose(open(60_000)), first.read());
    assert_matches!(outcomes, (Err(NotCommitted::NoLeader), Err(NotCommitted::NoLeader), Err(NotCommitted::NoLeader)));
    assert!(cluster.live().all(|(_, node)| node.leading().is_none()));

    // It has.
    start_with(&mut cluster, 2, OLDER_LEVEL).await.expect("it starts");
    for i in 0..2 {
        let why = timeout(WAIT_MAX, cluster.node(i).failed()).await.expect("it stops");
        assert!(why.contains("LW0618") && why.contains("node n2"), "{why}");
    }
    for i in 0..3 {
        cluster.stop(i).await;
    }

    for i in 0..3 {
        start_with(&mut cluster, i, FEATURE_LEVEL).await.expect("it starts");
    }
    let leader = cluster.node(cluster.leader().await);
    assert_eq!(level(leader), FEATURE_LEVEL);
    let written = leader.propose(open(60_000)).await.expect("committed");
    assert_matches!(written.reply, Reply::Session(_));

    // The older release may have recorded its last change of voters just before it stopped.
    let state = leader.read().await.expect("readable").state;
    let events = state.events_after(revision).expect("kept").map(|recorded| &recorded.event);
    let events: Vec<_> = events.skip_while(|event| matches!(event, Event::VotersChanged { .. })).collect();
    assert_matches!(events[..], [Event::FeatureLevelRaised { level: FEATURE_LEVEL }, Event::SessionOpened { .. }]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_new_node_has_the_upgrade_to_the_previous_release_finished() {
    let mut cluster = older_cluster().await;
    for i in 0..3 {
        restart_with(&mut cluster, i, PREVIOUS_LEVEL).await;
    }
    let follower = (cluster.leader().await + 1) % 3;
    assert_eq!(level(cluster.node(follower)), OLDER_LEVEL);

    restart_with(&mut cluster, follower, FEATURE_LEVEL).await;
    reaches(&cluster, PREVIOUS_LEVEL).await;
    open_session(cluster.node(follower), 60_000).await;
}
