//! Delays every `fsync` and `fdatasync` of a cluster, as a cloud disk does.
//!
//! The nodes inherit a seccomp filter, so the delay also applies to Go, which does not call libc. Each sync has its own
//! deadline, after which the real sync runs.

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::num::NonZeroU64;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{panic, thread};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::kernel;
use crate::figures::ratio;
use crate::floor;
use crate::holder::Result;

/// With the wake-ups and the real sync of a fast disk, a sync takes about 1 ms.
const DELAY: Duration = Duration::from_micros(850);

/// The name of the threads that resume syncs.
pub(super) const THREAD: &str = "slow-disk";

static DELAYED: AtomicU64 = AtomicU64::new(0);

/// Returns the number of syncs that this process has delayed.
pub(super) fn delayed_syncs() -> u64 {
    DELAYED.load(Ordering::Relaxed)
}

/// Blocks while `work` runs on a new thread. The syncs of that thread and of the processes that it starts are delayed.
pub(super) fn within<T: Send>(work: impl FnOnce() -> T + Send) -> Result<T> {
    let run = || -> Result<T> {
        let (sender, receiver) = std::sync::mpsc::channel::<OwnedFd>();
        // This thread starts first: if it inherited the filter, the listener would never hang up.
        thread::Builder::new().name(THREAD.into()).spawn(move || {
            if let Ok(Err(error)) = receiver.recv().map(|listener| serve(&listener)) {
                eprintln!("cannot resume delayed syncs: {error}");
            }
        })?;
        let listener = kernel::intercept_syncs()
            .map_err(|error| format!("cannot delay syncs: {error}; the slow rows need seccomp and Linux 5.19"))?;
        sender.send(listener)?;
        Ok(work())
    };
    thread::scope(|scope| scope.spawn(run).join()).unwrap_or_else(|payload| panic::resume_unwind(payload))
}

/// Resumes each sync [`DELAY`] after its arrival, until every thread with the filter has exited.
fn serve(listener: &OwnedFd) -> io::Result<()> {
    rustix::thread::set_current_timer_slack(Some(NonZeroU64::MIN))?;
    let mut waiting = VecDeque::new();
    loop {
        match step(listener, &mut waiting) {
            Ok(false) => return Ok(()),
            Err(error) if !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Interrupted) => return Err(error),
            _ => {}
        }
    }
}

/// Resumes the syncs that are due, then waits for a new one or the next deadline. Returns `false` after a hang-up.
fn step(listener: &OwnedFd, waiting: &mut VecDeque<(Instant, u64)>) -> io::Result<bool> {
    while let Some(&(due, id)) = waiting.front()
        && due <= Instant::now()
    {
        waiting.pop_front();
        DELAYED.fetch_add(1, Ordering::Relaxed);
        kernel::resume(listener, id)?;
    }
    let left = waiting.front().map(|(due, _)| due.saturating_duration_since(Instant::now()));
    let timeout = left.map(Timespec::try_from).transpose().map_err(io::Error::other)?;
    let mut fds = [PollFd::new(listener, PollFlags::IN)];
    poll(&mut fds, timeout.as_ref())?;
    if fds[0].revents().contains(PollFlags::IN) {
        waiting.push_back((Instant::now() + DELAY, kernel::receive(listener)?));
    }
    Ok(!fds[0].revents().contains(PollFlags::HUP))
}

/// Measures a delayed sync.
pub(super) fn fdatasync() -> Result<Value> {
    Ok(within(floor::fdatasync)?["fdatasync_us"].take())
}

/// Checks that a row's acquires waited for delayed syncs, and returns their p50 in units of the measured `sync`.
pub(super) fn p50_in_syncs(row: &Value, sync: &Value) -> Result<Value> {
    let p50 = row["p50_us"].as_f64();
    if row["per_acquire"]["delayed_syncs"].is_null() || p50.is_none_or(|p50| p50 < DELAY.as_micros() as f64) {
        return Err(format!("the acquires did not wait for a delayed fsync or fdatasync: {row}").into());
    }
    Ok(json!(ratio(p50, sync["p50_us"].as_f64())))
}
