//! The remote end of an SSH tunnel: connects an agent to the voters over standard input and output.
//!
//! Invariants:
//! - The agent connects to loopback listeners in this process, which accept only root and the same user. Each
//!   connection is tunnelled to a voter.
//! - When the stream closes or times out, the remote agent's process exits. The shims stop the servers exactly at their
//!   deadlines, unless another agent adopts them first.

use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;

use leaseward_os::TaskSet;
use leaseward_raft::net::origin::Origin;
use leaseward_raft::net::transport::{Duplex, Transport};
use leaseward_state::Failure;
use leaseward_state::{Code, MachineName};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tracing::{debug, warn};

use crate::client::Client;
use crate::error::{Error, Result};
use crate::limits::SENTINEL_WITHIN;
use crate::remote::frame::Decoder;
use crate::remote::local_end::{LocalHello, RemoteHello};
use crate::remote::mux::{Accepted, Dial, Stream, multiplex};
use crate::remote::sentinel::STREAM;

/// The number of listeners: one for each possible voter. The local end maps each index to one of the actual voters.
const VOTERS: u8 = 9;

/// The remote end of an SSH tunnel, after the handshake.
pub struct RemoteEnd<R, W> {
    stream: Stream<R, W>,
    machine: MachineName,
}

/// Refuses every connection request: the remote end never dials for its peer.
#[derive(Clone)]
struct NoDialer;

impl Dial for NoDialer {
    type Connection = Box<dyn Duplex>;

    async fn dial(&self, _voter: u8) -> io::Result<Box<dyn Duplex>> {
        Err(io::ErrorKind::PermissionDenied.into())
    }
}

impl<R, W> RemoteEnd<R, W>
where
    R: AsyncRead + Unpin,
    W: AsyncWrite + Unpin + Send + 'static,
{
    /// Writes the start marker and performs the handshake, which supplies the machine's name. Nothing else may write to
    /// `write`.
    ///
    /// # Errors
    /// [`Error::Start`] with `LW0371` if the stream closes or times out, or `LW0372` if the handshake is malformed.
    /// [`Error::Name`] if the machine name is invalid.
    pub async fn greet(read: R, mut write: W) -> Result<Self> {
        let failed = |code: Code, why: String| Error::Start { code: code.into(), why };
        let sentinel = async {
            write.write_all(STREAM).await?;
            write.flush().await
        };
        sentinel.await.map_err(|error| failed(Code::SshStreamClosed, error.to_string()))?;
        let mut stream = Stream { read, write, decoder: Decoder::default() };
        let hello = RemoteHello { version: env!("CARGO_PKG_VERSION").to_owned() };
        let hello = serde_json::to_vec(&hello).unwrap_or_default();
        let local_end = stream
            .greet(hello, SENTINEL_WITHIN)
            .await
            .map_err(|close_reason| failed(close_reason.code(), close_reason.to_string()))?;
        let local_end: LocalHello = serde_json::from_slice(&local_end)
            .map_err(|error| failed(Code::SshProtocol, format!("invalid ssh tunnel handshake: {error}")))?;
        Ok(Self { stream, machine: MachineName::new(local_end.machine)? })
    }

    /// Returns the machine name received in the handshake.
    pub fn machine(&self) -> &MachineName {
        &self.machine
    }

    /// Returns a client that reaches the voters through the tunnel, and the future that drives the tunnel.
    ///
    /// Poll the future while the client is in use; dropping it closes the tunnel. It completes, with an error code and
    /// reason, when the stream ends or receives nothing for `silence`.
    ///
    /// # Errors
    /// [`Error::Start`] with `LW0600` if this process cannot listen on loopback.
    pub async fn client(self, silence: Duration) -> Result<(Client, impl Future<Output = String>)> {
        let failed = |error: io::Error| Error::Start {
            code: Code::Io.into(),
            why: format!("cannot listen on loopback: {error}"),
        };
        let (accept, accepted) = mpsc::channel(usize::from(VOTERS));
        let mut listeners = TaskSet::new();
        let mut addresses = Vec::new();
        for voter in 0..VOTERS {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.map_err(failed)?;
            addresses.push(listener.local_addr().map_err(failed)?.to_string());
            listeners.spawn(listen(listener, voter, accept.clone()));
        }
        let client = Client::new(addresses, Transport::PlainLoopback);
        let tunnel = async move {
            let _listeners = listeners;
            let close_reason = multiplex(self.stream, accepted, None::<NoDialer>, silence).await;
            Failure::coded(close_reason.code(), close_reason).to_string()
        };
        Ok((client, tunnel))
    }
}

async fn listen(listener: TcpListener, voter: u8, accept: mpsc::Sender<Accepted<TcpStream>>) {
    loop {
        match listener.accept().await {
            Ok((connection, _)) if Origin::of(&connection).is_privileged() => {
                connection.set_nodelay(true).ok();
                if accept.send(Accepted { voter, connection }).await.is_err() {
                    return;
                }
            }
            Ok((_, from)) => warn!(%from, "refused a connection from another user"),
            Err(error) => {
                debug!(%error, "failed to accept a connection");
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }
}
