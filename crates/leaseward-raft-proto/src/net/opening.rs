//! A connection attempt that runs in a task of its own.
//!
//! Invariant: the attempt outlives the requests that wait for it. Otherwise a peer whose handshake takes longer than
//! their timeouts could never be reached.

use leaseward_os::spawn;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout};

use crate::limits::CONNECT_WAIT;
use crate::net::connection::{CallError, Connection};
use crate::net::path::Path;

/// The result of an attempt, and when it ended.
type Outcome = (Result<Connection, CallError>, Instant);

/// An attempt to connect, and then its result. Dropping it ends the attempt.
pub struct Opening {
    address: String,
    path: Path,
    outcome: watch::Receiver<Option<Outcome>>,
    task: AbortHandle,
}

impl Opening {
    /// Runs `open` on the current runtime. It must connect to `address`, and measure `path`.
    pub fn start(
        address: &str,
        path: Path,
        open: impl Future<Output = Result<Connection, CallError>> + Send + 'static,
    ) -> Self {
        let (publish, outcome) = watch::channel(None);
        let task = spawn(async move { publish.send_replace(Some((open.await, Instant::now()))) }).abort_handle();
        Self { address: address.to_owned(), path, outcome, task }
    }

    /// Returns the address that is dialled.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Returns what is known of the network so far.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the connection, if it has been opened and is not closed.
    #[must_use]
    pub fn connection(&self) -> Option<Connection> {
        self.outcome.borrow().as_ref()?.0.as_ref().ok().filter(|connection| !connection.is_closed()).cloned()
    }

    /// Returns the error and its time, if the attempt has failed.
    #[must_use]
    pub fn failure(&self) -> Option<(CallError, Instant)> {
        self.outcome.borrow().as_ref().and_then(|(result, at)| Some((result.as_ref().err()?.clone(), *at)))
    }

    /// Returns whether the attempt is still running, or its connection is open.
    #[must_use]
    pub fn is_alive(&self) -> bool {
        let has_task = self.outcome.has_changed().is_ok();
        match &*self.outcome.borrow() {
            None => has_task,
            Some((result, _)) => result.as_ref().is_ok_and(|connection| !connection.is_closed()),
        }
    }

    /// Waits for the result, but not for long unless the host has responded. Cancel safe.
    ///
    /// # Errors
    /// The attempt's error, or [`CallError::Broken`] if the host is silent. The attempt continues then.
    pub async fn wait(&self) -> Result<Connection, CallError> {
        match timeout(CONNECT_WAIT + self.path.allowance(), self.finished()).await {
            Ok(result) => result,
            Err(_) if self.path.is_reached() => self.finished().await,
            Err(_) => Err(CallError::Broken(format!("{} does not respond", self.address))),
        }
    }

    /// Waits for the result. Cancel safe.
    ///
    /// # Errors
    /// The attempt's error.
    pub async fn finished(&self) -> Result<Connection, CallError> {
        let mut outcome = self.outcome.clone();
        let result = outcome.wait_for(Option::is_some).await.ok().and_then(|outcome| outcome.clone());
        result
            .map_or_else(|| Err(CallError::Broken("the connection attempt was cancelled".into())), |(result, _)| result)
    }

    /// Ends the attempt, or closes its connection.
    pub fn close(&self) {
        self.task.abort();
        self.connection().iter().for_each(Connection::close);
    }
}

impl Drop for Opening {
    fn drop(&mut self) {
        self.task.abort();
    }
}
