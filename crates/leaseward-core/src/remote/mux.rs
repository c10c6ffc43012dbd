//! Multiplexes connections over one stream.
//!
//! Invariants:
//! - The reader never waits for a slow connection, so a large transfer cannot delay renewals.
//! - Each connection has a flow control window, which bounds buffering.
//! - Late frames for a closed connection are ignored.
//! - A protocol violation, end of stream or timeout closes the stream's connections and affects nothing else.

#[cfg(feature = "fuzzing")]
pub(crate) mod fuzzing;

use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use leaseward_os::{TaskSet, spawn};
use leaseward_state::Code;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, split};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::AbortHandle;
use tokio::time::{Instant, interval, sleep_until};
use tracing::debug;

use crate::limits::{FRAMES_TO_SSH_MAX, PING_EVERY, TUNNEL_CONNECTIONS_MAX, TUNNEL_FRAME_BYTES_MAX, WINDOW_BYTES};
use crate::remote::frame::{Decoder, Frame, ProtocolError};

/// Why a tunnel closed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CloseReason {
    #[error("the peer closed the ssh tunnel")]
    Ended,
    #[error("ssh tunnel timed out after {0:?} without data")]
    TimedOut(Duration),
    #[error("ssh tunnel failed: {0}")]
    Lost(String),
    #[error(transparent)]
    Protocol(#[from] ProtocolError),
}

impl CloseReason {
    pub(crate) fn code(&self) -> Code {
        match self {
            Self::Ended | Self::TimedOut(_) | Self::Lost(_) => Code::SshStreamClosed,
            Self::Protocol(_) => Code::SshProtocol,
        }
    }
}

/// A tunnel's stream, after its start marker.
pub(crate) struct Stream<R, W> {
    pub(crate) read: R,
    pub(crate) write: W,
    /// Holds the bytes that were read but not yet decoded.
    pub(crate) decoder: Decoder,
}

impl<R: AsyncRead + Unpin, W: AsyncWrite + Unpin> Stream<R, W> {
    /// Exchanges the `Hello` frames. Returns the peer's, as JSON.
    ///
    /// # Errors
    /// [`CloseReason`], if another frame arrives first, or none arrives in time.
    pub(crate) async fn greet(&mut self, hello: Vec<u8>, timeout: Duration) -> Result<Vec<u8>, CloseReason> {
        let exchange = async {
            self.write.write_all(&Frame::Hello(hello).encode()).await.map_err(lost)?;
            self.write.flush().await.map_err(lost)?;
            let mut buffer = vec![0; TUNNEL_FRAME_BYTES_MAX];
            loop {
                match self.decoder.next()? {
                    Some(Frame::Hello(hello)) => return Ok(hello),
                    Some(_) => return Err(CloseReason::Protocol(ProtocolError::Rules(0, "expected a hello"))),
                    None => {}
                }
                match self.read.read(&mut buffer).await.map_err(lost)? {
                    0 => return Err(CloseReason::Ended),
                    read => self.decoder.feed(&buffer[..read]),
                }
            }
        };
        tokio::time::timeout(timeout, exchange).await.unwrap_or(Err(CloseReason::TimedOut(timeout)))
    }
}

#[expect(clippy::needless_pass_by_value, reason = "it is given to map_err")]
fn lost(error: io::Error) -> CloseReason {
    CloseReason::Lost(error.to_string())
}

/// Connects to voters by index, on behalf of the peer.
pub(crate) trait Dial: Clone + Send + Sync + 'static {
    /// A connection to a voter.
    type Connection: AsyncRead + AsyncWrite + Send + Unpin + 'static;

    /// Connects to the voter with this index.
    ///
    /// # Errors
    /// There is no such voter, or it is unreachable.
    fn dial(&self, voter: u8) -> impl Future<Output = io::Result<Self::Connection>> + Send;
}

/// A local connection that is to be tunnelled to a voter.
pub(crate) struct Accepted<C> {
    pub(crate) voter: u8,
    pub(crate) connection: C,
}

/// This end's state of one tunnelled connection.
struct Channel {
    /// The queue to the local socket, bounded by the window. `None` once the peer has half-closed.
    inward: Option<mpsc::UnboundedSender<Vec<u8>>>,
    /// The number of bytes that were received but not yet written to the socket.
    buffered: Arc<AtomicUsize>,
    /// The number of bytes that this end may still send.
    window: Arc<Semaphore>,
    task: AbortHandle,
}

/// Tunnels connections until the stream ends, and then closes them all.
pub(crate) async fn multiplex<R, W, C, D>(
    stream: Stream<R, W>,
    mut accepted: mpsc::Receiver<Accepted<C>>,
    dial: Option<D>,
    idle_timeout: Duration,
) -> CloseReason
where
    R: AsyncRead + Unpin,
    W: AsyncWrite + Unpin + Send + 'static,
    C: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    D: Dial,
{
    let Stream { mut read, write, mut decoder } = stream;
    let (outward, queue) = mpsc::channel(FRAMES_TO_SSH_MAX);
    let mut writer = spawn(write_frames(write, queue));
    let _writer_ends_with_us = AbortOnDrop(writer.abort_handle());
    // Returning drops this set, which closes every tunnelled connection.
    let mut tasks: TaskSet<u32> = TaskSet::new();
    let mut channels: BTreeMap<u32, Channel> = BTreeMap::new();
    let mut last_channel = 0_u32;
    let mut pings = interval(PING_EVERY);
    let mut last_received = Instant::now();
    let mut buffer = vec![0; 4 * TUNNEL_FRAME_BYTES_MAX];

    loop {
        loop {
            match decoder.next() {
                Ok(None) => break,
                Ok(Some(frame)) => {
                    if let Err(error) = handle_frame(frame, &mut channels, &mut tasks, dial.as_ref(), &outward) {
                        return error.into();
                    }
                }
                Err(error) => return error.into(),
            }
        }

        tokio::select! {
            read = read.read(&mut buffer) => match read {
                Ok(0) => return CloseReason::Ended,
                Ok(read) => {
                    last_received = Instant::now();
                    decoder.feed(&buffer[..read]);
                }
                Err(error) => return lost(error),
            },
            Some(Accepted { voter, connection }) = accepted.recv(), if channels.len() < TUNNEL_CONNECTIONS_MAX => {
                last_channel = last_channel.wrapping_add(1);
                let open = Some(Frame::Open { channel: last_channel, voter });
                let connect = std::future::ready(Ok(connection));
                channels.insert(last_channel, spawn_channel(&mut tasks, last_channel, open, connect, &outward));
            }
            Some(done) = tasks.join_next() => if let Ok(channel) = done {
                channels.remove(&channel);
            },
            // A ping is dropped if the queue is full, because the queued frames serve as keepalives too.
            _ = pings.tick() => drop(outward.try_send(Frame::Ping)),
            written = &mut writer => {
                return CloseReason::Lost(written.map_or_else(|error| error.to_string(), |error| error.to_string()));
            }
            () = sleep_until(last_received + idle_timeout) => return CloseReason::TimedOut(idle_timeout),
        }
    }
}

struct AbortOnDrop(AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Writes frames until a write fails, and returns the error.
async fn write_frames(mut write: impl AsyncWrite + Unpin, mut queue: mpsc::Receiver<Frame>) -> io::Error {
    while let Some(frame) = queue.recv().await {
        let written = async {
            write.write_all(&frame.encode()).await?;
            write.flush().await
        };
        if let Err(error) = written.await {
            return error;
        }
    }
    io::ErrorKind::BrokenPipe.into()
}

/// Handles one frame from the peer. Never waits: slow work runs in the connection's task.
fn handle_frame<D: Dial>(
    frame: Frame,
    channels: &mut BTreeMap<u32, Channel>,
    tasks: &mut TaskSet<u32>,
    dial: Option<&D>,
    outward: &mpsc::Sender<Frame>,
) -> Result<(), ProtocolError> {
    match frame {
        Frame::Ping => {}
        Frame::Hello(_) => return Err(ProtocolError::Rules(0, "repeated hello")),
        Frame::Open { channel, voter } => {
            let Some(dial) = dial else { return Err(ProtocolError::Rules(channel, "this end opens no connections")) };
            if channels.contains_key(&channel) {
                return Err(ProtocolError::Rules(channel, "already open"));
            }
            if channels.len() >= TUNNEL_CONNECTIONS_MAX {
                return Err(ProtocolError::Rules(channel, "too many channels"));
            }
            let dial = dial.clone();
            let connect = async move { dial.dial(voter).await };
            channels.insert(channel, spawn_channel(tasks, channel, None, connect, outward));
        }

        Frame::Data { channel, bytes } => {
            if let Some(entry) = channels.get(&channel) {
                let buffered = entry.buffered.fetch_add(bytes.len(), Ordering::Relaxed) + bytes.len();
                if buffered > WINDOW_BYTES {
                    return Err(ProtocolError::Rules(channel, "data exceeds the window"));
                }
                // Empty frames use none of the window, so nothing would bound a queue of them.
                if let Some(inward) = entry.inward.as_ref().filter(|_| !bytes.is_empty()) {
                    inward.send(bytes).ok();
                }
            }
        }

        Frame::End { channel } => {
            if let Some(entry) = channels.get_mut(&channel) {
                entry.inward = None;
            }
        }
        Frame::Close { channel } => {
            if let Some(entry) = channels.remove(&channel) {
                entry.task.abort();
            }
        }

        Frame::Credit { channel, bytes } => {
            if let Some(entry) = channels.get(&channel) {
                if entry.window.available_permits() + bytes as usize > WINDOW_BYTES {
                    return Err(ProtocolError::Rules(channel, "credit exceeds the data sent"));
                }
                entry.window.add_permits(bytes as usize);
            }
        }
    }
    Ok(())
}

fn spawn_channel<C: AsyncRead + AsyncWrite + Send + Unpin + 'static>(
    tasks: &mut TaskSet<u32>,
    channel: u32,
    first: Option<Frame>,
    connect: impl Future<Output = io::Result<C>> + Send + 'static,
    outward: &mpsc::Sender<Frame>,
) -> Channel {
    let (inward, queue) = mpsc::unbounded_channel();
    let buffered = Arc::new(AtomicUsize::new(0));
    let window = Arc::new(Semaphore::new(WINDOW_BYTES));
    let (buffered_bytes, permits, outward) = (Arc::clone(&buffered), Arc::clone(&window), outward.clone());
    let task = tasks.spawn(async move {
        if let Some(first) = first {
            outward.send(first).await.ok();
        }
        let outcome = async {
            let (read, write) = split(connect.await?);
            let outgoing = send_bytes(read, channel, &permits, &outward);
            let incoming = receive_bytes(write, queue, channel, &buffered_bytes, &outward);
            tokio::try_join!(outgoing, incoming)
        };
        if let Err(error) = outcome.await {
            debug!(channel, %error, "tunnelled connection failed");
            // Not sent after a clean end, because it would cut off bytes that the peer has yet to forward.
            outward.send(Frame::Close { channel }).await.ok();
        }
        channel
    });
    Channel { inward: Some(inward), buffered, window, task }
}

/// Copies from the socket to the stream, until the socket reaches its end.
async fn send_bytes(
    mut read: impl AsyncRead + Unpin,
    channel: u32,
    window: &Semaphore,
    outward: &mpsc::Sender<Frame>,
) -> io::Result<()> {
    let closed = |_| io::Error::from(io::ErrorKind::BrokenPipe);
    let mut buffer = vec![0; TUNNEL_FRAME_BYTES_MAX];
    loop {
        // Wait for one byte of the window, then read as much as the window allows.
        let first = window.acquire().await.map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe))?;
        let more = window.available_permits().min(TUNNEL_FRAME_BYTES_MAX - 1);
        let count = read.read(&mut buffer[..=more]).await?;
        if count == 0 {
            return outward.send(Frame::End { channel }).await.map_err(closed);
        }
        first.forget();
        // Only this task takes from the window, so the permits counted above are still there.
        debug_assert!(window.available_permits() >= count - 1, "a read never exceeds the window");
        window.forget_permits(count - 1);
        outward.send(Frame::Data { channel, bytes: buffer[..count].to_vec() }).await.map_err(closed)?;
    }
}

/// Copies from the stream to the socket, until the peer half-closes.
async fn receive_bytes(
    mut write: impl AsyncWrite + Unpin,
    mut queue: mpsc::UnboundedReceiver<Vec<u8>>,
    channel: u32,
    buffered: &AtomicUsize,
    outward: &mpsc::Sender<Frame>,
) -> io::Result<()> {
    while let Some(bytes) = queue.recv().await {
        write.write_all(&bytes).await?;
        write.flush().await?;
        buffered.fetch_sub(bytes.len(), Ordering::Relaxed);
        let count = u32::try_from(bytes.len()).expect("frame payloads are bounded");
        outward.send(Frame::Credit { channel, bytes: count }).await.ok();
    }
    write.shutdown().await
}

#[cfg(test)]
#[path = "mux_tests.rs"]
mod tests;
