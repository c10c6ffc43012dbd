//! The control socket, over which `leaseward agent --hand-over` reaches the daemon.
//!
//! It needs no API, token or settings file, so it works on members and after a bad edit of the settings. A request is
//! one line. The response is `ok`, or the reason for the failure.
//!
//! Invariant: only root and the daemon's own user are served.

use std::io;
use std::path::Path;
use std::time::Duration;

use leaseward_os::SocketPath;
use leaseward_state::Code;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::{debug, error, info};

use super::{Parts, started};
use crate::commands::agent::notify;
use crate::commands::agent::ports::bind_socket;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer;

/// The socket of the packaged unit.
const DEFAULT_SOCKET: &str = "/run/leaseward/control";
const HAND_OVER: &[u8] = b"hand-over\n";
const OK: &str = "ok";

/// Limits the wait for a request, and for a daemon that is still starting.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// Has the running daemon hand over its servers, and waits for the result.
pub(crate) async fn request_hand_over(socket: Option<&Path>) -> Result<(), Diagnostic> {
    let socket = socket.unwrap_or(Path::new(DEFAULT_SOCKET));
    let failed =
        |reason: &str| Diagnostic::new(Code::HandOverFailed, "cannot hand over this machine's servers").cause(reason);
    let mut response = String::new();
    let exchange = async {
        let path = SocketPath::new(socket)?;
        let mut stream = UnixStream::connect(path.address()).await?;
        stream.write_all(HAND_OVER).await?;
        stream.read_to_string(&mut response).await
    };
    exchange.await.map_err(|error| {
        failed(&format!("cannot reach an agent at {}: {error}", socket.display()))
            .hint("run this as root, and check that the agent runs with the same --control-socket")
    })?;
    if response != OK {
        let reason = if response.is_empty() { "the agent closed the connection" } else { &response };
        return Err(failed(reason).hint("the servers fail over when their leases expire; see journalctl -u leaseward"));
    }
    printer::line("servers handed over; restart the agent to run servers here again");
    Ok(())
}

pub(super) fn listen(path: &Path) -> Result<UnixListener, Diagnostic> {
    let bound = bind_socket(path).and_then(|listener| listener.ok_or_else(|| io::ErrorKind::AddrInUse.into()));
    bound.and_then(UnixListener::from_std).map_err(|error| {
        Diagnostic::new(Code::Io, format!("cannot listen on {}: {error}", path.display()))
            .hint("another agent may be running; stop it, or change --control-socket")
    })
}

/// Serves requests one at a time.
pub(super) async fn serve(listener: UnixListener, parts: watch::Receiver<Option<Parts>>) {
    loop {
        if let Err(error) = serve_one(&listener, parts.clone()).await {
            debug!(%error, "control request failed");
            sleep(Duration::from_millis(100)).await;
        }
    }
}

async fn serve_one(listener: &UnixListener, parts: watch::Receiver<Option<Parts>>) -> io::Result<()> {
    let (mut stream, _) = listener.accept().await?;
    if ![0, rustix::process::geteuid().as_raw()].contains(&stream.peer_cred()?.uid()) {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    let mut request = [0; HAND_OVER.len()];
    timeout(WAIT_MAX, stream.read_exact(&mut request)).await??;
    if request != HAND_OVER {
        return stream.write_all(b"unknown request").await;
    }
    let failure = hand_over(parts).await.err();
    match &failure {
        None => info!("servers handed over"),
        Some(reason) => error!(why = reason, "{}: cannot hand over this machine's servers", Code::HandOverFailed),
    }
    stream.write_all(failure.as_deref().unwrap_or(OK).as_bytes()).await
}

async fn hand_over(parts: watch::Receiver<Option<Parts>>) -> Result<(), String> {
    let parts = timeout(WAIT_MAX, started(parts)).await.ok().flatten().ok_or("the agent has not finished starting")?;
    let Some(agent) = parts.agent else { return Ok(()) };
    notify::send("STATUS=Hand-over requested; runs no servers until restarted").await;
    agent.hand_over().await.map_err(|error| match error {
        leaseward::Error::Failed { why: reason, .. } => reason,
        other => other.to_string(),
    })
}
