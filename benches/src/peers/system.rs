//! What the comparison needs from a system and its client.

use std::net::SocketAddr;

use tokio::task::JoinSet;

use crate::holder::{Holder, Result};

pub(super) const NODES: usize = 3;

/// The connections of a row that measures a rate.
pub(super) const CLIENTS: usize = 64;

/// Renewals that a connection sends before it waits for their responses.
pub(super) const OUTSTANDING: usize = 16;

/// A cluster of [`NODES`] processes, which are killed when it is dropped.
pub(super) trait System: Sized + Send {
    type Client: Client;

    /// Returns the Debian package to install, if the system is missing.
    fn missing() -> Option<&'static str> {
        None
    }

    /// Starts the nodes. They need not be ready on return.
    async fn start() -> Result<Self>;

    /// Returns the address at which a node serves clients.
    fn address(&self, node: usize) -> SocketAddr;

    fn pid(&self, node: usize) -> u32;

    async fn version(&self) -> Result<String>;

    async fn is_leader(&self, node: usize) -> Result<bool>;

    /// Sends SIGKILL and waits for the exit.
    fn kill(&mut self, node: usize);

    async fn restart(&mut self, node: usize) -> Result<()>;

    fn print_logs(&self);
}

/// The operations of a client other than acquires.
pub(super) trait Client: Holder {
    /// Whether it uses the etcd API, which the key-value rows need.
    const IS_GRPC: bool = false;

    /// A connection and the sessions that it renews.
    type Renewer: Send + 'static;

    fn renewer(address: SocketAddr) -> impl Future<Output = Result<Self::Renewer>> + Send;

    /// Sends [`OUTSTANDING`] renewals together, and checks that each succeeded.
    fn renew(renewer: &mut Self::Renewer) -> impl Future<Output = Result<()>> + Send;

    /// Connects and commits one write. By default, the write opens a session.
    fn write(address: SocketAddr) -> impl Future<Output = Result<()>> + Send {
        async move { Self::connect(address).await.map(drop) }
    }
}

/// Runs each client as its own task.
pub(super) async fn in_parallel<T: Send + 'static>(
    tasks: impl Iterator<Item = impl Future<Output = Result<T>> + Send + 'static>,
) -> Result<Vec<T>> {
    tasks.collect::<JoinSet<_>>().join_all().await.into_iter().collect()
}
