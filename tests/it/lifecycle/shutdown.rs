//! What `Cluster::shutdown` does to leases, waiters, watches and leadership.

use std::sync::mpsc;
use std::time::Duration;

use leaseward::testing::TestCluster;
use leaseward::{Cluster, LostReason};
use leaseward_tests::{Lab, Plan, eventually};
use tokio::time::Instant;

use super::{code, commits, job, within};

#[tokio::test]
async fn remote_handle_ends_its_waiters_and_releases_its_leases() {
    let cluster = TestCluster::start(1).await.unwrap();
    let remote = Cluster::connect(&cluster.addresses()).await.unwrap();
    let published = cluster.node(0).voter().unwrap().replica().published();
    let sessions = || published.borrow().state.sessions().count();
    let _held = job(&remote).acquire().await.unwrap();
    let waiter = tokio::spawn(job(&remote).acquire());
    eventually("the waiter is queued", async || sessions() == 2).await;
    within(remote.shutdown()).await;
    assert_eq!(code(within(waiter).await.unwrap()), "LW0630");
    eventually("both sessions end", async || sessions() == 0).await;

    let remote = Cluster::connect(&cluster.addresses()).await.unwrap();
    drop(job(&remote).acquire().await.unwrap());
    remote.shutdown().await;
    commits(&cluster.node(0)).await;
}

#[tokio::test]
async fn config_watch_ends() {
    let lab = Lab::start(Plan { voters: 1, ..Plan::default() }).await;
    let files = tempfile::tempdir().unwrap();
    std::fs::write(files.path().join("max.json"), "1").unwrap();
    lab.works(&["config", "publish", "app", "--from", files.path().to_str().unwrap()]);
    let cluster = Cluster::with_client(lab.client());
    let mut watch = cluster.config::<u32>("app", "max.json").await.unwrap();
    let (changed, ()) = within(async { tokio::join!(watch.changed(), cluster.shutdown()) }).await;
    assert_eq!(code(changed), "LW0630");
    assert_eq!(code(within(watch.changed()).await), "LW0630");
}

#[tokio::test]
async fn lease_is_not_released_while_its_work_blocks() {
    let cluster = TestCluster::start(1).await.unwrap();
    let remote = Cluster::connect(&cluster.addresses()).await.unwrap();
    let lease = job(&remote).acquire().await.unwrap();
    let ((unblock, blocked), (started, has_started)) = (mpsc::channel::<()>(), tokio::sync::oneshot::channel());
    let work = async move {
        started.send(()).unwrap();
        blocked.recv().ok();
    };
    let worker = tokio::task::spawn_blocking(move || tokio::runtime::Handle::current().block_on(lease.hold(work)));
    has_started.await.unwrap();
    within(remote.shutdown()).await;
    assert!(job(&cluster.node(0)).try_acquire().await.unwrap().is_none());
    drop(unblock);
    assert_eq!(worker.await.unwrap().unwrap_err().reason, LostReason::ShutDown);
}

mod timed {
    use super::*;

    #[tokio::test]
    async fn lease_is_lost_before_the_next_holder_gets_it_and_leadership_moves() {
        let cluster = TestCluster::start(3).await.unwrap();
        let leader = cluster.leader().await.unwrap();
        let (old, other) = (cluster.node(leader), cluster.node((leader + 1) % 3));
        let replica = old.voter().unwrap().replica().clone();
        let budget = Duration::from_secs(1);
        let lease = job(&old).stop_budget(budget).acquire().await.unwrap();
        let began = Instant::now();
        let next = async {
            let _next = job(&other).acquire().await.unwrap();
            assert_eq!(lease.check().unwrap_err().reason, LostReason::ShutDown);
            assert!(began.elapsed() >= budget);
        };
        within(async { tokio::join!(old.shutdown(), old.shutdown(), next) }).await;
        assert_ne!(replica.status().leader, Some(replica.node()), "it stepped down before it stopped");
        assert_eq!(old.stopped().await.code(), "LW0630");
        assert_eq!(code(job(&old).acquire().await), "LW0630");
        assert_eq!(code(old.nodes().await), "LW0630");
        assert_eq!(code(old.create_join_token("n9").await), "LW0630");
    }

    #[tokio::test]
    async fn shutdown_returns_without_a_quorum() {
        let cluster = TestCluster::start(3).await.unwrap();
        let leader = cluster.leader().await.unwrap();
        let node = cluster.node(leader);
        let lease = job(&node).acquire().await.unwrap();
        cluster.isolate(leader);
        within(node.shutdown()).await;
        assert!(lease.check().is_err() && node.voter().is_none());
    }
}
