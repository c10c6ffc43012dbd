//! Records when a program is executed, from kernel notifications that its file was opened. The file is opened for no
//! other purpose.
//!
//! The notified thread reads the clock, so times can be late but not early. The event precedes program startup, such as
//! loading libraries.

use std::fs;
use std::io;
use std::mem::MaybeUninit;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use rustix::fs::inotify::{self, CreateFlags, Reader, WatchFlags};

use crate::stamps::boot_ns;

/// A program that is watched.
#[derive(Debug)]
pub struct WatchedProgram {
    program: PathBuf,
    opened: Arc<Mutex<Vec<u64>>>,
}

impl WatchedProgram {
    /// Copies a program to `to` and watches the copy.
    ///
    /// # Errors
    /// An I/O error.
    pub fn copy(program: &Path, to: &Path) -> io::Result<Self> {
        fs::copy(program, to)?;
        let watch = inotify::init(CreateFlags::CLOEXEC)?;
        inotify::add_watch(&watch, to, WatchFlags::OPEN)?;
        let opened = Arc::<Mutex<Vec<u64>>>::default();
        let weak_opened = Arc::downgrade(&opened);
        std::thread::Builder::new().name("execs".into()).spawn(move || {
            let mut buffer = [MaybeUninit::uninit(); 4096];
            let mut events = Reader::new(watch, &mut buffer);
            while events.next().is_ok() {
                let now = boot_ns();
                let Some(weak_opened) = weak_opened.upgrade() else { return };
                weak_opened.lock().expect("no holder of this lock panics").push(now);
            }
        })?;
        Ok(Self { program: to.to_owned(), opened })
    }

    /// Returns the copy.
    #[must_use]
    pub fn program(&self) -> &Path {
        &self.program
    }

    /// Returns when it was first executed after a moment, both in nanoseconds of the boot clock.
    #[must_use]
    pub fn first_after(&self, time: u64) -> Option<u64> {
        let opened = self.opened.lock().expect("no holder of this lock panics");
        opened.iter().copied().find(|at| *at > time)
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;
    use std::time::Duration;

    use tokio::time::Instant;

    use super::*;

    #[test]
    fn an_execution_is_seen_between_its_order_and_its_end() {
        let dir = tempfile::tempdir().expect("a directory");
        let watched = WatchedProgram::copy(Path::new("/bin/true"), &dir.path().join("program")).expect("watched");
        let before = boot_ns();
        assert!(Command::new(watched.program()).status().expect("it executes").success());
        let after = boot_ns();
        let give_up = Instant::now() + Duration::from_secs(10);
        let at = loop {
            if let Some(at) = watched.first_after(before) {
                break at;
            }
            assert!(Instant::now() < give_up, "it was not observed");
            std::thread::yield_now();
        };
        assert!(at > before && at < after + 1_000_000_000, "{before} {at} {after}");
        assert_eq!(watched.first_after(at.max(after)), None);
    }
}
