//! A per-host disk that can fill up, stall and lose acknowledged writes.
//!
//! Each disk is a separate file system on a loop device, so its faults affect no other host. Root of a user namespace
//! gets an in-memory file system, which can only fill up.
//!
//! Processes blocked on a stalled disk cannot be killed, so a separate process thaws the disk when this one exits or
//! after two minutes.
//!
//! A disk that ignores `fsync` reverts as a whole to an earlier image, with nothing torn. A correct disk that loses
//! power keeps synced data and some unsynced pages ([`Disk::lose_power`]). Losing some acknowledged writes while
//! keeping later ones is left to the simulation.

use std::fs::{self, File};
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use leaseward_test_support::system_command;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use rustix::fs::{Advice, FallocateFlags, fadvise, fallocate, statvfs};
use tokio::time::Instant;

use crate::{WAIT_MAX, owns_machine};

/// The file that takes all free space while a disk is full.
const FILLER: &str = "filler";

/// Thaws the disk `$0` when its standard input ends, which happens on request or when the test exits.
const GUARD: &str = "trap '' INT TERM HUP; timeout 120 cat; fsfreeze -u \"$0\" 2>/dev/null; exit 0";

/// Freezes the disk `$0` for `$1` seconds at a time, until its standard input ends.
const SLOW: &str =
    "trap '' INT TERM HUP; until timeout 0.03 cat; do fsfreeze -f \"$0\"; sleep \"$1\"; fsfreeze -u \"$0\"; done";

/// The unit that the kernel writes or loses atomically.
const PAGE: u64 = 4 << 10;

/// The maximum number of adjacent pages that are kept or lost together in a power cut.
const RUN_PAGES_MAX: u64 = 16;

/// A disk that is mounted until it is dropped.
#[derive(Debug)]
pub struct Disk {
    at: PathBuf,
    /// The file behind the device, if there is one.
    image: Option<PathBuf>,
    /// The device's content after the next power loss, if it ignores syncs.
    saved_image: Option<PathBuf>,
    guard: Option<Child>,
}

impl Disk {
    /// Creates a disk of the given size in a file, and mounts it.
    ///
    /// # Panics
    /// If that cannot be: it needs root, and loop devices unless it is a user namespace's.
    #[must_use]
    pub fn mount(image: &Path, at: &Path, bytes: u64) -> Self {
        let mut disk = Self { at: at.to_owned(), image: None, saved_image: None, guard: None };
        if owns_machine() {
            File::create(image).and_then(|file| file.set_len(bytes)).expect("space for a disk");
            // Initialize it completely now, or the kernel would continue during a measurement or a freeze.
            let now = ["-E", "lazy_itable_init=0,lazy_journal_init=0"];
            run(system_command("mkfs.ext4").args(["-q", "-F", "-m", "0"]).args(now).arg(image));
            disk.image = Some(image.to_owned());
            disk.mount_image();
        } else {
            let size = format!("size={bytes}");
            run(Command::new("mount").args(["-t", "tmpfs", "-o", &size, "none"]).arg(at));
        }
        disk
    }

    fn mount_image(&self) {
        let image = self.image.as_ref().expect("it is a device");
        run(Command::new("mount").args(["-o", "loop"]).arg(image).arg(&self.at));
    }

    /// Stalls the disk, so that writes and syncs block. Returns once earlier writes are on the disk.
    ///
    /// # Panics
    /// If it cannot.
    pub fn freeze(&mut self) {
        let mut guard = system_command("sh");
        guard.args(["-c", GUARD]).arg(&self.at).stdin(Stdio::piped()).stdout(Stdio::null());
        self.guard = Some(guard.spawn().expect("a guard"));
        run(system_command("fsfreeze").arg("-f").arg(&self.at));
    }

    /// Makes nearly every write wait for up to `delay`, until [`Disk::thaw`].
    pub(crate) fn slow_down(&mut self, delay: Duration) {
        let mut guard = system_command("sh");
        guard.args(["-c", SLOW]).arg(&self.at).arg(format!("{:.3}", delay.as_secs_f64()));
        self.guard = Some(guard.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().expect("a guard"));
    }

    /// Ends a stall, if there is one.
    pub fn thaw(&mut self) {
        if let Some(mut guard) = self.guard.take() {
            // The guard does it when its input ends.
            drop(guard.stdin.take());
            guard.wait().ok();
        }
    }

    /// Keeps what the device has now. From now on every sync is acknowledged, and lost with the power
    /// ([`Disk::roll_back`]).
    ///
    /// # Panics
    /// If it cannot: it needs a device.
    pub fn ignore_syncs(&mut self) {
        let image = self.image.clone().expect("it is a device");
        let saved_image = image.with_extension("kept");
        // The copy is of one moment.
        self.freeze();
        run(Command::new("cp").args(["--sparse=always", "--reflink=auto"]).arg(&image).arg(&saved_image));
        self.thaw();
        self.saved_image = Some(saved_image);
    }

    /// Saves what the device would hold if the power failed now: all synced data, and what the kernel has written back.
    /// A seed chooses the pages that are written back first, and the others are lost unless they were already written.
    /// Nothing may write to the disk afterwards. Returns false if there is no device, in which case nothing is lost.
    ///
    /// # Panics
    /// If it cannot.
    pub fn lose_power(&mut self, seed: u64) -> bool {
        let Some(image) = self.image.clone() else { return false };
        let mut random = SmallRng::seed_from_u64(seed);
        flush_random_pages(&self.at, &mut random);
        let saved_image = image.with_extension("kept");
        // Not frozen before: that would sync all of it.
        run(Command::new("cp").args(["--sparse=always", "--reflink=auto"]).arg(&image).arg(&saved_image));
        self.saved_image = Some(saved_image);
        true
    }

    /// Rolls back to the saved content, and returns the new device. No other mount of it may remain.
    ///
    /// # Panics
    /// If it stays in use for longer than [`WAIT_MAX`].
    pub fn roll_back(&mut self) -> String {
        let (image, saved_image) =
            (self.image.clone().expect("it is a device"), self.saved_image.take().expect("the disk ignores syncs"));
        let deadline = Instant::now() + WAIT_MAX;
        // A reader may still have it open.
        while !Command::new("umount").arg(&self.at).stderr(Stdio::null()).status().is_ok_and(|status| status.success())
        {
            assert!(Instant::now() < deadline, "timed out waiting until {} is unused", self.at.display());
            std::thread::sleep(Duration::from_millis(5));
        }
        fs::rename(&saved_image, &image).expect("in one directory");
        self.mount_image();
        let table = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
        device(&table, &self.at).expect("it is mounted")
    }

    /// Takes all free space.
    pub fn fill(&self) {
        let Ok(file) = File::create(self.at.join(FILLER)) else { return };
        let Ok(stats) = statvfs(&self.at) else { return };
        let (mut from, mut step) = (0, stats.f_bavail * stats.f_frsize);
        // The file system's own overhead is not known in advance.
        while step >= stats.f_frsize {
            match fallocate(&file, FallocateFlags::empty(), from, step) {
                Ok(()) => from += step,
                Err(_) => step /= 2,
            }
        }
    }

    /// Frees the space again.
    pub fn empty(&self) {
        fs::remove_file(self.at.join(FILLER)).ok();
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        self.thaw();
        Command::new("umount").arg("-l").arg(&self.at).status().ok();
    }
}

/// Starts the writeback of random pages of each file, but not of its metadata.
fn flush_random_pages(dir: &Path, random: &mut SmallRng) {
    let mut entries: Vec<_> = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
    // The same order each time.
    entries.sort();
    for path in entries {
        let Ok(meta) = fs::symlink_metadata(&path) else { continue };
        if meta.is_dir() {
            flush_random_pages(&path, random);
        } else if meta.is_file()
            && let Ok(file) = File::open(&path)
        {
            let mut at = 0;
            while at < meta.len() {
                let run = PAGE * random.random_range(1..=RUN_PAGES_MAX);
                if random.random_bool(0.5) {
                    // Starts the writeback of the dirty pages in this range.
                    fadvise(&file, at, NonZeroU64::new(run), Advice::DontNeed).ok();
                }
                at += run;
            }
        }
    }
}

/// Returns the newest device that a mount table has at `at`.
fn device(table: &str, at: &Path) -> Option<String> {
    let is_mount_point = |line: &&str| line.split(' ').nth(4).is_some_and(|point| Path::new(point) == at);
    let line = table.lines().rfind(is_mount_point)?;
    line.split_once(" - ")?.1.split(' ').nth(1).map(str::to_owned)
}

fn run(command: &mut Command) {
    let output = command.output().expect("it is installed");
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;

    #[test]
    fn the_device_is_the_one_that_was_mounted_last() {
        let table = "1 0 7:0 / /a rw shared:1 - ext4 /dev/loop0 rw\n2 0 7:1 / /b rw - ext4 /dev/loop1 rw\n\
                     3 0 7:2 / /a rw - ext4 /dev/loop2 rw\n";
        assert_eq!(device(table, Path::new("/a")).as_deref(), Some("/dev/loop2"));
        assert_eq!(device(table, Path::new("/c")), None);
    }

    #[test]
    fn power_loss_keeps_synced_data_and_some_unsynced_pages() {
        if !owns_machine() || !Path::new("/dev/loop-control").exists() {
            leaseward_test_support::left_out!("needs root of the machine, and loop devices");
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let at = dir.path().join("at");
        fs::create_dir(&at).unwrap();
        let mut disk = Disk::mount(&dir.path().join("disk.img"), &at, 64 << 20);
        let (pages, page) = (2_048, PAGE as usize);
        let written = |name| fs::read(at.join(name)).unwrap().chunks(page).filter(|page| page[0] == 1).count();
        fs::write(at.join("synced"), vec![1; pages * page]).unwrap();
        File::open(at.join("synced")).unwrap().sync_all().unwrap();
        let deadline = Instant::now() + WAIT_MAX;
        // The kernel may write all of it back at any moment, and does so when the machine has many dirty pages.
        loop {
            fs::write(at.join("log"), vec![0; pages * page]).unwrap();
            let log = File::options().write(true).open(at.join("log")).unwrap();
            log.sync_all().unwrap();
            // In its place, as a log is written.
            log.write_all_at(&vec![1; pages * page], 0).unwrap();
            drop(log);
            assert!(disk.lose_power(7));
            disk.roll_back();
            assert_eq!(written("synced"), pages);
            let surviving = written("log");
            println!("{surviving} of {pages} pages that were not synced are there");
            if (1..pages).contains(&surviving) {
                break;
            }
            assert!(Instant::now() < deadline, "never: some pages are there, and some are not");
        }
    }
}
