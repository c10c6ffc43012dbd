//! Stops a node, on request or after a fatal error.
//!
//! Invariant: a stopped node has no connection to a peer and opens none. The peers would otherwise take its next start
//! for a copy.

use std::sync::{Arc, Weak};

use tokio::sync::watch;

use crate::replica::Replica;
use crate::replica::shared::Shared;
use crate::runtime::{BoxedFuture, background};
use crate::settings::Settings;

/// The first fatal error of a node.
pub(super) type Failure = watch::Receiver<Option<String>>;

/// Makes `settings.fatal` record the first error, and ignore those that follow from it.
pub(super) fn record_failure(settings: &mut Settings) -> Failure {
    let ((record, failure), report) = (watch::channel(None), Arc::clone(&settings.fatal));
    settings.fatal = Arc::new(move |why| {
        if record.send_if_modified(|first| first.is_none() && first.replace(why.to_owned()).is_none()) {
            report(why);
        }
    });
    failure
}

/// Spawns a task that stops the node after a fatal error. The task ends with the node.
pub(super) fn stop_on_failure(node: Weak<Shared>, mut failure: Failure) {
    // A simulated host ends its process instead, as the daemon does.
    #[cfg(feature = "simulation")]
    if crate::runtime::simulation::host().is_some() {
        return;
    }
    tokio::spawn(async move {
        let has_failed = failure.wait_for(Option::is_some).await.is_ok();
        if has_failed && let Some(shared) = node.upgrade() {
            Replica { shared }.stop().await;
        }
    });
}

impl Replica {
    /// Waits for a fatal error, and returns its description. The node then stops itself. Cancel safe.
    pub async fn failed(&self) -> String {
        let mut failure = self.shared.failure.clone();
        failure.wait_for(Option::is_some).await.ok().and_then(|why| why.clone()).unwrap_or_default()
    }

    /// Transfers leadership to a voter that responds, if this node leads. Returns whether it did. Cancel safe.
    pub fn step_down(&self) -> BoxedFuture<'_, bool> {
        Box::pin(self.shared.step_down())
    }

    /// Stops the node. Acknowledged writes are already durable. When this returns, the port is free and the data
    /// directory may be opened again.
    pub async fn stop(&self) {
        let _one_at_a_time = self.shared.stopping.lock().await;
        // The second round ends the tasks of a core that started during the first.
        for _ in 0..2 {
            let mut tasks = std::mem::take(&mut *self.shared.tasks.lock().expect("lock is not poisoned"));
            tasks.shutdown().await;
        }
        if let Some(core) = self.shared.core.get() {
            core.log.raft().map(|log| self.shared.memory.as_leader(&log.raft));
            core.log.shut_down().await;
        }
        self.shared.links.shut_down();
        let shared = Arc::clone(&self.shared);
        let close = move || {
            shared.memory.close();
            shared.log.writer().close();
            shared.log.writer().close_files();
            let keeper = shared.keeper.lock().expect("lock is not poisoned").take();
            if let Some(keeper) = keeper {
                keeper.join().ok();
            }
            shared.data.lock().expect("lock is not poisoned").take();
        };
        background::blocking(close).await.ok();
    }
}
