//! Reads the timestamps of `leaseward-victim` to determine which instance executed when.
//!
//! The timestamps are the only evidence used. They are independent of leases, so they cannot share a bug with the
//! cluster.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// The character that begins a stamp. SIGKILL can end a write at a page boundary, and the next writer then continues the
/// same line, so a line break alone does not show where a stamp begins.
pub const STAMP_START: char = '@';

/// A tail of this size contains a complete stamp.
const TAIL_BYTES: u64 = 256;

/// A file of stamps.
#[derive(Debug, Clone)]
pub struct Stamps {
    path: PathBuf,
}

/// One run of a server: from its main process's start until its last process's last timestamp.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Instance {
    /// The token it ran under.
    pub token: u64,
    /// Its first stamp, in nanoseconds of the boot clock.
    pub first: u64,
    /// Its last stamp so far.
    pub last: u64,
    /// Its processes that stamped.
    pub processes: usize,
    /// The [`machine_number`] of the machine on which it ran.
    pub machine: u64,
}

/// Returns a number for a machine's name, because a timestamp record holds only numbers.
#[must_use]
pub fn machine_number(name: &str) -> u64 {
    name.bytes().fold(0, |sum: u64, byte| sum.wrapping_mul(257).wrapping_add(u64::from(byte) + 1))
}

/// Returns the machine's boot clock in nanoseconds. It is the same for all hosts, whatever their own offsets.
#[must_use]
pub fn boot_ns() -> u64 {
    // A process never changes its time namespace.
    static AHEAD: LazyLock<i64> =
        LazyLock::new(|| boot_ahead(&fs::read_to_string("/proc/self/timens_offsets").unwrap_or_default()));
    let now = clock_gettime(ClockId::Boottime);
    ((now.tv_sec * 1_000_000_000 + now.tv_nsec) - *AHEAD) as u64
}

/// Returns by how many nanoseconds the boot clock of this time namespace is ahead.
fn boot_ahead(offsets: &str) -> i64 {
    let line = offsets.lines().find_map(|line| line.trim_start().strip_prefix("boottime"));
    let fields: Vec<i64> = line.unwrap_or_default().split_whitespace().filter_map(|field| field.parse().ok()).collect();
    let [seconds, nanoseconds] = fields[..] else { return 0 };
    seconds * 1_000_000_000 + nanoseconds
}

/// Returns the stamps in `text`, except those whose write was cut short or is still in progress.
fn complete_stamps(text: &str) -> impl DoubleEndedIterator<Item = &str> {
    text.split(STAMP_START).filter_map(|stamp| stamp.strip_suffix('\n'))
}

impl Stamps {
    /// Returns the stamps in this file, which need not exist yet.
    #[must_use]
    pub fn at(path: &Path) -> Self {
        Self { path: path.to_owned() }
    }

    /// Returns the file.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the instances so far, ordered by their first stamps.
    #[must_use]
    pub fn instances(&self) -> Vec<Instance> {
        let text = fs::read_to_string(&self.path).unwrap_or_default();
        let mut instances: BTreeMap<(u64, u64), (Instance, Vec<u64>)> = BTreeMap::new();
        for line in complete_stamps(&text) {
            let fields: Vec<u64> = line.split(' ').map(|field| field.parse().expect("a whole stamp")).collect();
            let [at, token, pid, instance, machine] = fields[..] else { panic!("not a stamp: {line}") };
            let new = || (Instance { token, first: at, last: at, processes: 0, machine }, Vec::new());
            let (instance, pids) = instances.entry((instance, token)).or_insert_with(new);
            (instance.first, instance.last) = (instance.first.min(at), instance.last.max(at));
            if !pids.contains(&pid) {
                pids.push(pid);
                instance.processes += 1;
            }
        }
        let mut instances: Vec<Instance> = instances.into_values().map(|(instance, _)| instance).collect();
        instances.sort_by_key(|instance| instance.first);
        instances
    }

    /// Returns the newest instance.
    #[must_use]
    pub fn newest(&self) -> Option<Instance> {
        self.instances().pop()
    }

    /// Returns the token and the instance of the newest stamp, without reading the others.
    #[must_use]
    pub fn tail(&self) -> Option<(u64, u64)> {
        self.last().map(|[_, token, _, instance_start]| (token, instance_start))
    }

    /// Returns how old the newest stamp is.
    #[must_use]
    pub fn age(&self) -> Option<Duration> {
        self.last().map(|[at, ..]| Duration::from_nanos(boot_ns().saturating_sub(at)))
    }

    /// Returns the time, token, process and instance of the newest stamp.
    fn last(&self) -> Option<[u64; 4]> {
        let mut file = File::open(&self.path).ok()?;
        let length = file.metadata().ok()?.len();
        file.seek(SeekFrom::Start(length.saturating_sub(TAIL_BYTES))).ok()?;
        let mut text = String::new();
        file.read_to_string(&mut text).ok()?;
        let line = complete_stamps(&text).next_back()?;
        let mut fields = line.split(' ').map(|field| field.parse().ok());
        Some([fields.next()??, fields.next()??, fields.next()??, fields.next()??])
    }

    /// Deletes the timestamps so far. Running servers keep writing.
    pub fn clear(&self) {
        File::options().write(true).truncate(true).open(&self.path).ok();
    }

    /// Returns how often an instance started before the previous one had ended.
    #[must_use]
    pub fn overlaps(&self) -> usize {
        self.instances().windows(2).filter(|pair| pair[0].last >= pair[1].first).count()
    }

    /// Returns the first instance under a greater token.
    #[must_use]
    pub fn after(&self, token: u64) -> Option<Instance> {
        self.instances().into_iter().find(|instance| instance.token > token)
    }

    /// Returns the instances, after asserting that no two overlap and that tokens never decrease.
    ///
    /// # Panics
    /// If two instances overlap.
    pub fn exclusive(&self) -> Vec<Instance> {
        let instances = self.instances();
        for pair in instances.windows(2) {
            let [before, after] = pair else { continue };
            assert!(
                before.last < after.first,
                "two at a time, for {:?}: {before:?} and {after:?}",
                Duration::from_nanos(before.last - after.first)
            );
            assert!(before.token <= after.token, "a token got smaller: {before:?}, then {after:?}");
        }
        instances
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stamps(lines: &str) -> (tempfile::TempDir, Stamps) {
        let dir = tempfile::tempdir().expect("a directory");
        fs::write(dir.path().join("stamps"), lines).expect("written");
        let stamps = Stamps::at(&dir.path().join("stamps"));
        (dir, stamps)
    }

    #[test]
    fn consecutive_instances_are_distinguished_by_token_and_start() {
        // The last line is still being written.
        let (_dir, stamps) = stamps("@10 7 2 10 1\n@11 7 3 10 1\n@12 7 2 10 1\n@20 7 2 20 1\n@30 9 2 30 1\n@31 9");
        let instances = stamps.exclusive();
        assert_eq!(instances[0], Instance { token: 7, first: 10, last: 12, processes: 2, machine: 1 });
        assert_eq!(
            instances.iter().map(|life| (life.token, life.first)).collect::<Vec<_>>(),
            [(7, 10), (7, 20), (9, 30)]
        );
        assert_eq!(stamps.after(7), stamps.newest());
        assert_eq!(stamps.overlaps(), 0);
    }

    #[test]
    fn stamp_that_a_kill_cut_short_is_skipped() {
        let cut = "@11 7 2 10 27038";
        for length in 1..=cut.len() {
            let before = format!("@10 7 2 10 27038\n{}", &cut[..length]);
            assert_eq!(stamps(&before).1.tail(), Some((7, 10)), "{before}");

            let (_dir, stamps) = stamps(&format!("{before}@20 9 6 20 27035\n"));
            let instances: Vec<_> = stamps.exclusive().iter().map(|life| (life.last, life.machine)).collect();
            assert_eq!((instances, stamps.tail()), (vec![(10, 27038), (20, 27035)], Some((9, 20))), "{before}");
        }
    }

    #[test]
    fn tail_is_the_newest_complete_stamp_until_cleared() {
        let (_dir, stamps) = stamps("@10 7 2 10 1\n@11 9 3 11 1\n@12 9 3 11 1\n");
        assert_eq!(stamps.tail(), Some((9, 11)));
        assert!(stamps.age() > Some(Duration::from_millis(1)), "it was made when the machine was");
        stamps.clear();
        assert_eq!((stamps.tail(), stamps.instances()), (None, Vec::new()));
    }

    #[test]
    fn boot_clock_offset_is_read_from_the_namespace() {
        assert_eq!(
            boot_ahead("monotonic           0         0\nboottime        -7000         5\n"),
            -7_000_000_000_000 + 5
        );
        assert_eq!(boot_ahead(""), 0, "a kernel without time namespaces");
    }

    #[test]
    fn overlaps_are_counted() {
        assert_eq!(stamps("@10 7 2 10 1\n@20 9 2 20 1\n@21 7 3 10 1\n").1.overlaps(), 1);
    }

    #[test]
    #[should_panic(expected = "two at a time")]
    fn single_late_stamp_is_detected() {
        stamps("@10 7 2 10 1\n@20 9 2 20 1\n@21 7 3 10 1\n").1.exclusive();
    }

    #[test]
    #[should_panic(expected = "a token got smaller")]
    fn token_regression_is_detected() {
        stamps("@10 9 2 10 1\n@20 7 2 20 1\n").1.exclusive();
    }
}
