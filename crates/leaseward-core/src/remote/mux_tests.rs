//! Tests multiplexing over an in-memory stream, against a real peer or scripted frames.

use leaseward_os::TaskSet;
use tokio::io::{DuplexStream, ReadHalf, WriteHalf, duplex};
use tokio::time::timeout;

use super::*;

/// The local end's voters. Each echoes its input, except voter 9, which refuses connections.
#[derive(Clone)]
struct Echo;

impl Dial for Echo {
    type Connection = DuplexStream;

    async fn dial(&self, voter: u8) -> io::Result<DuplexStream> {
        if voter == 9 {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        let (ours, theirs) = duplex(1_000);
        tokio::spawn(async move {
            let (mut read, mut write) = split(theirs);
            tokio::io::copy(&mut read, &mut write).await.ok();
            // Writing after the end of the input shows that a half-close leaves the other direction open.
            write.write_all(b"over").await.ok();
            write.shutdown().await.ok();
        });
        Ok(ours)
    }
}

type Half = Stream<ReadHalf<DuplexStream>, WriteHalf<DuplexStream>>;

const SILENCE: Duration = Duration::from_secs(1);

fn stream(io: DuplexStream) -> Half {
    let (read, write) = split(io);
    Stream { read, write, decoder: Decoder::default() }
}

fn no_connections() -> mpsc::Receiver<Accepted<DuplexStream>> {
    mpsc::channel(1).1
}

/// Starts both ends. Returns the sender for the remote end's new connections.
fn both() -> mpsc::Sender<Accepted<DuplexStream>> {
    let (local_end, remote_end) = duplex(100_000);
    let (accept, accepted) = mpsc::channel(4);
    tokio::spawn(multiplex(stream(local_end), no_connections(), Some(Echo), SILENCE));
    tokio::spawn(multiplex(stream(remote_end), accepted, None::<Echo>, SILENCE));
    accept
}

async fn connect(accept: &mpsc::Sender<Accepted<DuplexStream>>, voter: u8) -> DuplexStream {
    let (ours, connection) = duplex(1_000);
    accept.send(Accepted { voter, connection }).await.expect("the multiplexer runs");
    ours
}

/// Sends raw frames to a local end. Returns why it closed, and the frames that it sent, without pings.
async fn receive(frames: &[u8]) -> (CloseReason, Vec<Frame>) {
    let (local_end, remote_end) = duplex(1_000_000);
    let local_end = tokio::spawn(multiplex(stream(local_end), no_connections(), Some(Echo), SILENCE));
    let (mut read, mut write) = split(remote_end);
    write.write_all(frames).await.expect("written");
    let close_reason = timeout(Duration::from_secs(5), local_end).await.expect("it ends").expect("it does not panic");
    let mut received = Vec::new();
    read.read_to_end(&mut received).await.expect("read");
    let mut decoder = Decoder::default();
    decoder.feed(&received);
    let frames = std::iter::from_fn(|| decoder.next().expect("the frames are valid"));
    (close_reason, frames.filter(|frame| *frame != Frame::Ping).collect())
}

#[tokio::test(start_paused = true)]
async fn connections_transfer_more_than_their_window_and_half_close() {
    let accept = both();
    let mut clients = TaskSet::new();
    for voter in 0..4_u8 {
        let connection = connect(&accept, voter).await;
        clients.spawn(async move {
            let (mut read, mut write) = split(connection);
            let sent: Vec<u8> = (0..3 * WINDOW_BYTES).map(|at| (at % 251) as u8 ^ voter).collect();
            let all = sent.clone();
            let writer = tokio::spawn(async move {
                write.write_all(&all).await.expect("written");
                write.shutdown().await.expect("ended");
                write
            });
            let mut received = Vec::new();
            if voter == 3 {
                // A slow reader still gets every byte, even if both directions have ended meanwhile.
                let mut first = [0; 1];
                read.read_exact(&mut first).await.expect("read");
                received.push(first[0]);
                tokio::time::sleep(Duration::from_millis(300)).await;
            }
            read.read_to_end(&mut received).await.expect("read");
            assert!(received == [sent, b"over".to_vec()].concat(), "voter {voter}: {} bytes", received.len());
            writer.await.expect("written");
        });
    }
    timeout(Duration::from_secs(20), clients.join_all()).await.expect("in time");
}

#[tokio::test(start_paused = true)]
async fn unread_connection_does_not_block_the_others() {
    let accept = both();
    let mut slow = connect(&accept, 0).await;
    // The unread echo fills every buffer on the return path, and then those on the forward path.
    let stuck = timeout(Duration::from_millis(500), slow.write_all(&vec![1; 8 * WINDOW_BYTES])).await;
    assert!(stuck.is_err(), "it should be stuck");
    let mut quick = connect(&accept, 1).await;
    let exchange = async {
        quick.write_all(b"renew").await.expect("written");
        let mut received = [0; 5];
        quick.read_exact(&mut received).await.expect("read");
        received
    };
    assert_eq!(timeout(Duration::from_secs(1), exchange).await.expect("in time"), *b"renew");
}

#[tokio::test(start_paused = true)]
async fn unreachable_voter_closes_only_its_connection() {
    let accept = both();
    let mut dead = connect(&accept, 9).await;
    assert_eq!(timeout(SILENCE, dead.read_to_end(&mut Vec::new())).await.expect("in time").expect("closed"), 0);
    let mut alive = connect(&accept, 1).await;
    alive.write_all(b"x").await.expect("written");
    assert_eq!(alive.read_u8().await.expect("read"), b'x');
}

#[tokio::test(start_paused = true)]
async fn late_frames_are_ignored_and_a_silent_stream_times_out() {
    let late = [
        Frame::Data { channel: 7, bytes: vec![1] },
        Frame::Credit { channel: 7, bytes: 1 },
        Frame::End { channel: 7 },
        Frame::Close { channel: 7 },
        Frame::Open { channel: 8, voter: 9 },
    ];
    let (close_reason, responses) = receive(&late.iter().flat_map(Frame::encode).collect::<Vec<_>>()).await;
    assert_eq!(close_reason, CloseReason::TimedOut(SILENCE));
    assert_eq!(responses, [Frame::Close { channel: 8 }]);
}

#[tokio::test(start_paused = true)]
async fn protocol_violation_ends_the_stream() {
    let open = Frame::Open { channel: 1, voter: 9 };
    let violation = |channel, cause| CloseReason::Protocol(ProtocolError::Rules(channel, cause));
    assert_eq!(receive(&[open.encode(), open.encode()].concat()).await.0, violation(1, "already open"));
    assert_eq!(receive(&[0xff; 4]).await.0, CloseReason::Protocol(ProtocolError::Length(u32::MAX)));
    assert_eq!(receive(&Frame::Hello(Vec::new()).encode()).await.0, violation(0, "repeated hello"));
    let credit = Frame::Credit { channel: 1, bytes: 1 };
    assert_eq!(
        receive(&[open.encode(), credit.encode()].concat()).await.0,
        violation(1, "credit exceeds the data sent")
    );
    let mut flood = open.encode();
    for _ in 0..=WINDOW_BYTES / TUNNEL_FRAME_BYTES_MAX {
        flood.extend(Frame::Data { channel: 1, bytes: vec![0; TUNNEL_FRAME_BYTES_MAX] }.encode());
    }
    assert_eq!(receive(&flood).await.0, violation(1, "data exceeds the window"));
    let many = (0..=u32::try_from(TUNNEL_CONNECTIONS_MAX).expect("few"))
        .flat_map(|channel| Frame::Open { channel, voter: 0 }.encode())
        .collect::<Vec<_>>();
    assert_eq!(receive(&many).await.0, violation(64, "too many channels"));

    // The remote end refuses to open connections.
    let (local_end, remote_end) = duplex(1_000);
    let remote_end = multiplex(stream(remote_end), no_connections(), None::<Echo>, SILENCE);
    let (_read, mut write) = split(local_end);
    write.write_all(&open.encode()).await.expect("written");
    assert_eq!(remote_end.await, violation(1, "this end opens no connections"));
}

#[tokio::test]
async fn frames_that_use_no_window_are_not_queued() {
    let ((inward, queue), outward, mut tasks) = (mpsc::unbounded_channel(), mpsc::channel(1).0, TaskSet::new());
    let mut stalled = spawn_channel(&mut tasks, 1, None, std::future::pending::<io::Result<DuplexStream>>(), &outward);
    stalled.inward = Some(inward);
    let mut channels = BTreeMap::from([(1, stalled)]);
    let (data, end) = (|bytes| Frame::Data { channel: 1, bytes }, Frame::End { channel: 1 });
    for frame in [data(Vec::new()), data(vec![7]), end.clone(), end] {
        handle_frame(frame, &mut channels, &mut tasks, Some(&Echo), &outward).unwrap();
    }
    assert_eq!((queue.len(), queue.is_closed()), (1, true));
}
