//! Restores the scheduled backup that an embedded node of a release took.

use std::fs;

use leaseward::Cluster;
use leaseward_test_support::wait::within;
use leaseward_tests::WAIT_MAX;
use serde_json::{Value, json};

use super::recorded;

#[tokio::test]
async fn backup_of_an_embedded_node_is_restored_with_everything() {
    let (from, dir) = (recorded("14e99d1f/embedded"), tempfile::tempdir().unwrap());
    let read = |name| fs::read_to_string(from.join(name)).expect(name);
    let (backup, data) = (dir.path().join("backup.lwb"), dir.path().join("a"));
    fs::copy(from.join("backup.lwb"), &backup).unwrap();

    let node = Cluster::builder().node("a").data_dir(&data).listen(([127, 0, 0, 1], 0).into()).init_tls();
    assert_eq!(node.restore(backup, None).await.unwrap().0, 1);
    let cluster = within("the node starts", node.start()).await.unwrap();
    assert_eq!(cluster.kv().get("/key").await.unwrap().expect("the key").value, b"precious");
    assert_eq!(*cluster.config::<Value>("app", "limits.toml").await.unwrap().current().value, json!({ "max": 10 }));
    assert_eq!(cluster.timers().await.unwrap(), ["invoices".parse().unwrap()]);

    // The stored access token still works. The lease's earlier holder could still run, so the lease is withheld.
    let peer = cluster.local_addr().unwrap().to_string();
    let worker = Cluster::connect_tls(&peer, data.join("tls/ca.pem"), &read("worker.token")).await.unwrap();
    let request = || worker.lease("jobs/nightly").unwrap().ttl(WAIT_MAX);
    assert!(request().try_acquire().await.unwrap().is_none());
    cluster.resume_leases().await.unwrap();
    let lease = within("the lease is granted", request().acquire()).await.unwrap();
    assert!(lease.token().to_string().parse::<u64>().unwrap() > read("fencing-token").parse::<u64>().unwrap());
    worker.shutdown().await;
    cluster.shutdown().await;
}
