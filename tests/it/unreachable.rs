//! An error says whether a request may have arrived, and otherwise names each address with its cause.

use std::net::TcpListener;
use std::time::Duration;

use leaseward::Error;
use leaseward::client::Client;
use leaseward_raft::net::transport::Transport;
use leaseward_raft::net::wire::{MemberChange, Outcome, RpcRequest, RpcResponse};
use leaseward_state::Command;
use leaseward_tests::site::Site;
use leaseward_tests::{Lab, Plan, eventually, free_port};

/// Returns the address of a closed port, and that of a server that accepts connections and never responds.
fn dead_addresses() -> (TcpListener, [String; 2]) {
    let silent = TcpListener::bind("127.0.0.1:0").expect("a port");
    let addresses = [format!("127.0.0.1:{}", free_port()), silent.local_addr().expect("bound").to_string()];
    (silent, addresses)
}

#[tokio::test]
async fn library_names_each_address_if_nothing_was_sent() {
    let (_silent, addresses @ [closed, silent]) = &dead_addresses();
    let (client, limit) = (Client::new(addresses.to_vec(), Transport::PlainAnywhere), Duration::from_secs(2));
    let removal = RpcRequest::Members(MemberChange::Remove(1));
    let (write, change, read) = tokio::join!(
        client.write_within(Command::OpenSession { name: "a".into(), ttl_ms: 10_000 }, limit),
        client.ask(&removal, limit),
        client.ask(&RpcRequest::Status, limit),
    );
    for error in [write.unwrap_err(), change.unwrap_err(), read.unwrap_err()] {
        let Error::Unavailable(why) = &error else { panic!("{error}") };
        assert!(why.contains(&format!("{closed}: Connection refused")) && why.contains(silent), "{why}");
    }
}

#[tokio::test]
async fn commands_name_each_address_if_nothing_was_sent() {
    let mut site = Site::new();
    site.init("").await;
    site.works("leaseward cert ca --to ca.pem; leaseward token create app --role admin --to app.token");
    let (_silent, [closed, silent]) = &dead_addresses();

    // Neither a TLS handshake nor the check before a token is sent carries the request.
    for flags in ["--ca-file ca.pem --token-file app.token", "--token-file app.token"] {
        for command in ["kv put a b", "server stop a", "lease ls", "run --lease a -- true"] {
            let line = format!("HOME=/nowhere leaseward --timeout 1s --addr {closed},{silent} {flags} {command}");
            let error = site.run(&line).expect_err("no node runs");
            for text in ["LW0501".into(), format!("{closed}: Connection refused"), format!("{silent}: timed out")] {
                assert!(error.contains(&text), "{error}");
            }
        }
    }

    // A plaintext request without a token is sent at once.
    site.fails(&format!("HOME=/nowhere leaseward --timeout 1s --addr http://{silent} kv put a b"), "LW0502");
}

#[tokio::test]
async fn write_that_cannot_be_forwarded_has_a_known_outcome() {
    let mut lab = Lab::start(Plan::default()).await;
    let leader = lab.leader().await;
    let (other, survivor) = ((leader + 1) % 3, (leader + 2) % 3);
    lab.kill_voter(other);
    lab.kill_voter(leader);

    // The first attempt may use a connection whose end the survivor has not noticed.
    let client = Client::new(vec![lab.peer(survivor).to_string()], Transport::PlainAnywhere);
    let ask = async |request| client.ask_once(&request, Duration::from_secs(60)).await.expect("the survivor responds");
    eventually("neither change may have been applied", async || {
        let open = Command::OpenSession { name: "a".into(), ttl_ms: 10_000 };
        let responses = tokio::join!(ask(RpcRequest::Propose(open.into())), ask(RpcRequest::Members(MemberChange::Remove(1))));
        matches!(responses, (RpcResponse::Proposed(Outcome::NotLeader), RpcResponse::Failed { code, .. }) if code == "LW0501")
    })
    .await;
}
