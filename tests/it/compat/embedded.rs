//! Restores the scheduled backup that an embedded node of a release took.

use std::fs;

use leaseward::Cluster;
use leaseward_test_support::wait::within;
use leaseward_tests::WAIT_MAX;
use serde_json::{Value, json};

use super::recorded;

#[tokio::test]
async fn backup_of_an_embedded_node_is_restored_with_everything() {
    for release in ["14e99d1f", "3936adf4"] {
        restore(release).await;
    }
}

async fn restore(release: &str) {
    let (from, dir) = (recorded(release).join("embedded"), tempfile::tempdir().expect(release));
    let read = |name| fs::read_to_string(from.join(name)).expect(name);
    let (backup, data) = (dir.path().join("backup.lwb"), dir.path().join("a"));
    fs::copy(from.join("backup.lwb"), &backup).expect(release);

    let node = Cluster::builder().node("a").data_dir(&data).listen(([127, 0, 0, 1], 0).into()).init_tls();
    assert_eq!(node.restore(backup, None).await.expect(release).0, 1);
    let cluster = within("the node starts", node.start()).await.expect(release);
    assert_eq!(cluster.kv().get("/key").await.expect(release).expect("the key").value, b"precious");
    assert_eq!(
        *cluster.config::<Value>("app", "limits.toml").await.expect(release).current().value,
        json!({ "max": 10 })
    );
    assert_eq!(cluster.timers().await.expect(release), ["invoices".parse().expect(release)]);

    // The stored access token still works. The lease's earlier holder could still run, so the lease is withheld.
    let peer = cluster.local_addr().expect(release).to_string();
    let worker = Cluster::connect_tls(&peer, data.join("tls/ca.pem"), &read("worker.token")).await.expect(release);
    let request = || worker.lease("jobs/nightly").expect(release).ttl(WAIT_MAX);
    assert!(request().try_acquire().await.expect(release).is_none());
    cluster.resume_leases().await.expect(release);
    let lease = within("the lease is granted", request().acquire()).await.expect(release);
    assert!(
        lease.token().to_string().parse::<u64>().expect(release) > read("fencing-token").parse::<u64>().expect(release)
    );
    worker.shutdown().await;
    cluster.shutdown().await;
}
