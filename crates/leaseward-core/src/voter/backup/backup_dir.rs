//! The directory of a node's scheduled backups. Every function here blocks on the disk.
//!
//! Invariants:
//! - A backup gets its name only after it is durable and has been read back.
//! - The newest backup is removed only after a newer one has its name.
//! - Only this node's backups of this cluster are ever removed, so the directory can hold other files.
//! - A backup leaves the free space that the log needs.

use std::fs::{
    DirBuilder, File, {self},
};
use std::io::{
    BufReader, Write as _, {self},
};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::PathBuf;

use leaseward_raft::Hosting;
use leaseward_raft::runtime::clock::wall_millis;
use leaseward_raft::runtime::disk::sync_names;
use leaseward_state::machine::BackupFile;
use leaseward_state::rules::SafetyRule;
use rustix::fs::{Advice, fadvise, statvfs};

use super::check::read_back;
use super::format::{BackupError, Reader, append_ca};

/// The ends of a backup's name, without and with the CA.
const ENDINGS: [&str; 2] = [".lwb", "-ca.lwb"];

/// The time in a backup's name, and a text of the same shape.
const TIME_FORMAT: &str = "%Y%m%dT%H%M%SZ";
const TIME_SHAPE: &str = "00000000T000000Z";

/// A backup whose time is further ahead than this was taken while the clock was wrong.
const AHEAD_MS_MAX: u64 = 60_000;

/// By default, the newest backups stay, and the first one of each of the last periods. That reaches back a week or
/// more.
const NEWEST_KEPT: usize = 5;
const PERIODS_KEPT: usize = 3;
const PERIOD_MS: u64 = 4 * 86_400_000;

/// The free space that a backup leaves on a large disk. On a smaller one it leaves a tenth.
const RESERVE_BYTES: u64 = 1 << 30;

/// A sync of the log may have to wait for this much of a backup.
const UNSYNCED_BYTES_MAX: u64 = 2 << 20;

/// Where a node's backups are, and how many it keeps.
#[derive(Debug, Clone)]
pub(super) struct BackupDir {
    pub(super) dir: PathBuf,
    /// The start of each name, which has the cluster and the node.
    pub(super) stem: String,
    /// Whether a missing directory is created. An operator's directory may be on a share that is not mounted.
    pub(super) creates_dir: bool,
    /// How many of the newest are kept. `None` stands for [`is_kept_by_default`].
    pub(super) keep: Option<usize>,
    /// `None` stands for a tenth of the file system.
    pub(super) max_bytes: Option<u64>,
    /// The free space below which the node refuses writes.
    pub(super) free_bytes_min: u64,
    pub(super) hosting: Hosting,
}

impl BackupDir {
    fn dir_setting(&self) -> &'static str {
        self.hosting.pick("`backup.dir`", "`Backups::dir`")
    }

    /// Returns the finished backups, newest first. Those with a time in the future come last.
    pub(super) fn list(&self) -> io::Result<Vec<BackupFile>> {
        let entries = match fs::read_dir(&self.dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && self.creates_dir => return Ok(Vec::new()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(io::Error::other(format!("{} does not exist; mount or create it", self.dir_setting())));
            }
            entries => entries?,
        };

        let mut files = Vec::new();
        for entry in entries {
            let entry = entry?;
            if let Ok(name) = entry.file_name().into_string()
                && let Some(has_ca) = self.ending_of(&name).map(|ending| ending == ENDINGS[1])
                && entry.file_type()?.is_file()
            {
                files.push(self.describe(name, has_ca)?);
            }
        }
        files.sort_by_key(|file| std::cmp::Reverse((!is_ahead(file), file.at, file.revision)));
        Ok(files)
    }

    /// Returns what follows the time, if this is the name of one of this node's backups.
    fn ending_of<'a>(&self, name: &'a str) -> Option<&'a str> {
        let (time, ending) = name.strip_prefix(&self.stem)?.split_at_checked(TIME_SHAPE.len())?;
        let is_time = time.replace(|letter: char| letter.is_ascii_digit(), "0") == TIME_SHAPE;
        (is_time && ENDINGS.contains(&ending)).then_some(ending)
    }

    fn describe(&self, name: String, has_ca: bool) -> io::Result<BackupFile> {
        let file = File::open(self.dir.join(&name))?;
        let bytes = file.metadata()?.len();
        let is_copied = self.copy_marker(&name).exists();
        let damaged = BackupFile { name, bytes, has_ca, is_copied, ..BackupFile::default() };
        match Reader::open(BufReader::new(file)) {
            Ok((_, head)) => {
                Ok(BackupFile { at: head.at, generation: head.generation.0, revision: head.revision, ..damaged })
            }
            Err(BackupError::Io(error)) => Err(error),
            // A damaged backup counts as the oldest, so it is the next to be removed.
            Err(_) => Ok(damaged),
        }
    }

    fn copy_marker(&self, name: &str) -> PathBuf {
        self.dir.join(format!(".{name}.copied"))
    }

    /// Records that a backup has been copied. After a power loss it may be copied again.
    pub(super) fn mark_copied(&self, name: &str) -> io::Result<()> {
        remove(&self.copy_marker(name)).and_then(|()| File::create_new(self.copy_marker(name))).map(drop)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        remove(&self.copy_marker(name)).and_then(|()| remove(&self.dir.join(name)))
    }

    /// Makes the directory's entries durable.
    fn sync(&self) -> io::Result<()> {
        if SafetyRule::BackupDurable.is_disabled() { Ok(()) } else { sync_names(&self.dir) }
    }

    /// Begins a backup, in place of any that was interrupted.
    pub(super) fn begin(&self) -> io::Result<PartialBackup> {
        if self.creates_dir && !self.dir.exists() {
            DirBuilder::new().recursive(true).mode(0o700).create(&self.dir)?;
            self.dir.parent().map_or(Ok(()), sync_names)?;
        }

        let path = self.dir.join(format!(".{}partial", self.stem));
        remove(&path)?;
        let file = File::options().read(true).write(true).create_new(true).mode(0o600).open(&path)?;
        let older = self.list()?;
        let disk = statvfs(&self.dir)?;
        let tenth = disk.f_blocks.saturating_mul(disk.f_frsize) / 10;
        let (max_bytes, reserve) =
            (self.max_bytes.unwrap_or(tenth), tenth.min(RESERVE_BYTES).max(2 * self.free_bytes_min));
        Ok(PartialBackup { backup_dir: self.clone(), path, file, older, max_bytes, reserve, written: 0, synced: 0 })
    }
}

/// Returns whether the backup at `index` stays beside a new one. `older` has the newest first.
fn is_kept_by_default(older: &[BackupFile], index: usize) -> bool {
    let dated: Vec<_> = older.iter().filter(|file| file.at.0 > 0 && !is_ahead(file)).collect();
    let periods = dated.chunk_by(|a, b| a.at.0 / PERIOD_MS == b.at.0 / PERIOD_MS).take(PERIODS_KEPT);
    index + 1 < NEWEST_KEPT || periods.filter_map(<[_]>::last).any(|first| first.name == older[index].name)
}

/// Returns whether a backup's time is in the future, so that it says nothing about its age.
pub(super) fn is_ahead(file: &BackupFile) -> bool {
    file.at.0 > wall_millis() + AHEAD_MS_MAX
}

fn remove(path: &std::path::Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// A backup that is being written. End it with [`PartialBackup::finish`] or [`PartialBackup::discard`].
pub(super) struct PartialBackup {
    backup_dir: BackupDir,
    path: PathBuf,
    file: File,
    /// The finished backups, newest first.
    older: Vec<BackupFile>,
    max_bytes: u64,
    reserve: u64,
    written: u64,
    synced: u64,
}

impl PartialBackup {
    pub(super) fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.written += bytes.len() as u64;
        if self.written > self.max_bytes {
            let setting = self.backup_dir.hosting.pick("`backup.max_bytes`", "`Backups::max_bytes`");
            let reason = format!("it is larger than {} bytes; raise {setting}", self.max_bytes);
            return Err(io::Error::other(reason));
        }

        self.free_space(bytes.len() as u64)?;
        self.file.write_all(bytes)?;
        if self.written - self.synced >= UNSYNCED_BYTES_MAX {
            self.file.sync_data()?;
            self.synced = self.written;
        }
        Ok(())
    }

    /// Removes old backups until `bytes` fit, but none if that cannot help, and never the newest.
    fn free_space(&mut self, bytes: u64) -> io::Result<()> {
        let disk = statvfs(&self.backup_dir.dir)?;
        let free = disk.f_bavail.saturating_mul(disk.f_frsize);
        let mut shortfall = self.reserve.saturating_add(bytes).saturating_sub(free);
        if shortfall > self.older.iter().skip(1).map(|file| file.bytes).sum::<u64>() {
            let reason = format!(
                "it would leave less than {} MiB free; free some space, or set {} to another disk",
                self.reserve >> 20,
                self.backup_dir.dir_setting()
            );
            return Err(io::Error::other(reason));
        }

        while shortfall > 0
            && let Some(oldest) = self.older.pop()
        {
            self.backup_dir.remove(&oldest.name)?;
            shortfall = shortfall.saturating_sub(oldest.bytes);
        }
        Ok(())
    }

    /// Verifies and names the backup, and then removes the oldest ones beyond the limits.
    pub(super) fn finish(&mut self, sealed_ca: Option<&[u8]>) -> io::Result<()> {
        sealed_ca.map_or(Ok(()), |sealed| append_ca(&self.file, sealed))?;
        self.file.sync_all()?;

        // The check must see what the disk has, and not the page cache.
        fadvise(&self.file, 0, None, Advice::DontNeed).ok();
        let head = read_back(&self.path).map_err(io::Error::other)?;

        let time = jiff::Timestamp::from_millisecond(head.at.0.cast_signed()).map_err(io::Error::other)?;
        let ending = ENDINGS[usize::from(sealed_ca.is_some())];
        let name = format!("{}{}{ending}", self.backup_dir.stem, time.strftime(TIME_FORMAT));
        remove(&self.backup_dir.copy_marker(&name))?;
        fs::rename(&self.path, self.backup_dir.dir.join(&name))?;
        self.backup_dir.sync()?;

        let mut used = self.file.metadata()?.len();
        self.older.retain(|file| file.name != name);
        for (index, file) in self.older.iter().enumerate() {
            let is_kept =
                self.backup_dir.keep.map_or_else(|| is_kept_by_default(&self.older, index), |keep| index + 1 < keep);
            used += if is_kept { file.bytes } else { 0 };
            if !is_kept || used > self.max_bytes {
                self.backup_dir.remove(&file.name)?;
            }
        }
        // Otherwise a power loss brings the removed backups back, one more each time.
        self.backup_dir.sync()
    }

    /// Frees the space of a backup that has failed.
    pub(super) fn discard(self) {
        remove(&self.path).ok();
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use leaseward_state::{State, UnixMillis};

    use super::*;
    use crate::voter::backup::format::{Head, Writer};

    const HOUR_MS: u64 = 3_600_000;

    fn backup_dir(dir: &tempfile::TempDir) -> BackupDir {
        let (dir, stem) = (dir.path().join("backups"), "cluster-0-m1-".to_owned());
        BackupDir {
            dir,
            stem,
            creates_dir: true,
            keep: Some(3),
            max_bytes: None,
            free_bytes_min: 0,
            hosting: Hosting::Daemon,
        }
    }

    fn backup(at: u64) -> Vec<u8> {
        let state = State::default();
        let (generation, revision, feature_level) = (state.generation(), state.revision(), state.feature_level());
        let head = Head { version: "1".into(), cluster: 0, generation, revision, feature_level, at: UnixMillis(at) };
        let mut writer = Writer::new(Vec::new(), &head).unwrap();
        state.records().for_each(|record| writer.record(&record).unwrap());
        writer.finish().unwrap()
    }

    fn take(backup_dir: &BackupDir, bytes: &[u8]) -> io::Result<()> {
        let mut partial = backup_dir.begin()?;
        let taken = partial.append(bytes).and_then(|()| partial.finish(None));
        partial.discard();
        taken
    }

    fn hours(backup_dir: &BackupDir) -> Vec<u64> {
        backup_dir.list().unwrap().iter().map(|file| file.at.0 / HOUR_MS).collect()
    }

    #[test]
    fn only_own_old_backups_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let backup_dir = backup_dir(&dir);
        take(&backup_dir, &backup(HOUR_MS)).unwrap();
        let others = ["monday.lwb", "cluster-1-m1-19700101T000000Z.lwb", "cluster-0-m1-2-19700101T000000Z.lwb"];
        others.iter().for_each(|name| fs::write(backup_dir.dir.join(name), backup(0)).unwrap());
        backup_dir.mark_copied(&backup_dir.list().unwrap()[0].name).unwrap();

        (2..=5).for_each(|hour| take(&backup_dir, &backup(hour * HOUR_MS)).unwrap());

        assert_eq!(hours(&backup_dir), [5, 4, 3]);
        assert_eq!(fs::read_dir(&backup_dir.dir).unwrap().count(), 3 + others.len());
        let mode = |path: &std::path::Path| path.metadata().unwrap().permissions().mode() & 0o777;
        assert_eq!(
            (mode(&backup_dir.dir), mode(&backup_dir.dir.join("cluster-0-m1-19700101T050000Z.lwb"))),
            (0o700, 0o600)
        );
    }

    #[test]
    fn failed_backup_costs_no_earlier_one() {
        let dir = tempfile::tempdir().unwrap();
        let backup_dir = backup_dir(&dir);
        (1..=3).for_each(|hour| take(&backup_dir, &backup(hour * HOUR_MS)).unwrap());
        let next = backup(4 * HOUR_MS);

        let failure = |backup_dir: BackupDir, bytes| take(&backup_dir, bytes).unwrap_err().to_string();
        assert!(failure(backup_dir.clone(), &next[..next.len() - 1]).contains("truncated or corrupt"));
        assert!(failure(BackupDir { max_bytes: Some(10), ..backup_dir.clone() }, &next).contains("backup.max_bytes"));
        assert!(
            failure(BackupDir { free_bytes_min: 1 << 60, ..backup_dir.clone() }, &next).contains("free some space")
        );

        assert_eq!(hours(&backup_dir), [3, 2, 1]);
        assert_eq!(fs::read_dir(&backup_dir.dir).unwrap().count(), 3);
    }

    #[test]
    fn default_retention_reaches_back_a_week_with_few_files() {
        for every in [5, 12, 24] {
            let dir = tempfile::tempdir().unwrap();
            let backup_dir = BackupDir { keep: None, ..backup_dir(&dir) };
            for hour in (11..17 * 24).step_by(every) {
                take(&backup_dir, &backup(hour * HOUR_MS)).unwrap();
                let kept = hours(&backup_dir);
                assert!(kept.len() <= 8 && kept[kept.len() - 1] <= hour.saturating_sub(7 * 24).max(11), "{kept:?}");
            }
        }
    }

    #[test]
    fn configured_directory_is_not_created() {
        let dir = tempfile::tempdir().unwrap();
        let backup_dir = BackupDir { creates_dir: false, ..backup_dir(&dir) };
        assert!(backup_dir.list().is_err() && take(&backup_dir, &backup(HOUR_MS)).is_err() && !backup_dir.dir.exists());
    }

    #[test]
    fn size_limit_keeps_fewer_backups() {
        let dir = tempfile::tempdir().unwrap();
        let backup_dir = BackupDir { max_bytes: Some(backup(HOUR_MS).len() as u64 * 5 / 2), ..backup_dir(&dir) };
        (1..=4).for_each(|hour| take(&backup_dir, &backup(hour * HOUR_MS)).unwrap());
        assert_eq!(hours(&backup_dir), [4, 3]);
    }

    #[test]
    fn damaged_backups_and_those_from_the_future_go_first() {
        let dir = tempfile::tempdir().unwrap();
        let backup_dir = backup_dir(&dir);
        [wall_millis() + 100 * HOUR_MS, HOUR_MS].iter().for_each(|at| take(&backup_dir, &backup(*at)).unwrap());
        fs::write(backup_dir.dir.join("cluster-0-m1-19700102T000000Z.lwb"), "damaged").unwrap();
        (2..=3).for_each(|hour| take(&backup_dir, &backup(hour * HOUR_MS)).unwrap());
        assert_eq!(hours(&backup_dir), [3, 2, 1]);
    }
}
