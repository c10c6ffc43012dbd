//! A task that stops gracefully on request, when its handle is dropped, or when the cluster handle shuts down.
//!
//! Invariant: a shutdown waits for the task, from the moment at which it is spawned.

use leaseward_os::spawn;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::client::Client;
use crate::error::{Error, Result};

/// The handle of such a task.
#[derive(Debug)]
pub struct Background {
    stop: CancellationToken,
    outcome: watch::Receiver<Option<Result<()>>>,
}

impl Background {
    /// Spawns `work`, which must return soon after its token is cancelled.
    pub fn spawn<F>(client: &Client, work: impl FnOnce(CancellationToken) -> F) -> Self
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        let (stop, guard) = (client.closing(), client.work_guard());
        let (publish, outcome) = watch::channel(None);
        let work = Box::pin(work(stop.clone()));
        spawn(async move {
            publish.send_replace(Some(work.await));
            drop(guard);
        });
        Self { stop, outcome }
    }

    /// Waits for the task to end, and returns its result. Cancel safe.
    pub async fn ended(&self) -> Result<()> {
        let outcome = self.outcome.clone().wait_for(Option::is_some).await.ok().and_then(|outcome| outcome.clone());
        outcome.unwrap_or_else(|| Err(Error::shut_down()))
    }

    /// Stops the task, and returns its result. Cancel safe.
    pub async fn stop(self) -> Result<()> {
        self.stop.cancel();
        self.ended().await
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}
