//! Tests invalid input on the peer port: the sender gets an error or is disconnected, and the node keeps serving.

use std::assert_matches;
use std::sync::Arc;
use std::time::Duration;

use leaseward_raft::codec::{self, ENVELOPE_BYTES, Kind};
use leaseward_raft::limits::{BULK_FRAME_BYTES_MAX, FRAME_BYTES_MAX, HELLO_BYTES_MAX, IN_TRANSIT_MAX};
use leaseward_raft::net::frame::{self, FrameError};
use leaseward_raft::net::wire::{Hello, PROTOCOL, Purpose, RpcRequest, RpcResponse, Welcome};
use leaseward_raft::{Replica, Settings, Start, StartOptions, Timing};
use leaseward_state::propose::Propose;
use leaseward_state::{Command, Reply};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

const WAIT_MAX: Duration = Duration::from_secs(20);

struct Node {
    replica: Replica,
    address: std::net::SocketAddr,
    _dir: TempDir,
}

impl Node {
    async fn start() -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let address = leaseward_test_support::ports::free_address();
        let settings = Settings {
            timing: Timing::fast(),
            propose_within: WAIT_MAX,
            free_bytes_min: 0,
            fatal: Arc::new(|reason| panic!("{reason}")),
            ..Settings::new("n", dir.path(), address)
        };
        let replica = Replica::start(settings, Start::Bootstrap, StartOptions::default()).await.expect("it starts");
        timeout(WAIT_MAX, replica.ready()).await.expect("it is ready");
        let node = Self { replica, address, _dir: dir };
        node.assert_healthy().await;
        node
    }

    fn hello(&self) -> Hello {
        let cluster = Some(self.replica.cluster());
        Hello { protocol: PROTOCOL, cluster, node: None, instance: 9, purpose: Purpose::Client }
    }

    async fn connect(&self) -> TcpStream {
        TcpStream::connect(self.address).await.expect("it listens")
    }

    /// Sends bytes as the first frame, and expects to be disconnected without a response.
    async fn assert_disconnects(&self, case: &str, bytes: &[u8]) {
        let mut stream = self.connect().await;
        stream.write_all(bytes).await.ok();
        assert_closed(&mut stream, case).await;
    }

    async fn handshake(&self) -> TcpStream {
        let mut stream = self.connect().await;
        frame::write(&mut stream, frame::HELLO, &self.hello()).await.expect("sent");
        let welcome: Welcome = frame::read(&mut stream, frame::HELLO).await.expect("a response");
        assert_matches!(welcome, Welcome::Welcome { .. });
        stream
    }

    async fn refusal(&self, hello: &Hello) -> String {
        let mut stream = self.connect().await;
        frame::write(&mut stream, frame::HELLO, hello).await.expect("sent");
        let welcome: Welcome = frame::read(&mut stream, frame::HELLO).await.expect("a response");
        let Welcome::Refused { code, why } = welcome else { panic!("{welcome:?}") };
        assert!(!why.is_empty());
        assert_closed(&mut stream, &code).await;
        code
    }

    async fn assert_healthy(&self) {
        let open = Command::OpenSession { name: "c".into(), ttl_ms: 60_000 };
        let proposed = async {
            loop {
                if let Ok(committed) = self.replica.propose(open.clone().into()).await {
                    return committed;
                }
                tokio::task::yield_now().await;
            }
        };
        let committed = timeout(WAIT_MAX, proposed).await.expect("it commits");
        assert_matches!(committed.reply, Reply::Session(_));
    }
}

async fn assert_closed(stream: &mut TcpStream, case: &str) {
    let mut rest = Vec::new();
    // The connection is closed, or reset if the node had unread bytes.
    timeout(WAIT_MAX, stream.read_to_end(&mut rest)).await.unwrap_or_else(|_| panic!("{case}: still open")).ok();
    assert!(rest.is_empty(), "{case}: received {rest:?}");
}

const MESSAGE: fn() -> Kind = || frame::message(Purpose::Client);

#[tokio::test]
async fn invalid_first_frame_closes_the_connection() {
    let node = Node::start().await;
    let hello = frame::bytes(frame::HELLO, &node.hello()).expect("it fits");
    node.assert_disconnects("an HTTP request", b"GET / HTTP/1.1\r\nHost: x\r\n\r\n").await;
    node.assert_disconnects("zeros", &[0; 64]).await;
    for at in 0..hello.len() {
        let mut flipped = hello.clone();
        flipped[at] ^= 0x80;
        // A larger length makes the node wait for more bytes, until the handshake times out (tested below).
        if !(4..8).contains(&at) {
            node.assert_disconnects(&format!("byte {at} flipped"), &flipped).await;
        }
    }
    let oversized = Kind { max: usize::MAX, ..frame::HELLO };
    node.assert_disconnects("oversized", &codec::seal(oversized, &vec![0; HELLO_BYTES_MAX + 1])).await;
    node.assert_disconnects("newer envelope", &codec::seal(Kind { version: 2, ..frame::HELLO }, b"")).await;
    node.assert_disconnects("another kind", &codec::seal(MESSAGE(), &codec::encode(&node.hello()))).await;
    node.assert_disconnects(
        "trailing bytes",
        &codec::seal(frame::HELLO, &[codec::encode(&node.hello()), vec![0]].concat()),
    )
    .await;
    node.assert_disconnects("half a hello and nothing more", &hello[..hello.len() - 1]).await;
    node.assert_healthy().await;
}

#[tokio::test]
async fn mismatched_handshake_is_refused_with_its_reason() {
    let node = Node::start().await;
    let hello = node.hello();
    let as_node = |id| Hello { node: Some(id), purpose: Purpose::Control, ..node.hello() };
    assert_eq!(node.refusal(&Hello { cluster: Some(1), ..hello.clone() }).await, "LW0602");
    assert_eq!(node.refusal(&Hello { protocol: PROTOCOL + 1, ..hello.clone() }).await, "LW0703");
    assert_eq!(node.refusal(&Hello { purpose: Purpose::Control, ..hello.clone() }).await, "LW0701");
    assert_eq!(node.refusal(&Hello { purpose: Purpose::Bulk, ..hello.clone() }).await, "LW0701");
    assert_eq!(node.refusal(&as_node(node.replica.node())).await, "LW0603");
    // A node that has the address of the one that it replaced connects to itself. That is not a clone.
    let mut stream = node.connect().await;
    frame::write(&mut stream, frame::HELLO, &hello).await.expect("sent");
    let welcome: Welcome = frame::read(&mut stream, frame::HELLO).await.expect("a response");
    let Welcome::Welcome { instance, .. } = welcome else { panic!("{welcome:?}") };
    assert_eq!(node.refusal(&Hello { instance, ..as_node(node.replica.node()) }).await, "LW0501");
    // Two processes claim the same node ID: the second one is a clone.
    let mut first = node.connect().await;
    frame::write(&mut first, frame::HELLO, &as_node(77)).await.expect("sent");
    let welcome: Welcome = frame::read(&mut first, frame::HELLO).await.expect("a response");
    assert_matches!(welcome, Welcome::Welcome { .. });
    // An open connection does not prove that the first process is alive. The second one retries until the first has
    // sent messages for longer than one can be in flight.
    let second = Hello { instance: 10, ..as_node(77) };
    let began = Instant::now();
    while node.refusal(&second).await != "LW0603" {
        assert!(began.elapsed() < WAIT_MAX, "a clone is never refused");
        let ping = frame::bytes(frame::message(Purpose::Control), &(0_u64, RpcRequest::Ping)).expect("it fits");
        first.write_all(&ping).await.expect("the connection is still open");
    }
    assert!(began.elapsed() >= IN_TRANSIT_MAX, "an in-flight message proves nothing");
    node.assert_healthy().await;
}

#[tokio::test]
async fn invalid_message_closes_only_its_connection() {
    let node = Node::start().await;
    let mut other = node.handshake().await;
    let request = frame::bytes(MESSAGE(), &(1_u64, RpcRequest::Status)).expect("it fits");
    let mut unknown = codec::encode(&(1_u64, RpcRequest::Status));
    unknown[8..12].copy_from_slice(&999_u32.to_le_bytes());
    let oversized = {
        let mut head = codec::seal(MESSAGE(), b"");
        head[4..8].copy_from_slice(&(BULK_FRAME_BYTES_MAX as u32 + 1).to_be_bytes());
        head
    };
    let damaged = {
        let mut bytes = request.clone();
        let last = bytes.len() - 1;
        bytes[last] ^= 1;
        bytes
    };
    let newer = codec::seal(Kind { version: 2, ..MESSAGE() }, &codec::encode(&(1_u64, RpcRequest::Status)));
    let garbage: Vec<u8> = (0..200).map(|i: u32| (i * 37 % 251) as u8).collect();
    let bad = [
        ("unknown question", codec::seal(MESSAGE(), &unknown)),
        ("oversized", oversized),
        ("damaged", damaged),
        ("newer", newer),
        ("garbage", garbage),
    ];
    for (case, bytes) in bad {
        let mut stream = node.handshake().await;
        stream.write_all(&bytes).await.ok();
        assert_closed(&mut stream, case).await;
    }
    // A connection that ends in the middle of a frame.
    let mut stream = node.handshake().await;
    stream.write_all(&request[..request.len() / 2]).await.expect("sent");
    drop(stream);

    other.write_all(&request).await.expect("sent");
    let (id, response): (u64, RpcResponse) = frame::read(&mut other, MESSAGE()).await.expect("a response");
    assert!(id == 1 && matches!(response, RpcResponse::Status(_)), "the others' connections live on");
    node.assert_healthy().await;
}

#[tokio::test]
async fn client_cannot_send_peer_requests() {
    let node = Node::start().await;
    let mut stream = node.handshake().await;
    let requests = [
        RpcRequest::TakeOver { term: 1 },
        RpcRequest::PreVote { term: 9, last: None },
        RpcRequest::PutFrames(Vec::new()),
        RpcRequest::PutDelta(Vec::new().into()),
    ];
    for (id, request) in (0_u64..).zip(requests) {
        frame::write(&mut stream, MESSAGE(), &(id, request)).await.expect("sent");
        let (_, response): (u64, RpcResponse) = frame::read(&mut stream, MESSAGE()).await.expect("a response");
        assert_matches!(response, RpcResponse::Failed { code, .. } if code == "LW0701");
    }
    node.assert_healthy().await;
}

async fn code(kind: Kind, mut bytes: &[u8]) -> &'static str {
    match frame::read::<RpcRequest>(&mut bytes, kind).await {
        Ok(request) => panic!("{request:?}"),
        Err(error) => error.code(),
    }
}

#[tokio::test]
async fn each_kind_of_bad_frame_has_its_code() {
    let kind = frame::message(Purpose::Control);
    let good = frame::bytes(kind, &RpcRequest::Status).expect("it fits");
    let mut too_long = good.clone();
    too_long[4..8].copy_from_slice(&(FRAME_BYTES_MAX as u32 + 1).to_be_bytes());
    assert_eq!(code(kind, &too_long).await, "LW0702", "refused by its head alone");
    let newer = codec::seal(Kind { version: 2, ..kind }, b"x");
    assert_eq!(code(kind, &newer).await, "LW0703");
    assert_eq!(code(kind, &[7; ENVELOPE_BYTES]).await, "LW0701");
    assert_eq!(code(kind, &codec::seal(kind, b"xyz")).await, "LW0701");
    for cut in 0..good.len() {
        assert_eq!(code(kind, &good[..cut]).await, "LW0501", "cut off at {cut}: the connection broke");
    }
    let large = RpcRequest::SnapshotPiece { transfer: "t".into(), offset: 0, bytes: vec![0; FRAME_BYTES_MAX] };
    let error = FrameError::from(frame::bytes(kind, &large).expect_err("the other side would refuse it"));
    assert_eq!(error.code(), "LW0702");
}
