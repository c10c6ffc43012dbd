//! The interface through which a set reaches the servers on this machine that use it.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;

use leaseward_state::server::Hook;
use leaseward_state::{Failure, ServerName};
use tokio::time::Instant;

/// Why a set's files have switched.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Switch {
    /// The live version was repaired or rendered again.
    SameVersion,
    /// Another version is live.
    NewVersion,
    /// The files replace those of a version that has failed.
    WayBack,
}

/// A reload of a server, requested after the set's files have switched.
#[derive(Clone)]
pub struct ServerReload {
    /// The server.
    pub server: ServerName,
    /// How to reload it, if `reload.server` names it. `{tree}` is already expanded.
    pub hook: Option<Hook>,
    /// Whether its `env_file` is in the set. If the variables have changed, a restart takes the place of the hook.
    pub has_env_file: bool,
    /// The hook's variables.
    pub environment: BTreeMap<String, String>,
    /// Why the files have switched.
    pub switch: Switch,
    /// Returns whether another version is wanted by now.
    pub is_superseded: Arc<dyn Fn() -> bool + Send + Sync>,
}

impl Debug for ServerReload {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ServerReload").field("server", &self.server).finish_non_exhaustive()
    }
}

/// How a server is doing on this machine. The default is that of one that does not run here.
#[derive(Debug, Clone, Default)]
pub struct Health {
    /// Whether it is starting or running.
    pub is_active: bool,
    /// Whether it has started.
    pub is_ready: bool,
    /// Whether it is ready, but its last check has failed or a requested one has not ended.
    pub is_in_doubt: bool,
    /// When it last crashed, hung or failed to start, and why.
    pub last_failure: Option<(Instant, Failure)>,
}

/// A call of [`Servers`] in progress.
pub type ServersFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The servers on this machine. The default methods are those of a machine that runs none.
pub trait Servers: Debug + Send + Sync + 'static {
    /// Returns the servers whose `env_file` is in this directory.
    fn with_env_file_in<'a>(&'a self, _directory: &'a Path) -> ServersFuture<'a, Vec<ServerName>> {
        Box::pin(async { Vec::new() })
    }

    /// Reloads a server in bounded time. Succeeds without effect if the server does not run here. Returns whether the
    /// switch concerns the server: it has a hook, or other variables.
    fn reload(&self, _reload: ServerReload) -> ServersFuture<'_, Result<bool, Failure>> {
        Box::pin(async { Ok(false) })
    }

    /// Returns how a server is doing.
    fn health<'a>(&'a self, _server: &'a ServerName) -> ServersFuture<'a, Health> {
        Box::pin(async { Health::default() })
    }

    /// Starts a server's health check, if it has one. The server is in doubt until that passes.
    fn check_now<'a>(&'a self, _server: &'a ServerName) -> ServersFuture<'a, ()> {
        Box::pin(async {})
    }
}

/// A machine that runs no servers.
#[derive(Debug)]
pub(super) struct NoServers;

impl Servers for NoServers {}
