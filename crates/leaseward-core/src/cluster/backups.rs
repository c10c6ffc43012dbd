//! The options for an embedded node's scheduled backups.

use std::path::PathBuf;
use std::time::Duration;

use leaseward_raft::Settings;
use leaseward_state::Code;

use crate::error::{Error, Result};
use crate::voter::backup::schedule::BackupSchedule;

/// When and where a node takes backups, for [`Builder::backups`](crate::Builder::backups).
///
/// ```
/// let hourly = leaseward::Backups::default().dir("/mnt/backups").every(std::time::Duration::from_secs(3_600));
/// let node = leaseward::Cluster::builder().backups(hourly);
/// ```
#[derive(Debug, Clone, Default)]
#[must_use]
pub struct Backups {
    is_off: bool,
    dir: Option<PathBuf>,
    every: Option<Duration>,
    keep: Option<usize>,
    max_bytes: Option<u64>,
}

impl Backups {
    /// Sets whether the node takes backups. Default: yes.
    pub fn enabled(mut self, is_enabled: bool) -> Self {
        self.is_off = !is_enabled;
        self
    }

    /// Sets their directory, which must exist. Nodes can share one. Default: `backups` in the data directory, where
    /// they are lost with the node's volume.
    pub fn dir(mut self, dir: impl Into<PathBuf>) -> Self {
        self.dir = Some(dir.into());
        self
    }

    /// Sets the time between two backups, from 1 s to 366 days. Default: 12 h.
    pub fn every(mut self, interval: Duration) -> Self {
        self.every = Some(interval);
        self
    }

    /// Keeps only this many of the newest, from 1 to 100. Default: five, and up to three that reach back a week.
    pub fn keep(mut self, count: usize) -> Self {
        self.keep = Some(count);
        self
    }

    /// Limits their total size; fewer are kept to stay below it. Default: a tenth of the file system.
    pub fn max_bytes(mut self, bytes: u64) -> Self {
        self.max_bytes = Some(bytes);
        self
    }

    pub(super) fn schedule(self, node: &Settings) -> Result<BackupSchedule> {
        let every = self.every.unwrap_or(BackupSchedule::EVERY_DEFAULT);
        let problems = [
            (!BackupSchedule::EVERY.contains(&every), "`Backups::every` must be from 1 s to 366 days"),
            (
                self.keep.is_some_and(|count| !BackupSchedule::KEEP.contains(&count)),
                "`Backups::keep` must be from 1 to 100",
            ),
            (
                self.max_bytes.is_some_and(|bytes| bytes < BackupSchedule::MAX_BYTES_MIN),
                "`Backups::max_bytes` must be at least 64 KiB",
            ),
        ];
        if let Some((_, rule)) = problems.iter().find(|(applies, _)| *applies) {
            return Err(Error::Start { code: Code::BadValue.into(), why: (*rule).to_owned() });
        }

        Ok(BackupSchedule {
            is_enabled: !self.is_off,
            every,
            creates_dir: self.dir.is_none(),
            dir: self.dir.map_or_else(|| node.data.join("backups"), |dir| std::path::absolute(&dir).unwrap_or(dir)),
            keep: self.keep,
            max_bytes: self.max_bytes,
            free_bytes_min: node.free_bytes_min,
            copy: Vec::new(),
            copy_timeout: Duration::ZERO,
            seal_ca: None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn embedded_node_backs_up_into_its_data_directory_unless_told_not_to() {
        let node = Settings::new("n1", "/data", ([127, 0, 0, 1], 1).into());
        let schedule = Backups::default().schedule(&node).unwrap();
        assert!(schedule.is_enabled && schedule.creates_dir && schedule.dir == node.data.join("backups"));
        assert!(!Backups::default().enabled(false).schedule(&node).unwrap().is_enabled);
    }
}
