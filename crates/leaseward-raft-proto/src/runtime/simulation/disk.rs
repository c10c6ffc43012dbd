//! A simulated disk that loses power. Unsynced sectors survive at random, as does a prefix of the unsynced
//! directory changes.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::runtime::disk::{Disk, DiskFile};

const SECTOR: usize = 512;

#[derive(Default, Clone)]
struct Content {
    durable: Vec<u8>,
    /// Unsynced writes, oldest first.
    pending: Vec<(u64, Vec<u8>)>,
    /// Writes whose sync failed. Readers see them, but they never become durable.
    failed_writes: Vec<(u64, Vec<u8>)>,
}

impl Content {
    fn durable(bytes: Vec<u8>) -> Self {
        Self { durable: bytes, ..Self::default() }
    }

    fn volatile(&self) -> Vec<u8> {
        let mut bytes = self.durable.clone();
        for (offset, written) in self.failed_writes.iter().chain(&self.pending) {
            overlay(&mut bytes, 0, *offset, written);
        }
        bytes
    }
}

/// Copies a write at `offset` into `bytes`, the part of the file that starts at `from`.
fn overlay(bytes: &mut [u8], from: usize, offset: u64, written: &[u8]) {
    let start = (offset as usize).max(from);
    let end = (offset as usize + written.len()).min(from + bytes.len());
    if start < end {
        bytes[start - from..end - from].copy_from_slice(&written[start - offset as usize..end - offset as usize]);
    }
}

type Shared = Arc<Mutex<Content>>;

#[derive(Clone)]
enum NameChange {
    Create(String, Shared),
    Rename(String, String),
    Remove(String),
}

fn change(names: &mut BTreeMap<String, Shared>, change: &NameChange) {
    match change {
        NameChange::Create(name, content) => drop(names.insert(name.clone(), Arc::clone(content))),
        NameChange::Rename(from, to) => {
            if let Some(content) = names.remove(from) {
                names.insert(to.clone(), content);
            }
        }
        NameChange::Remove(name) => drop(names.remove(name)),
    }
}

#[derive(Default)]
struct Inner {
    names: BTreeMap<String, Shared>,
    durable_names: BTreeMap<String, Shared>,
    pending_names: Vec<NameChange>,
    /// Operations until the power fails.
    operations_left: Option<u64>,
    dead: bool,
    operations: u64,
    free_space: Option<u64>,
    sync_error: Option<i32>,
    dir_sync_error: Option<i32>,
    ignores_syncs: bool,
}

/// The disk. Clones share it.
#[derive(Clone, Default)]
pub struct SimDisk(Arc<Mutex<Inner>>);

impl SimDisk {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().expect("lock is not poisoned")
    }

    /// The power fails after this many more operations.
    pub fn fail_after(&self, operations: u64) {
        self.lock().operations_left = Some(operations);
    }

    /// The power fails now.
    pub fn fail(&self) {
        self.lock().dead = true;
    }

    /// Cancels a scheduled power failure.
    pub fn keep_power(&self) {
        self.lock().operations_left = None;
    }

    /// Limits the free space for new files.
    pub fn leave_room(&self, bytes: Option<u64>) {
        self.lock().free_space = bytes;
    }

    /// Makes every sync fail with this errno, until it is cleared.
    pub fn break_syncs(&self, errno: Option<i32>) {
        self.lock().sync_error = errno;
    }

    /// Makes every directory sync fail with this errno, until it is cleared. The affected entries never become durable,
    /// but stay visible until the power fails.
    pub fn break_dir_syncs(&self, errno: Option<i32>) {
        self.lock().dir_sync_error = errno;
    }

    /// Treats the failure as a process crash: the next process sees the unsynced writes, which are not yet durable.
    pub fn only_the_process_died(&self) {
        let mut inner = self.lock();
        (inner.dead, inner.operations_left) = (false, None);
    }

    /// Makes every sync report success without persisting anything, until the power fails.
    pub fn lie_about_syncs(&self) {
        self.lock().ignores_syncs = true;
    }

    /// Returns how many operations there were so far.
    #[must_use]
    pub fn operations(&self) -> u64 {
        self.lock().operations
    }

    /// Returns the disk as it would be after a power failure now and a reboot.
    #[must_use]
    pub fn after_power_cut(&self, seed: u64) -> Self {
        let mut random = SmallRng::seed_from_u64(seed);
        let inner = self.lock();
        let mut names = inner.durable_names.clone();
        let surviving = random.random_range(0..=inner.pending_names.len());
        inner.pending_names[..surviving].iter().for_each(|done| change(&mut names, done));

        let mut survivors = BTreeMap::new();
        for (name, content) in &names {
            let content = content.lock().expect("lock is not poisoned");
            let mut bytes = content.durable.clone();
            for (offset, written) in &content.pending {
                persist_partially(&mut bytes, *offset as usize, written, &mut random);
            }
            let content = Arc::new(Mutex::new(Content::durable(bytes)));
            survivors.insert(name.clone(), content);
        }
        let inner = Inner { names: survivors.clone(), durable_names: survivors, ..Inner::default() };
        Self(Arc::new(Mutex::new(inner)))
    }

    /// Returns a durable copy of all contents, like a backup of the disk.
    #[must_use]
    pub fn copy(&self) -> Self {
        let inner = self.lock();
        let names: BTreeMap<_, _> = inner
            .names
            .iter()
            .map(|(name, content)| {
                let bytes = content.lock().expect("lock is not poisoned").volatile();
                (name.clone(), Arc::new(Mutex::new(Content::durable(bytes))))
            })
            .collect();
        let inner = Inner { names: names.clone(), durable_names: names, ..Inner::default() };
        Self(Arc::new(Mutex::new(inner)))
    }

    /// Returns whether the power has failed, as [`SimDisk::fail_after`] asked.
    #[must_use]
    pub fn is_dead(&self) -> bool {
        self.lock().dead
    }

    /// Silently corrupts a byte.
    ///
    /// # Panics
    /// If there is no such file.
    pub fn flip(&self, name: &str, at: usize, mask: u8) {
        let content = Arc::clone(&self.lock().names[name]);
        content.lock().expect("lock is not poisoned").durable[at] ^= mask;
    }

    /// Returns a file as a reader sees it.
    ///
    /// # Panics
    /// If there is no such file.
    #[must_use]
    pub fn bytes(&self, name: &str) -> Vec<u8> {
        let content = Arc::clone(&self.lock().names[name]);
        let content = content.lock().expect("lock is not poisoned");
        content.volatile()
    }

    /// Creates a durable file.
    pub fn put(&self, name: &str, bytes: Vec<u8>) {
        let content = Arc::new(Mutex::new(Content::durable(bytes)));
        let mut inner = self.lock();
        inner.names.insert(name.to_owned(), Arc::clone(&content));
        inner.durable_names.insert(name.to_owned(), content);
    }

    /// Counts an operation of another store on the same device.
    ///
    /// # Errors
    /// The power has failed.
    pub fn another(&self) -> io::Result<()> {
        self.step()?;
        self.outcome()
    }

    /// Counts down to the power failure. The operation at which it occurs may still have begun.
    fn step(&self) -> io::Result<()> {
        let mut inner = self.lock();
        if inner.dead {
            return Err(io::Error::other("simulated power failure"));
        }
        inner.operations += 1;
        if let Some(operations_left) = &mut inner.operations_left {
            if *operations_left == 0 {
                inner.dead = true;
            } else {
                *operations_left -= 1;
            }
        }
        Ok(())
    }

    fn outcome(&self) -> io::Result<()> {
        if self.lock().dead { Err(io::Error::other("simulated power failure")) } else { Ok(()) }
    }

    fn change_name(&self, done: NameChange) -> io::Result<()> {
        self.step()?;
        let mut inner = self.lock();
        change(&mut inner.names, &done);
        inner.pending_names.push(done);
        drop(inner);
        self.outcome()
    }
}

/// Each sector of a write survives whole, in part, or not at all.
fn persist_partially(bytes: &mut [u8], offset: usize, written: &[u8], random: &mut SmallRng) {
    let mut at = 0;
    while at < written.len() {
        let end = (at + SECTOR - (offset + at) % SECTOR).min(written.len());
        let surviving = match random.random_range(0..8) {
            0..=3 => end - at,
            4 => random.random_range(0..=end - at),
            _ => 0,
        };
        bytes[offset + at..offset + at + surviving].copy_from_slice(&written[at..at + surviving]);
        at = end;
    }
}

impl Disk for SimDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.lock().names.keys().cloned().collect())
    }

    fn create_zeroed(&self, name: &str, size: u64) -> io::Result<Box<dyn DiskFile>> {
        {
            let mut inner = self.lock();
            if let Some(free_space) = &mut inner.free_space {
                if *free_space < size {
                    return Err(io::Error::from_raw_os_error(28));
                }
                *free_space -= size;
            }
        }
        let content = Arc::new(Mutex::new(Content::durable(vec![0; size as usize])));
        self.change_name(NameChange::Create(name.to_owned(), Arc::clone(&content)))?;
        Ok(Box::new(SimFile { disk: self.clone(), content }))
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        let file = self.lock().names.get(name).cloned();
        let content = file.ok_or_else(|| io::Error::from(io::ErrorKind::NotFound))?;
        Ok(Box::new(SimFile { disk: self.clone(), content }))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.change_name(NameChange::Rename(from.to_owned(), to.to_owned()))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.change_name(NameChange::Remove(name.to_owned()))
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.step()?;
        self.outcome()?;
        let mut inner = self.lock();
        let done = std::mem::take(&mut inner.pending_names);
        if let Some(errno) = inner.dir_sync_error {
            return Err(io::Error::from_raw_os_error(errno));
        }
        done.iter().for_each(|done| change(&mut inner.durable_names, done));
        Ok(())
    }

    fn free_bytes(&self) -> io::Result<u64> {
        Ok(self.lock().free_space.unwrap_or(u64::MAX))
    }
}

struct SimFile {
    disk: SimDisk,
    content: Shared,
}

impl SimFile {
    fn lock(&self) -> MutexGuard<'_, Content> {
        self.content.lock().expect("lock is not poisoned")
    }
}

impl DiskFile for SimFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.lock().durable.len() as u64)
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let content = self.lock();
        let stored = content.durable.get(offset as usize..offset as usize + buffer.len());
        buffer.copy_from_slice(stored.ok_or_else(|| io::Error::from(io::ErrorKind::UnexpectedEof))?);
        for (at, written) in content.failed_writes.iter().chain(&content.pending) {
            overlay(buffer, offset as usize, *at, written);
        }
        Ok(())
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.disk.step()?;
        assert!(offset as usize + bytes.len() <= self.lock().durable.len(), "a write beyond what was allocated");
        self.lock().pending.push((offset, bytes.to_vec()));
        self.disk.outcome()
    }

    fn sync(&self) -> io::Result<()> {
        self.disk.step()?;
        if let Some(errno) = self.disk.lock().sync_error {
            // As the kernel does it: the pages count as clean.
            let mut content = self.lock();
            let lost = std::mem::take(&mut content.pending);
            content.failed_writes.extend(lost);
            return Err(io::Error::from_raw_os_error(errno));
        }

        self.disk.outcome()?;
        if self.disk.lock().ignores_syncs {
            return Ok(());
        }

        let mut content = self.lock();
        for (offset, written) in std::mem::take(&mut content.pending) {
            overlay(&mut content.durable, 0, offset, &written);
            // A later write to the same range replaces the lost data, in whole or in part.
            for (at, lost) in &mut content.failed_writes {
                overlay(lost, *at as usize, offset, &written);
            }
            let end = offset + written.len() as u64;
            content.failed_writes.retain(|(at, lost)| *at < offset || at + lost.len() as u64 > end);
        }
        Ok(())
    }
}
