//! Looks for an existing cluster before a node founds one by itself.
//!
//! A supervisor restarts a program with the same calls, also after its volume was lost. That node has no certificate
//! with which to ask, and perhaps no list of peers. But its old peers still call its address.
//!
//! Unlike `formation.rs`, this cannot tell a peer that is stopped from one that has never run.

use std::io::{
    ErrorKind, {self},
};
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use leaseward_os::TaskSet;
use leaseward_state::Code;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};
use tracing::warn;

use crate::limits::HELLO_TIMEOUT;
use crate::net::is_from_a_cluster;
use crate::replica::error::StartError;
use crate::replica::log::attach::refused;
use crate::runtime::BoxedFuture;
use crate::settings::Settings;

/// A leader calls every node four times a second, and a node without a leader does so about once a second.
const LISTEN_DURATION: Duration = Duration::from_secs(2);

const RETRY_AFTER: Duration = Duration::from_millis(200);

/// What the other addresses in a node's list do.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum ListedPeers {
    /// Their hosts report that no process listens.
    Closed,
    /// One cannot be reached, for this reason.
    Unknown(String),
    /// A process listens at this one.
    Running(String),
}

/// Tries every address once, apart from the node's own.
pub fn probe_listed<'a>(settings: &'a Settings, addresses: &'a [String]) -> BoxedFuture<'a, ListedPeers> {
    let others = addresses.iter().filter(|address| **address != settings.advertise);
    let probes = join_all(others.map(|address| probe(address, settings.listen)));
    Box::pin(async { probes.await.into_iter().max().unwrap_or(ListedPeers::Closed) })
}

async fn probe(address: &str, own: SocketAddr) -> ListedPeers {
    let is_own = |to: SocketAddr| {
        to == own || own.ip().is_unspecified() && to.port() == own.port() && crate::net::is_here(&to.to_string())
    };
    match async { timeout(HELLO_TIMEOUT, TcpStream::connect(address)).await??.peer_addr() }.await {
        Ok(to) if is_own(to) => ListedPeers::Closed,
        Ok(_) => ListedPeers::Running(address.to_owned()),
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => ListedPeers::Closed,
        Err(error) => ListedPeers::Unknown(format!("{address}: {error}")),
    }
}

/// Waits until no listed node can be running, and no node has called `port`. Keep that port bound afterwards, so that
/// another founder sees it.
///
/// # Errors
/// [`StartError`] with `LW0409` if a node was found.
pub fn check_no_cluster<'a>(
    settings: &'a Settings,
    port: Option<&'a std::net::TcpListener>,
    peers: &'a [String],
) -> BoxedFuture<'a, Result<(), StartError>> {
    Box::pin(async move {
        let evidence = match port {
            None => running_peer(settings, peers).await,
            Some(port) => tokio::select! {
                evidence = async { sleep(LISTEN_DURATION).await; running_peer(settings, peers).await } => evidence,
                caller = first_caller(port) => {
                    let caller = caller.map_err(|error| StartError::Io { what: "cannot listen".into(), error })?;
                    Some(format!("a machine of an existing cluster calls its address from {}", caller.ip()))
                }
            },
        };

        let Some(evidence) = evidence else { return Ok(()) };
        let reason = format!("{} has no data, and will not create a second cluster, because {evidence}", settings.name);
        Err(refused(Code::AlreadyExists, reason))
    })
}

async fn running_peer(settings: &Settings, peers: &[String]) -> Option<String> {
    let mut has_warned = false;
    loop {
        match probe_listed(settings, peers).await {
            ListedPeers::Closed => return None,
            ListedPeers::Running(address) => return Some(format!("its peer {address} is running")),
            ListedPeers::Unknown(why) if !std::mem::replace(&mut has_warned, true) => {
                warn!(why, "cannot create the cluster until the host of every listed node responds; retrying");
            }
            ListedPeers::Unknown(_) => {}
        }
        sleep(RETRY_AFTER).await;
    }
}

/// Waits until a machine of some cluster connects. Programs and health checks do not count.
async fn first_caller(port: &std::net::TcpListener) -> io::Result<SocketAddr> {
    port.set_nonblocking(true)?;
    let port = TcpListener::from_std(port.try_clone()?)?;
    let mut callers = TaskSet::new();
    loop {
        tokio::select! {
            accepted = port.accept() => {
                let (stream, from) = accepted?;
                callers.spawn(timeout(HELLO_TIMEOUT, async move { is_from_a_cluster(stream).await.then_some(from) }));
            }
            Some(greeted) = callers.join_next() => {
                if let Ok(Ok(Some(from))) = greeted {
                    return Ok(from);
                }
            }
        }
    }
}
