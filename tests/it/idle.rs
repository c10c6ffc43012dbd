//! Idle connections cannot exhaust an agent.

use leaseward_raft::net::connection::Connection;
use leaseward_raft::net::transport::Transport;
use leaseward_raft::net::wire::{Hello, PROTOCOL, Purpose};
use leaseward_tests::{Lab, PATIENCE, Plan, binary};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_connections_are_capped_and_time_out_on_both_ports() {
    const FILES: usize = 160;
    let mut lab = Lab::start(Plan { voters: 1, ..Plan::default() }).await;
    lab.kill_voter(0);
    let mut agent = tokio::process::Command::new("sh");
    agent.args(["-c", &format!("ulimit -n {FILES} && exec \"$0\" agent --config \"$1\" 2>/dev/null")]);
    let _agent = agent.arg(binary()).arg(lab.voter_settings(0)).kill_on_drop(true).spawn().expect("it starts");
    lab.leader().await;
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
    timeout(PATIENCE, all_closed).await.expect("every idle connection is closed");
    lab.works(&["lease", "acquire", "after-timeout"]);
    let mut seen = Vec::new();
    while !String::from_utf8_lossy(&seen).contains("after-timeout") {
        assert_ne!(
            timeout(PATIENCE, events.read_buf(&mut seen)).await.expect("in time").expect("read"),
            0,
            "the stream was closed"
        );
    }
}
