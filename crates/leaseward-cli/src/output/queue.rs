//! The daemon's standard error: a bounded queue, which a thread of its own writes.
//!
//! Invariants:
//! - No caller waits for the reader of standard error, except in [`flush`].
//! - A full queue drops its oldest lines and counts them, so the last lines of a failing process are kept.

#![expect(clippy::disallowed_methods, reason = "the log thread has no runtime")]

use std::collections::VecDeque;
use std::fs::File;
use std::io::{Write, stderr};
use std::os::fd::AsFd;
use std::sync::{Arc, Condvar, LazyLock, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use prometheus::IntCounter;

/// About 20,000 ordinary lines.
const BYTES_MAX: usize = 4 << 20;

/// A flush that still makes progress ends after this.
const FLUSH_MAX: Duration = Duration::from_secs(10);

static QUEUE: OnceLock<Arc<Queue>> = OnceLock::new();

/// The lines that this process has dropped.
pub(crate) static DROPPED: LazyLock<IntCounter> = LazyLock::new(|| {
    let help = "Log lines that were dropped because standard error was not read";
    IntCounter::new("leaseward_log_lines_dropped_total", help).expect("the name is valid")
});

/// Queues all later lines. Without a thread or a descriptor to spare, they are written directly.
pub(crate) fn start() {
    // A descriptor of its own, because a blocked writer would otherwise hold the lock of `stderr()`.
    let Ok(output) = stderr().as_fd().try_clone_to_owned().map(File::from) else { return };
    let queue = Arc::new(Queue::default());
    let writer = Arc::clone(&queue);
    if std::thread::Builder::new().name("log".into()).spawn(move || writer.write_to(output)).is_ok() {
        QUEUE.set(queue).ok();
    }
}

/// Writes whole lines to standard error, or queues them.
pub(crate) fn write(lines: &[u8]) {
    match QUEUE.get() {
        Some(queue) => queue.push(lines),
        None => drop(stderr().write_all(lines)),
    }
}

/// Waits until the queue is empty, or until one write has taken longer than `time_limit`.
pub(crate) fn flush(time_limit: Duration) {
    if let Some(queue) = QUEUE.get() {
        queue.flush(time_limit);
    }
}

#[derive(Default)]
struct Queue {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    lines: VecDeque<Box<[u8]>>,
    bytes: usize,
    /// The dropped lines that the log does not mention yet.
    dropped: u64,
    writing_since: Option<Instant>,
}

impl State {
    fn pop(&mut self) -> Option<Box<[u8]>> {
        self.lines.pop_front().inspect(|line| self.bytes -= line.len())
    }

    fn count_drop(&mut self) {
        self.dropped += 1;
        DROPPED.inc();
    }
}

impl Queue {
    fn push(&self, line: &[u8]) {
        let mut state = self.lock();
        while state.bytes + line.len() > BYTES_MAX && state.pop().is_some() {
            state.count_drop();
        }
        state.bytes += line.len();
        state.lines.push_back(line.into());
        self.changed.notify_all();
    }

    fn write_to(&self, mut output: impl Write) -> ! {
        loop {
            let mut state = self.lock();
            state.writing_since = None;
            self.changed.notify_all();
            state =
                self.changed.wait_while(state, |state| state.lines.is_empty()).unwrap_or_else(PoisonError::into_inner);
            let line = state.pop().unwrap_or_default();
            state.writing_since = Some(Instant::now());
            drop(state);

            // The warning is a line too, so it must not follow a write that failed.
            if output.write_all(&line).is_err() {
                self.lock().count_drop();
                continue;
            }
            let dropped = std::mem::take(&mut self.lock().dropped);
            if dropped > 0 {
                tracing::warn!(dropped, "dropped log lines while standard error could not be written");
            }
        }
    }

    fn flush(&self, time_limit: Duration) {
        let (began, mut state) = (Instant::now(), self.lock());
        while !state.lines.is_empty() || state.writing_since.is_some() {
            let waited = state.writing_since.map_or(Duration::ZERO, |since| since.elapsed());
            let Some(left) = time_limit.checked_sub(waited).filter(|_| began.elapsed() < FLUSH_MAX) else { return };
            state = self.changed.wait_timeout(state, left).unwrap_or_else(PoisonError::into_inner).0;
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};

    use super::*;

    #[test]
    fn unread_output_blocks_no_caller_and_keeps_the_last_line() {
        let (queue, (reader, output)) = (Arc::new(Queue::default()), std::io::pipe().unwrap());
        let writer = Arc::clone(&queue);
        std::thread::spawn(move || writer.write_to(output));
        let (line, sent) = (format!("{}\n", "x".repeat(1_023)), 2 * BYTES_MAX as u64 / 1_024);
        (0..sent).for_each(|_| queue.push(line.as_bytes()));
        queue.push(b"last\n");
        queue.flush(Duration::from_millis(10));
        assert!(queue.lock().bytes <= BYTES_MAX);

        let read = BufReader::new(reader).lines().take_while(|line| line.as_ref().unwrap() != "last").count();
        assert!(DROPPED.get() > 0);
        assert_eq!(read as u64 + DROPPED.get(), sent);
    }
}
