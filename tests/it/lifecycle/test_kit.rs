//! The faults of `leaseward::testing`.

use std::time::Duration;

use leaseward::testing::TestCluster;

use super::{code, commits, job, within};

mod timed {
    use super::*;

    #[tokio::test]
    async fn killed_node_releases_nothing_and_keeps_its_data() {
        let mut cluster = TestCluster::start(3).await.unwrap();
        let leader = cluster.leader().await.unwrap();
        let (old, other) = (cluster.node(leader), cluster.node((leader + 1) % 3));
        let long = job(&old).acquire().await.unwrap();
        let short = old.lease("short").unwrap().ttl(Duration::from_secs(3)).acquire().await.unwrap();
        cluster.kill(leader).await;
        assert!(long.check().is_err());
        drop(long);
        assert_ne!(cluster.leader().await.unwrap(), leader);
        assert!(within(other.lease("short").unwrap().acquire()).await.unwrap().token() > short.token());

        for node in 0..3 {
            cluster.kill(node).await;
        }
        assert_eq!(code(cluster.leader().await), "LW0501");
        for node in 0..3 {
            cluster.restart(node).await.unwrap();
        }
        cluster.leader().await.unwrap();
        assert!(job(&cluster.node(leader)).try_acquire().await.unwrap().is_none(), "the long lease is still held");
        assert_eq!(code(old.nodes().await), "LW0630");

        let dir = cluster.dir().to_owned();
        drop(cluster);
        assert!(!dir.exists());
    }

    #[tokio::test]
    async fn minority_loses_its_lease_and_works_again_after_healing() {
        assert_eq!(code(TestCluster::start(2).await), "LW0104");
        let cluster = TestCluster::start(5).await.unwrap();
        let leader = cluster.leader().await.unwrap();
        let first = job(&cluster.node(leader)).ttl(Duration::from_secs(3)).acquire().await.unwrap();
        cluster.partition(&[leader, (leader + 1) % 5]);
        let second = within(job(&cluster.node(cluster.leader().await.unwrap())).acquire()).await.unwrap();
        assert!(first.check().is_err() && second.token() > first.token());
        second.release().await.unwrap();
        cluster.heal();
        commits(&cluster.node(leader)).await;
    }
}
