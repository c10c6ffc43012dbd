//! The log in the database: takeovers, outages and compaction.

use std::time::Duration;

use leaseward::Cluster;
use leaseward_tests::postgres::Postgres;
use leaseward_tests::{Lab, Plan};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_outlives_either_node() {
    let Some(postgres) = Postgres::new().await else { return };
    let mut lab = Lab::start(Plan { voters: 2, leasing: Some(postgres.leasing()), ..Plan::default() }).await;
    let cluster = Cluster::with_client(lab.client());
    let request = |name| cluster.lease(name).unwrap().ttl(Duration::from_secs(30));
    let held = request("held").acquire().await.unwrap();
    let mut token = held.token();
    for name in ["a", "b"] {
        let leader = lab.leader().await;
        lab.kill_voter(leader);
        let next = request(name).acquire().await.unwrap().token();
        assert!(next > std::mem::replace(&mut token, next));
        assert!(request("held").try_acquire().await.unwrap().is_none());
        lab.start_voter(leader);
    }
    held.check().unwrap();
}
