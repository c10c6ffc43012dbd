//! The interface through which a set reaches the servers on this machine that use it.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::path::Path;
use std::pin::Pin;

use leaseward_state::server::Hook;
use leaseward_state::{Failure, ServerName, SetName};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::{Wanted, WantedVersion};
use crate::limits::START_PATIENCE;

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
#[derive(Debug, Clone)]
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
    /// Ends a long wait for the server.
    pub patience: Patience,
}

/// What a reload has done to a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reloaded {
    /// Nothing: it has no hook, and the same variables.
    Unconcerned,
    /// It has the new files, if it runs.
    Done,
    /// It was restarted for its new variables.
    Variables,
}

/// Tells when a switch should stop waiting for a server, so that a correction does not wait behind a bad version.
#[derive(Debug, Clone)]
pub struct Patience {
    pub(super) wanted: watch::Receiver<Wanted>,
    pub(super) set: SetName,
    pub(super) live: Option<WantedVersion>,
}

impl Patience {
    /// Waits for [`START_PATIENCE`], and then until another version is wanted or the member stops.
    pub async fn ended(mut self) {
        sleep(START_PATIENCE).await;
        self.wanted.wait_for(|wanted| wanted.get(&self.set).is_none_or(|now| now.live != self.live)).await.ok();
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

    /// Reloads a server in bounded time. Succeeds without effect if the server does not run here.
    fn reload(&self, _reload: ServerReload) -> ServersFuture<'_, Result<Reloaded, Failure>> {
        Box::pin(async { Ok(Reloaded::Unconcerned) })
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
