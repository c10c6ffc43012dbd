//! Bounds the blocking threads that work on the content store.
//!
//! Invariant: work counts until it ends, even if its caller has given up. Retries against a stalled disk therefore
//! cannot take the threads that snapshots and name lookups need.

use tokio::sync::Semaphore;
use tokio::task::JoinError;

/// A quarter of a runtime's blocking threads, and twice what the reads of clients can take.
static THREADS: Semaphore = Semaphore::const_new(128);

/// Runs `work` on a blocking thread, once one is free.
pub(super) async fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    let thread = THREADS.acquire().await;
    leaseward_os::spawn_blocking(move || {
        let _thread = thread;
        work()
    })
    .await
}
