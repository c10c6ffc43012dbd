//! Watches a set with inotify to detect drift early.
//!
//! Invariants:
//! - Events are only hints. Writes through mmap or other hard links raise none, and events may be lost. The periodic
//!   scan finds those changes.
//! - Writes to ignored paths do not trigger a scan.

use std::collections::HashMap;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::inotify;
use tokio::io::unix::AsyncFd;
use tokio::time::sleep;

use super::attribution::{AttributionTask, ChangeAuthors};
use super::watch_scope::{WatchFilter, WatchScope};
use crate::fs::kernel::register;
use crate::limits::{WATCH_SETTLES, WATCHES_MAX};

/// A non-recursive watch on each of a set's directories.
#[derive(Debug)]
pub(crate) struct Watch {
    events: AsyncFd<OwnedFd>,
    /// The directories by watch descriptor, relative to the target.
    directories: HashMap<i32, PathBuf>,
    filter: Arc<WatchFilter>,
    /// Records the authors of changes for as long as the watch exists.
    _attribution: Option<AttributionTask>,
}

impl Watch {
    /// Watches the directories in `watched`, up to [`WATCHES_MAX`].
    pub(crate) fn new(watched: WatchScope, authors: Arc<ChangeAuthors>) -> io::Result<Self> {
        let attribution = AttributionTask::begin(&watched, authors);
        if let Err(error) = &attribution {
            tracing::debug!(target = %watched.target.display(), %error, "drift attribution is unavailable");
        }

        let WatchScope { target, directories, filter } = watched;
        let fd = inotify::init(inotify::CreateFlags::NONBLOCK | inotify::CreateFlags::CLOEXEC)?;
        let mask = inotify::WatchFlags::CLOSE_WRITE
            | inotify::WatchFlags::MODIFY
            | inotify::WatchFlags::ATTRIB
            | inotify::WatchFlags::CREATE
            | inotify::WatchFlags::DELETE
            | inotify::WatchFlags::MOVE
            | inotify::WatchFlags::MOVE_SELF
            | inotify::WatchFlags::DELETE_SELF
            | inotify::WatchFlags::ONLYDIR
            | inotify::WatchFlags::DONT_FOLLOW;

        let mut by_descriptor = HashMap::new();
        for directory in directories.iter().take(WATCHES_MAX) {
            match inotify::add_watch(&fd, directory, mask) {
                Ok(number) => {
                    by_descriptor.insert(number, directory.strip_prefix(&target).unwrap_or(Path::new("")).to_owned());
                }
                Err(rustix::io::Errno::NOENT | rustix::io::Errno::NOTDIR) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(Self { events: register(fd)?, directories: by_descriptor, filter, _attribution: attribution.ok() })
    }

    /// Returns when something may have changed. Cancel safe.
    pub(crate) async fn changed(&self) -> io::Result<()> {
        loop {
            let mut ready = self.events.readable().await?;
            let has_events = self.read_events()?;
            ready.clear_ready();
            if has_events {
                return Ok(());
            }
            // Pause, so that a constant writer cannot keep this task busy. The kernel merges identical events.
            sleep(WATCH_SETTLES).await;
        }
    }

    /// Drains the event queue, and returns whether any event is relevant.
    fn read_events(&self) -> io::Result<bool> {
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let mut reader = inotify::Reader::new(self.events.get_ref(), &mut buffer);
        let mut has_events = false;
        loop {
            match reader.next() {
                Ok(event) => has_events = has_events || self.is_relevant(&event),
                Err(rustix::io::Errno::AGAIN) => return Ok(has_events),
                Err(rustix::io::Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Returns whether an event concerns the set. Events without a name do: those for a directory itself, and
    /// overflows.
    fn is_relevant(&self, event: &inotify::Event<'_>) -> bool {
        let Some(name) = event.file_name().and_then(|name| name.to_str().ok()) else { return true };
        let path = self.directories.get(&event.wd()).map(|directory| directory.join(name));
        path.is_none_or(|path| path.to_str().is_none_or(|path| self.filter.matches(path)))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::patterns::Patterns;

    #[tokio::test]
    async fn changes_outside_the_set_are_filtered_out() {
        let temp = tempfile::tempdir().expect("a directory");
        let target = temp.path().to_owned();
        let write = |path: &str| fs::write(temp.path().join(path), path).expect("written");
        fs::create_dir(target.join("d")).expect("made");
        let directories = vec![target.clone(), target.join("d")];
        let watch = |filter| {
            let filter = Arc::new(filter);
            let watched = WatchScope { target: target.clone(), directories: directories.clone(), filter };
            Watch::new(watched, Arc::default()).expect("it is watched")
        };
        let ignored = Patterns::new(&["./*.pid".to_owned(), "d/*.log".to_owned()]).expect("patterns");
        let all = watch(WatchFilter::AllBut(ignored));
        let only = watch(WatchFilter::Only(["d/b", "d"].map(str::to_owned).into()));
        let has_events = || (all.read_events().expect("read"), only.read_events().expect("read"));

        assert_eq!(has_events(), (false, false));
        write("x.pid");
        write("d/x.log");
        assert_eq!(has_events(), (false, false));
        write("d/x.pid");
        assert_eq!(has_events(), (true, false), "the pattern is relative to the target");
        write("d/b");
        write("d/x.log");
        assert_eq!(has_events(), (true, true));
        fs::remove_dir_all(target.join("d")).expect("removed");
        assert_eq!(has_events(), (true, true));
    }
}
