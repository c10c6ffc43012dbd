//! Rolling deploys that go on as soon as `start` returns, and instances that return without their volumes.

use std::fs;
use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::try_join_all;
use leaseward::{Cluster, Code};
use leaseward_tests::free_port;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::timeout;

use super::{Trio, code, commits, shut_down, until_voters, within};

fn new_address() -> SocketAddr {
    ([127, 0, 0, 1], free_port()).into()
}

/// Simulates a DNS name: connections to `name` go to the address that was set last.
async fn dns_record(name: SocketAddr) -> watch::Sender<SocketAddr> {
    let (listener, (record, target)) = (TcpListener::bind(name).await.expect("free"), watch::channel(new_address()));
    tokio::spawn(async move {
        while let Ok((mut from, _)) = listener.accept().await {
            let target = *target.borrow();
            tokio::spawn(async move {
                tokio::io::copy_bidirectional(&mut from, &mut TcpStream::connect(target).await?).await
            });
        }
    });
    record
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn start_waits_for_late_dns_and_for_the_removal_of_its_predecessor() {
    let (trio, mut records) = (Trio::new(), Vec::new());
    for name in trio.addresses {
        records.push(dns_record(name).await);
    }
    // The nodes have no names, so each must recognize its predecessor by itself.
    let (names, data) = (trio.addresses.map(|it| it.to_string()), |i: usize| trio.dir.path().join(i.to_string()));
    let start = |i, at| Cluster::builder().data_dir(data(i)).listen(at).advertise(&names[i]).bootstrap(&names).start();
    let mut nodes = within(try_join_all((0..3).map(|i| start(i, *records[i].borrow())))).await.unwrap();
    nodes[0].kv().put("/key", "precious").await.unwrap();

    for (i, loses_volume, is_dns_late) in [(2, false, true), (1, true, true), (0, true, false), (2, true, false)] {
        nodes[i].shutdown().await;
        if loses_volume {
            fs::remove_dir_all(data(i)).unwrap();
        }
        let address = new_address();
        let mut starting = pin!(start(i, address));
        assert!(!is_dns_late || timeout(Duration::from_secs(3), &mut starting).await.is_err(), "no peer reaches it");
        records[i].send_replace(address);
        nodes[i] = within(starting).await.unwrap();
        let members = nodes[i].voter().unwrap().replica().status().membership;
        assert_eq!(members.voters, [members.nodes.into_keys().collect()]);
        assert_eq!(members.voters[0].len(), 3);
    }
    assert_eq!(nodes[2].kv().get("/key").await.unwrap().unwrap().value, b"precious");

    within(nodes[2].ready()).await.unwrap();
    shut_down(&nodes).await;
    assert_eq!(code(nodes[2].ready().await), Code::ShutDown);
}

async fn first_node_returns_empty(has_tls: bool) {
    let trio = Trio::new();
    let addresses = trio.addresses.map(|it| it.to_string());
    let alone = trio.node(0).peers([""; 0]);
    let first = if has_tls { alone.init_tls() } else { alone };
    let mut nodes = vec![within(first.clone().start()).await.expect("started")];
    for i in 1..3 {
        let mut node = trio.node(i).peers(&addresses);
        if has_tls {
            node = node.join_token(nodes[0].create_join_token(&format!("n{i}")).await.expect("a token"));
        }
        nodes.push(within(node.start()).await.expect("started"));
    }
    until_voters(&nodes[1], 3).await;
    nodes[0].shutdown().await;
    fs::remove_dir_all(trio.dir.path().join("n0")).expect("removed");
    commits(&nodes[1]).await;

    assert_eq!(code(within(first.clone().start()).await), Code::AlreadyExists);
    let mut listed = first.peers(&addresses);
    if has_tls {
        // No peer calls its new address.
        assert_eq!(code(within(listed.clone().listen(new_address()).start()).await), Code::AlreadyExists);
        listed = listed.join_token(nodes[1].create_replacement_token("n0").await.expect("a token"));
    }
    let refusal = within(listed.clone().start()).await.map(drop).expect_err("its name is taken").to_string();
    assert!(refusal.contains("`Builder::replace`"), "{refusal}");
    nodes[0] = within(listed.replace().start()).await.expect("it rejoins");
    until_voters(&nodes[0], 3).await;
    shut_down(&nodes).await;
}

mod timed {
    #[tokio::test]
    async fn first_node_with_an_empty_volume_founds_no_second_cluster() {
        tokio::join!(super::first_node_returns_empty(false), super::first_node_returns_empty(true));
    }
}
