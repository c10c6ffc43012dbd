//! Tells work in the kernel that is slow from work that is stuck.

use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::time::Duration;

use crate::limits::SLOW_PROGRESS_MAX;
use crate::os::clock::BootInstant;

/// Follows a number that changes whenever some work advances.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ProgressWatch {
    began: BootInstant,
    changed: BootInstant,
    mark: u64,
}

impl ProgressWatch {
    pub(crate) fn new(mark: u64, now: BootInstant) -> Self {
        Self { began: now, changed: now, mark }
    }

    /// Returns whether the work has not advanced for `timeout`. Endless retries look like progress, so the work also
    /// counts as stuck after [`SLOW_PROGRESS_MAX`].
    pub(crate) fn is_stuck(&mut self, mark: u64, now: BootInstant, timeout: Duration) -> bool {
        if std::mem::replace(&mut self.mark, mark) != mark {
            self.changed = now;
        }
        self.changed + timeout <= now || self.began + SLOW_PROGRESS_MAX <= now
    }
}

/// Returns the number of writes that the disk of a mount has completed, or 0 if its source is no disk.
pub(crate) fn disk_writes(source: &str) -> u64 {
    let read = || {
        let node = source.starts_with("/dev/").then(|| std::fs::metadata(source))?.ok()?;
        let number = node.file_type().is_block_device().then(|| node.rdev())?;
        let (major, minor) = (rustix::fs::major(number), rustix::fs::minor(number));
        let counters = std::fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/stat")).ok()?;
        counters.split_whitespace().nth(4)?.parse().ok()
    };
    read().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_postpones_the_verdict_but_not_forever() {
        let (at, timeout) = (|seconds| BootInstant(0) + Duration::from_secs(seconds), Duration::from_secs(5));
        let mut watch = ProgressWatch::new(0, at(0));
        for (mark, seconds, is_stuck) in [(0, 4, false), (1, 8, false), (1, 12, false), (1, 13, true), (2, 14, false)] {
            assert_eq!(watch.is_stuck(mark, at(seconds), timeout), is_stuck, "at {seconds} s");
        }
        assert!(watch.is_stuck(3, at(SLOW_PROGRESS_MAX.as_secs()), timeout));
    }
}
