//! Starts writeback while a tree is still being written, to shorten the final sync.
//!
//! It runs on its own thread, because the kernel blocks the caller while the disk is busy.
//!
//! Invariants:
//! - Writeback does not establish durability.
//! - Its errors are passed on to the final sync, because the kernel reports some errors only once.

use std::thread::JoinHandle;

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use crate::fs::dir::Dir;
use crate::limits::WRITEBACK_BYTES;

/// The bytes written since writeback last started, and the thread that runs it.
#[derive(Debug, Default)]
pub(crate) struct Writeback {
    bytes: u64,
    running: Option<JoinHandle<Result<(), Errno>>>,
    failed: Option<Errno>,
}

impl Writeback {
    /// Counts bytes written below `root`, and starts writeback if enough have accumulated and none is running.
    pub(crate) fn wrote(&mut self, root: &Dir, bytes: u64) {
        self.bytes += bytes;
        if self.bytes < WRITEBACK_BYTES || self.running.as_ref().is_some_and(|running| !running.is_finished()) {
            return;
        }
        self.bytes = 0;
        self.wait();

        // Open the directory again instead of duplicating the descriptor. The kernel reports a write error once per
        // open file, and the final sync must see it too. A failure here only makes the final sync slower.
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let reopened = rustix::fs::openat(root, ".", flags, Mode::empty()).ok();
        let write = reopened.map(|reopened| move || rustix::fs::syncfs(reopened));
        self.running = write.and_then(|write| std::thread::Builder::new().name("writeback".into()).spawn(write).ok());
    }

    /// Waits for writeback to end, and returns its first error.
    pub(crate) fn end(&mut self) -> Result<(), Errno> {
        self.wait();
        self.failed.take().map_or(Ok(()), Err)
    }

    fn wait(&mut self) {
        if let Some(Ok(Err(error))) = self.running.take().map(JoinHandle::join) {
            self.failed.get_or_insert(error);
        }
    }
}

impl Drop for Writeback {
    fn drop(&mut self) {
        // Close the thread's descriptor, so that the file system can be unmounted.
        self.wait();
    }
}
