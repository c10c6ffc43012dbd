//! Scheduled backups, restores and recoveries of embedded nodes.

use std::fs;
use std::time::Duration;

use futures_util::future::try_join_all;
use leaseward::{Backups, Cluster, Code};
use leaseward_tests::eventually;

use super::{Trio, code, commits, job, shut_down, within};

/// Checks that the key has survived, and that leases are withheld until they are resumed.
async fn resume(cluster: &Cluster) {
    assert_eq!(cluster.kv().get("/key").await.expect("read").expect("it exists").value, b"precious");
    assert!(job(cluster).try_acquire().await.expect("a response").is_none());
    cluster.resume_leases().await.expect("resumed");
    commits(cluster).await;
}

#[tokio::test]
async fn scheduled_backup_restores_a_tls_cluster_in_place_and_on_an_empty_volume() {
    let (dir, backups) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let data = dir.path().join("a");
    let node = Cluster::builder().node("a").data_dir(&data).listen(([127, 0, 0, 1], 0).into()).init_tls();
    let cluster = node.clone().start().await.unwrap();
    cluster.kv().put("/key", "precious").await.unwrap();
    cluster.shutdown().await;
    let [ca, token] = ["ca.pem", "admin.token"].map(|it| fs::read_to_string(data.join("tls").join(it)).unwrap());

    let schedule = Backups::default().dir(backups.path()).every(Duration::from_secs(1)).keep(100);
    let cluster = node.clone().backups(schedule).start().await.unwrap();
    let files = || fs::read_dir(backups.path()).unwrap().map(|it| it.unwrap().path());
    let backup = || files().find(|it| it.extension() == Some("lwb".as_ref()));
    eventually("a backup is taken", async || backup().is_some()).await;
    assert_eq!(code(node.restore(backup().unwrap(), None).await), Code::DataDirLocked);
    cluster.shutdown().await;

    for (generation, keeps_ca) in [(1, true), (2, false)] {
        assert_eq!(node.restore(backup().unwrap(), None).await.unwrap().0, generation);
        let cluster = within(node.clone().start()).await.unwrap();
        let (peer, ca_file) = (cluster.local_addr().unwrap().to_string(), data.join("tls/ca.pem"));
        assert_eq!(fs::read_to_string(&ca_file).unwrap() == ca, keeps_ca);
        resume(&Cluster::connect_tls(&peer, ca_file, &token).await.unwrap()).await;
        cluster.shutdown().await;
        fs::remove_dir_all(&data).unwrap();
    }
}

#[tokio::test]
async fn survivor_recovers_and_the_others_return_only_with_empty_volumes() {
    let trio = Trio::new();
    let nodes = trio.start().await;
    nodes[0].kv().put("/key", "precious").await.unwrap();
    nodes[0].voter().unwrap().replica().read().await.unwrap();
    nodes[0].shutdown().await;
    assert_eq!(code(trio.node(0).recover(None).await), Code::AlreadyExists);
    shut_down(&nodes).await;
    drop(nodes);

    assert_eq!(trio.node(0).recover(None).await.unwrap().0, 1);
    let others = async {
        let refusal = trio.node(1).start().await.map(drop).unwrap_err().to_string();
        assert!(refusal.contains("an empty data directory"), "{refusal}");
        for name in ["n1", "n2"] {
            fs::remove_dir_all(trio.dir.path().join(name)).unwrap();
        }
        try_join_all([1, 2].map(|i| trio.node(i).start())).await
    };
    let (first, mut nodes) = within(async { tokio::try_join!(trio.node(0).start(), others) }).await.unwrap();
    resume(&nodes[0]).await;
    nodes.push(first);
    shut_down(&nodes).await;
}
