//! Runs blocking work on separate threads, and lowers the priority of threads whose work can wait.

use leaseward_os::spawn_blocking;
use rustix::process::{getpid, getpriority_process, setpriority_process};
use tokio::runtime::{Handle, RuntimeFlavor};
use tracing::debug;

/// The niceness above the process's, which gives half of an ordinary thread's weight.
///
/// It must stay small. The last thread of a process that ends frees all of its memory, and on a busy machine that is
/// the slowest thread. The next agent cannot start until then, while its servers' leases run out.
const NICE_INCREMENT: i32 = 3;

/// Runs `work`, which may block, and returns its result. A simulated host runs it inline.
///
/// # Errors
/// If it panicked.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, tokio::task::JoinError> {
    #[cfg(feature = "simulation")]
    if crate::runtime::simulation::host().is_some() {
        return Ok(work());
    }
    spawn_blocking(work).await
}

/// Runs `work` on a new thread of low priority. If it hangs, it neither takes a thread of the runtime nor delays its
/// shutdown. A simulated host runs it inline.
///
/// # Errors
/// If no thread can be started, or `work` panicked.
pub async fn detached<T: Send + 'static>(name: &str, work: impl FnOnce() -> T + Send + 'static) -> std::io::Result<T> {
    #[cfg(feature = "simulation")]
    if crate::runtime::simulation::host().is_some() {
        return Ok(work());
    }
    let (done, outcome) = tokio::sync::oneshot::channel();
    std::thread::Builder::new().name(name.to_owned()).spawn(move || {
        yield_to_commits();
        done.send(work()).ok();
    })?;
    outcome.await.map_err(|_| std::io::Error::other(format!("the {name} thread panicked")))
}

/// Runs `work`, which may block, in the calling task. The other tasks of a multi-threaded runtime move to another
/// thread meanwhile. Do not call it in a `LocalSet`.
#[expect(clippy::disallowed_methods, reason = "a stalled disk must not block the other tasks")]
pub fn may_block<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}

/// Lowers the scheduling priority of this thread, and of the threads that it starts later. Calls do not add up.
pub fn yield_to_commits() {
    let lowered = getpriority_process(Some(getpid()))
        .and_then(|niceness| setpriority_process(None, (niceness + NICE_INCREMENT).min(19)));
    if let Err(error) = lowered {
        debug!(%error, "cannot lower the priority of a background thread");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nested_background_thread_keeps_half_its_weight() {
        let lowered = || {
            yield_to_commits();
            getpriority_process(None).unwrap()
        };
        let nice_values = std::thread::spawn(move || [lowered(), std::thread::spawn(lowered).join().unwrap()]);
        assert_eq!(nice_values.join().unwrap(), [(getpriority_process(None).unwrap() + 3).min(19); 2]);
    }
}
