//! The interface through which a set's reload reaches a server on this machine.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::pin::Pin;
use std::time::Duration;

use leaseward_state::server::Hook;
use leaseward_state::{Failure, ServerName};

/// A reload of a server, requested after the set's files have switched.
#[derive(Debug, Clone)]
pub struct ServerReload {
    /// The server that the set's `reload.server` names.
    pub server: ServerName,
    /// How to reload it. `{tree}` is already expanded.
    pub hook: Hook,
    /// The hook's variables.
    pub environment: BTreeMap<String, String>,
    /// The hook's timeout.
    pub timeout: Duration,
}

/// A reload in progress.
pub type ReloadFuture<'a> = Pin<Box<dyn Future<Output = Result<(), Failure>> + Send + 'a>>;

/// The servers on this machine.
pub trait Servers: Debug + Send + Sync + 'static {
    /// Reloads a server in bounded time. Succeeds without effect if the server does not run here.
    fn reload(&self, reload: ServerReload) -> ReloadFuture<'_>;
}

/// A machine that runs no servers.
#[derive(Debug)]
pub(super) struct NoServers;

impl Servers for NoServers {
    fn reload(&self, _: ServerReload) -> ReloadFuture<'_> {
        Box::pin(async { Ok(()) })
    }
}
