//! The connection to one shim: pipelined requests and responses, and the exit notification.
//!
//! Invariants:
//! - Each response goes to its own request, even if earlier requests were abandoned.
//! - The connection's state never proves that a server is alive or dead. Only a pidfd does.

use std::collections::VecDeque;
use std::io;

use leaseward_os::spawn;
use leaseward_state::server::Exit;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use crate::Result;
use crate::error::Error;
use crate::limits::{ACK_WAIT, LINE_BYTES_MAX, ORDER_BYTES_MAX, REQUESTS_WAITING_MAX};
use crate::shim::protocol::{Reply, Request};

/// A request and the channel for its response.
struct PendingRequest {
    request: Request,
    reply_tx: oneshot::Sender<Reply>,
}

/// A handle of the connection. Dropping the last handle closes it.
#[derive(Debug, Clone)]
pub(crate) struct Link {
    server: String,
    requests: mpsc::Sender<PendingRequest>,
}

impl Link {
    /// Takes over a connection with its buffered input, because the exit of a short command may arrive together with
    /// the response to its start. The receiver gets the server's exit status, unless the shim dies first.
    pub(crate) fn spawn(server: &str, lines: Lines) -> (Self, oneshot::Receiver<Exit>) {
        let (requests, request_rx) = mpsc::channel(REQUESTS_WAITING_MAX);
        let (exit_tx, exit_rx) = oneshot::channel();
        spawn(run_connection(lines, request_rx, exit_tx));
        (Self { server: server.to_owned(), requests }, exit_rx)
    }

    /// Sends a request, and waits a bounded time for the response. If the call is cancelled, the request may still be
    /// carried out.
    ///
    /// # Errors
    /// [`Error::Unacked`] after a timeout; the request may have been carried out nevertheless. [`Error::Refused`].
    pub(crate) async fn request(&self, request: Request) -> Result<Reply> {
        let unacked = || Error::Unacked { server: self.server.clone() };
        let (reply_tx, reply_rx) = oneshot::channel();
        self.requests.try_send(PendingRequest { request, reply_tx }).map_err(|_| unacked())?;
        match timeout(ACK_WAIT, reply_rx).await {
            Ok(Ok(Reply::Refused { why })) => Err(Error::Refused { server: self.server.clone(), why }),
            Ok(Ok(reply)) => Ok(reply),
            Ok(Err(_)) | Err(_) => Err(unacked()),
        }
    }
}

async fn run_connection(
    mut lines: Lines,
    mut request_rx: mpsc::Receiver<PendingRequest>,
    exit_tx: oneshot::Sender<Exit>,
) {
    // The shim responds in request order, so each response belongs to the oldest waiter.
    let mut waiting: VecDeque<oneshot::Sender<Reply>> = VecDeque::new();
    let mut exit_tx = Some(exit_tx);
    loop {
        tokio::select! {
            next = request_rx.recv() => {
                let Some(PendingRequest { request, reply_tx }) = next else { return };
                if waiting.len() >= REQUESTS_WAITING_MAX || lines.write(&request).await.is_err() {
                    // The shim no longer reads, so the connection is closed. Dropping `reply_tx` notifies the caller. A
                    // shim that exited during the write has already sent its server's exit status, so read that first.
                    drop(reply_tx);
                    while let Ok(Ok(reply)) = timeout(ACK_WAIT, lines.read()).await {
                        let Reply::Over { exit } = reply else { continue };
                        let _ = exit_tx.take().map(|exit_tx| exit_tx.send(exit));
                        return;
                    }
                    return;
                }
                waiting.push_back(reply_tx);
            }

            reply = lines.read() => match reply {
                // The exit notification is unsolicited, so it must not consume a waiter.
                Ok(Reply::Over { exit }) => {
                    if let Some(exit_tx) = exit_tx.take() {
                        let _ = exit_tx.send(exit);
                    }
                }
                Ok(reply) => {
                    if let Some(reply_tx) = waiting.pop_front() {
                        let _ = reply_tx.send(reply);
                    }
                }
                Err(_) => return,
            },
        }
    }
}

/// JSON lines over a socket.
pub(crate) struct Lines {
    stream: UnixStream,
    pending: Vec<u8>,
}

impl Lines {
    pub(crate) fn new(stream: UnixStream) -> Self {
        Self { stream, pending: Vec::new() }
    }

    /// Writes one value. Times out if the socket stays full. Not cancel safe.
    pub(crate) async fn write<T: serde::Serialize>(&mut self, value: &T) -> io::Result<()> {
        let mut line = serde_json::to_vec(value)?;
        line.push(b'\n');
        if line.len() > ORDER_BYTES_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        timeout(ACK_WAIT, self.stream.write_all(&line)).await.map_err(|_| io::ErrorKind::TimedOut)?
    }

    /// Reads one reply. Cancel safe.
    pub(crate) async fn read(&mut self) -> io::Result<Reply> {
        loop {
            if let Some(end) = self.pending.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.pending.drain(..=end).collect();
                return Ok(serde_json::from_slice(&line)?);
            }
            if self.pending.len() > LINE_BYTES_MAX {
                return Err(io::ErrorKind::InvalidData.into());
            }
            if self.stream.read_buf(&mut self.pending).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }
}
