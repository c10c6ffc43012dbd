//! The output that waits for a log's disk.
//!
//! Invariants:
//! - The program waits for at most [`LOG_STALLED_AFTER`] of one write, and the backlog is bounded.
//! - Every dropped byte is counted in the log, once the log can be written again.

#![expect(clippy::disallowed_methods, reason = "the log writer has no runtime")]

use std::fs::File;
use std::io::{self, Write};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use crate::limits::{LOG_BUFFER_BYTES, LOG_STALLED_AFTER};

#[derive(Default)]
pub(super) struct Backlog {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    bytes: Vec<u8>,
    /// The bytes that followed `bytes` and did not fit.
    dropped: usize,
    /// Since when output has been waiting for the write in progress.
    busy_since: Option<Instant>,
    is_closed: bool,
}

impl Backlog {
    /// Adds output, and waits until it is written or the disk counts as stalled.
    pub(super) fn push(&self, output: &[u8]) {
        let mut state = self.lock();
        if state.dropped > 0 || state.bytes.len() + output.len() > LOG_BUFFER_BYTES {
            state.dropped += output.len();
        } else {
            state.bytes.extend_from_slice(output);
        }
        state.busy_since.get_or_insert_with(Instant::now);
        self.changed.notify_all();

        while let Some(remaining) = state.busy_since.and_then(|since| LOG_STALLED_AFTER.checked_sub(since.elapsed())) {
            state = self.changed.wait_timeout(state, remaining).unwrap_or_else(PoisonError::into_inner).0;
        }
    }

    pub(super) fn close(&self) {
        self.lock().is_closed = true;
        self.changed.notify_all();
    }

    /// Writes the output as it arrives. Returns once the backlog is closed and empty.
    pub(super) fn write_all(&self, mut log: Log<'_>) {
        let mut state = self.lock();
        loop {
            if state.bytes.is_empty() {
                state.busy_since = None;
                self.changed.notify_all();
                if state.is_closed {
                    return;
                }
                state = self.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
                continue;
            }
            state.busy_since = Some(Instant::now());
            let (bytes, dropped) = (std::mem::take(&mut state.bytes), std::mem::take(&mut state.dropped));
            drop(state);
            log.write(&bytes, dropped);
            state = self.lock();
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A log that may be impossible to open or to write for a while.
pub(super) struct Log<'a> {
    open: &'a (dyn Fn() -> io::Result<File> + Sync),
    file: Option<File>,
    /// The dropped bytes that the log does not mention yet.
    dropped: usize,
}

impl<'a> Log<'a> {
    pub(super) fn open(open: &'a (dyn Fn() -> io::Result<File> + Sync)) -> Self {
        Self { open, file: open().ok(), dropped: 0 }
    }

    /// Appends output, after which `dropped` bytes were lost.
    pub(super) fn write(&mut self, output: &[u8], dropped: usize) {
        if self.file.is_none() {
            self.file = (self.open)().ok();
        }
        self.report_dropped();
        if self.dropped > 0 || !self.append(output) {
            self.dropped += output.len();
        }
        self.dropped += dropped;
        self.report_dropped();
    }

    fn report_dropped(&mut self) {
        let message =
            |bytes| format!("\nleaseward: dropped {bytes} bytes of output while this log could not be written\n");
        if self.dropped > 0 && self.append(message(self.dropped).as_bytes()) {
            self.dropped = 0;
        }
    }

    fn append(&self, bytes: &[u8]) -> bool {
        self.file.as_ref().is_some_and(|mut file| file.write_all(bytes).is_ok())
    }
}
