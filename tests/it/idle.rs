//! Idle connections and watches cannot exhaust an agent.

use leaseward_raft::net::connection::Connection;
use leaseward_raft::net::transport::Transport;
use leaseward_raft::net::wire::{Hello, PROTOCOL, Purpose, RpcRequest};
use leaseward_state::SessionId;
use leaseward_tests::{Lab, Plan, WAIT_MAX, binary};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

const FILES: usize = 160;

async fn voter_with_few_files() -> (Lab, tokio::process::Child) {
    let mut lab = Lab::start(Plan { voters: 1, ..Plan::default() }).await;
    lab.kill_voter(0);
    let mut agent = tokio::process::Command::new("sh");
    agent.args(["-c", &format!("ulimit -n {FILES} && exec \"$0\" agent --config \"$1\" 2>/dev/null")]);
    let agent = agent.arg(binary()).arg(lab.voter_settings(0)).kill_on_drop(true).spawn().expect("it starts");
    lab.leader().await;
    (lab, agent)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watches_leave_capacity_for_renewals_on_both_ports() {
    let (lab, _agent) = voter_with_few_files().await;
    let http = reqwest::Client::builder().no_proxy().pool_max_idle_per_host(0).build().expect("a client");
    let url = |path: &str| format!("http://{}/v1/{path}", lab.api(0));
    let hello = Hello { protocol: PROTOCOL, cluster: None, node: None, instance: 1, purpose: Purpose::Client };
    let peer = lab.peer(0).to_string();
    let (mut streams, mut polls) = (Vec::new(), tokio::task::JoinSet::new());
    for _ in 0..FILES / 2 {
        streams.push(http.get(url("events")).header("Accept", "text/event-stream").send().await.expect("a response"));
        let watcher = Connection::open(Transport::PlainLoopback, &peer, &hello).await.expect("admitted");
        polls.spawn(async move { watcher.call(&RpcRequest::AwaitGrant(SessionId(u64::MAX)), WAIT_MAX).await });
    }
    let refused = streams.iter().find(|response| response.status() == 503).expect("a refusal");
    assert_eq!(refused.headers()["retry-after"], "1");

    let renewal = http.post(url("leases:renew")).json(&serde_json::json!({ "sessions": [] }));
    assert_eq!(renewal.send().await.expect("a response").status(), 200);
    lab.client().renew(Vec::new(), WAIT_MAX).await.expect("the peer port responds");

    // The renewal closed a stream. With another in its place, the CLI must retry until there is room.
    streams.push(http.get(url("events")).header("Accept", "text/event-stream").send().await.expect("a response"));
    tokio::spawn(async move {
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        drop(streams);
    });
    lab.works(&["lease", "acquire", "later"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_connections_are_capped_and_time_out_on_both_ports() {
    let (lab, _agent) = voter_with_few_files().await;
    let send = async |text: &str| {
        let mut stream = TcpStream::connect(lab.api(0)).await.expect("connected");
        stream.write_all(text.as_bytes()).await.expect("sent");
        stream
    };
    let mut events = send("GET /v1/events HTTP/1.1\r\nAccept: text/event-stream\r\n\r\n").await;
    events.read_u8().await.expect("the stream begins");

    let (mut streams, mut clients) = (Vec::new(), Vec::new());
    let hello = Hello { protocol: PROTOCOL, cluster: None, node: None, instance: 1, purpose: Purpose::Client };
    for text in ["", "GET /livez HTTP/1.1\r\n", "GET /livez HTTP/1.1\r\n\r\n"].iter().cycle().take(FILES) {
        streams.push(send(text).await);
        clients.push(
            Connection::open(Transport::PlainLoopback, &lab.peer(0).to_string(), &hello).await.expect("admitted"),
        );
    }
    streams
        .push(send("PUT /v1/leases/x HTTP/1.1\r\nContent-Type: application/json\r\nContent-Length: 9\r\n\r\n{").await);
    lab.works(&["lease", "acquire", "early"]);
    lab.client().status().await.expect("the peer port responds");

    let all_closed = async {
        for stream in &mut streams {
            stream.read_to_end(&mut Vec::new()).await.ok();
        }
        for client in &clients {
            client.closed().await;
        }
    };
    timeout(WAIT_MAX, all_closed).await.expect("every idle connection is closed");
    lab.works(&["lease", "acquire", "after-timeout"]);
    let mut received = Vec::new();
    while !String::from_utf8_lossy(&received).contains("after-timeout") {
        assert_ne!(
            timeout(WAIT_MAX, events.read_buf(&mut received)).await.expect("in time").expect("read"),
            0,
            "the stream was closed"
        );
    }
}
