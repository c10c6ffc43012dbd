//! Forming, securing and repairing a cluster with `Cluster::builder`.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use leaseward::{Backups, Builder, Cluster, Role};
use leaseward_tests::eventually;

use super::{Trio, code, commits, job, shut_down, until_voters, within};

fn on_any_port(data: &Path) -> Builder {
    Cluster::builder().data_dir(data).listen(([127, 0, 0, 1], 0).into())
}

#[tokio::test]
async fn shared_peer_list_refuses_a_copy_and_replaces_a_lost_disk() {
    let trio = Trio::new();
    let mut nodes = trio.start().await;
    let (data, copy) = (trio.dir.path().join("n2"), trio.dir.path().join("copy"));
    nodes[2].shutdown().await;
    assert!(Command::new("cp").arg("-r").args([&data, &copy]).status().unwrap().success());
    nodes[2] = within(trio.node(2).start()).await.unwrap();
    assert_eq!(code(within(on_any_port(&copy).node("n2").start()).await), "LW0603");
    assert_eq!(code(trio.node(2).start().await), "LW0606");

    let before = nodes[0].nodes().await.unwrap();
    nodes[2].shutdown().await;
    fs::remove_dir_all(data).unwrap();
    nodes[2] = within(trio.node(2).start()).await.unwrap();
    let is_replaced = async || nodes[0].nodes().await.unwrap()[2].id > before[2].id;
    eventually("the old node is replaced", is_replaced).await;
    until_voters(&nodes[0], 3).await;
    commits(&nodes[2]).await;

    assert_eq!(code(nodes[0].remove_node("n9").await), "LW0404");
    nodes[2].shutdown().await;
    nodes[0].remove_node("n2").await.unwrap();
    eventually("the node is removed", async || nodes[0].nodes().await.unwrap().len() == 2).await;
    assert_eq!(code(within(trio.node(2).start()).await), "LW0603", "a removed node does not start");
    shut_down(&nodes).await;
}

#[tokio::test]
async fn unnamed_nodes_on_port_zero_restart_and_learn_each_other() {
    let dir = tempfile::tempdir().unwrap();
    let node = |name| on_any_port(&dir.path().join(name));
    let first = node("a").start().await.unwrap();
    let peers = [first.local_addr().unwrap().to_string()];
    let second = node("b").peers(&peers).start().await.unwrap();
    let third = node("c").peers(&peers).start().await.unwrap();
    until_voters(&third, 3).await;
    let (name, address) = (third.nodes().await.unwrap().remove(2).name, third.local_addr().unwrap());
    third.shutdown().await;

    let _taken = TcpListener::bind(address);
    let third = within(node("c").start()).await.unwrap();
    assert_eq!(third.voter().unwrap().replica().status().name, name);
    assert_ne!(third.local_addr(), Some(address));
    let moved = third.local_addr().unwrap().to_string();
    eventually("the first client learns the new address", async || first.client().addresses().contains(&moved)).await;
    first.voter().unwrap().stop().await;
    commits(&first).await;

    first.shutdown().await;
    let is_free = TcpListener::bind(&peers[0]).is_ok();
    let restarted = within(node("a").start()).await.unwrap();
    assert!(!is_free || restarted.local_addr() == first.local_addr());
    shut_down(&[restarted, second, third]).await;
}

#[tokio::test]
async fn tls_cluster_is_created_joined_and_repaired() {
    let dir = tempfile::tempdir().unwrap();
    let node = |name| on_any_port(&dir.path().join(name)).node(name);
    let first = node("a").init_tls().start().await.unwrap();
    let (peer, ca) = (first.local_addr().unwrap().to_string(), dir.path().join("a/tls/ca.pem"));
    let join = |name, token: &str| node(name).peers([&peer]).join_token(token);
    let invitation = first.create_join_token("b").await.unwrap();
    assert_eq!(code(join("c", &invitation).start().await), "LW0424");
    let second = within(join("b", &invitation).start()).await.unwrap();
    let third = within(join("c", &second.create_join_token("c").await.unwrap()).start()).await.unwrap();
    until_voters(&third, 3).await;

    assert_eq!(code(Cluster::connect(&peer).await), "LW0426");
    let admin = dir.path().join("a/tls/admin.token");
    assert_eq!(admin.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    commits(&Cluster::connect_tls(&peer, &ca, &fs::read_to_string(admin).unwrap()).await.unwrap()).await;
    let token = third.create_access_token("worker", [Role::Holder("job".into())]).await.unwrap();
    let remote = Cluster::connect_tls(&peer, &ca, &token).await.unwrap();
    commits(&remote).await;
    assert_eq!(code(remote.lease("other").unwrap().acquire().await), "LW0403");
    assert_eq!(code(remote.remove_node("c").await), "LW0403");
    assert!(remote.create_access_token("more", [Role::Admin]).await.is_err());
    first.revoke_access_token("worker").await.unwrap();
    eventually("the token is refused", async || Cluster::connect_tls(&peer, &ca, &token).await.is_err()).await;

    let old = third.nodes().await.unwrap()[2].id;
    third.shutdown().await;
    fs::remove_dir_all(dir.path().join("c")).unwrap();
    let third = within(join("c", &first.create_replacement_token("c").await.unwrap()).replace().start()).await.unwrap();
    eventually("the old node is replaced", async || first.nodes().await.unwrap()[2].id > old).await;

    // The settings of the first start also serve for a restart.
    second.shutdown().await;
    let second = within(join("b", &invitation).start()).await.unwrap();
    let _lease = job(&second).acquire().await.unwrap();
    first.shutdown().await;
    let first = within(node("a").init_tls().start()).await.unwrap();
    assert!(job(&first).try_acquire().await.unwrap().is_none());
    shut_down(&[second, first, third]).await;
}

#[tokio::test]
async fn settings_that_cannot_work_are_refused() {
    for address in ["", "localhost:port", "ftp://127.0.0.1:1"] {
        assert_eq!(code(Cluster::connect(address).await), "LW0104");
    }
    let dir = tempfile::tempdir().unwrap();
    let (node, peers) = (|| on_any_port(dir.path()), ["127.0.0.1:0"]);
    for invalid in [
        node().advertise("127.0.0.1:7421"),
        node().bootstrap(peers),
        node().node("a").replace(),
        node().peers(peers).replace(),
        node().init_tls(),
        node().node("a").peers(peers).replace().init_tls(),
        node().backups(Backups::default().keep(0)),
        node().node("a").join_token("x"),
    ] {
        assert_eq!(code(within(invalid.clone().start()).await), "LW0104", "{invalid:?}");
    }
    // A start that is cancelled frees its directory.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let joining = node().peers([silent.local_addr().unwrap().to_string()]).start();
    assert!(tokio::time::timeout(std::time::Duration::from_millis(200), joining).await.is_err());
    node().start().await.unwrap().shutdown().await;
    assert_eq!(code(node().node("a").init_tls().start().await), leaseward::Code::AlreadyExists);
}
