//! Places a node's tasks on its consensus thread or on its general runtime.
//!
//! Invariant: work on the consensus thread neither blocks nor takes time in proportion to the state, because
//! heartbeats and confirmations would wait for it.

use leaseward_os::TaskSet;
use tokio::runtime::Handle;

/// A node's runtimes. By default, all work stays on the runtime of its caller.
#[derive(Clone, Default)]
pub struct Executors {
    /// Runs the Raft core, replication and the control connections, which then wake each other without the kernel.
    pub consensus: Executor,
    /// Runs everything else.
    pub general: Executor,
}

impl Executors {
    /// Uses the current runtime as the general one.
    #[must_use]
    pub fn new(consensus: Handle) -> Self {
        Self { consensus: Executor(Some(consensus)), general: Executor(Some(Handle::current())) }
    }
}

/// One of a node's runtimes.
#[derive(Clone, Default)]
pub struct Executor(Option<Handle>);

impl Executor {
    /// Calls `start`, and places the tasks that it spawns on this runtime.
    pub fn enter<T>(&self, start: impl FnOnce() -> T) -> T {
        let _entered = self.0.as_ref().map(Handle::enter);
        start()
    }

    /// Returns at once, unless this is a simulated host whose general workers are stuck. Their tasks await it first.
    pub async fn scheduled() {
        #[cfg(feature = "simulation")]
        if let Some(workers) = crate::runtime::simulation::host().map(|host| host.workers_run()) {
            workers.await;
        }
    }

    /// Runs `work` on this runtime, and passes on its panic. Dropping the future cancels the work.
    pub async fn run<T: Send + 'static>(&self, work: crate::runtime::BoxedFuture<'static, T>) -> T {
        let Some(runtime) = &self.0 else { return work.await };
        let mut task = TaskSet::new();
        task.spawn_on(work, runtime);
        match task.join_next().await {
            Some(Ok(result)) => result,
            Some(Err(error)) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            // The runtime is shutting down.
            _ => std::future::pending().await,
        }
    }
}
