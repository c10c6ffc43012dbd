//! The state store on sled. Only this module uses sled.
//!
//! Invariants:
//! - There is one tree. A key is a kind byte followed by big-endian parts, so disk order equals memory order.
//! - A record is split into small values, because sled leaks space with larger ones. A store whose files still grow far
//!   beyond its content is copied into new ones.
//! - sled's flush is not an fsync on Linux, so the durability barrier is a flush followed by `fdatasync`.
//! - Batches are small, because sled retains every replaced page until a batch ends. A larger change is written
//!   while the store is marked as empty.
//! - A store that cannot be opened is moved aside and rebuilt, unless the cause is a full disk.

use std::collections::{BTreeMap, HashMap};
use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::mpsc::RecvTimeoutError;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread::sleep;
use std::time::Duration;

use leaseward_state::record::{Record, RecordKey};
use tokio::time::Instant;
use tracing::{info, warn};

use crate::codec::{self, Kind};
use crate::limits::{
    SLED_CACHE_BYTES, SLED_CHUNK_BYTES, SLED_CLOSE_WITHIN, SLED_LOCK_RETRY, SLED_LOCK_WITHIN, SLED_VALUE_BYTES_MAX,
    STORE_BATCH_BYTES, STORE_BATCH_RECORDS, STORE_MEASURE_INTERVAL,
};
use crate::runtime::background;
use crate::storage::sled_files::{self, RewritePolicy, remove_partial_snapshots, set_aside};
use crate::storage::store::{AppliedPosition, Change, StateStore, Unusable};

const STORED: Kind = Kind { name: "state record", code: 0x20, version: 1, max: STORED_BYTES_MAX };
const APPLIED: Kind = Kind { name: "applied marker", code: 0x21, version: 2, max: STORED_BYTES_MAX };

/// The key of the applied marker, which sorts before every record. The marker includes the records' checksum, because
/// with two keys one could be older than the other. Releases without a checksum used another key, so each release
/// treats the other's store as empty.
const APPLIED_KEY: &[u8] = &[0, 1];

/// The page ID under which sled reserves the start of a batch. sled does not export it.
const BATCH_MANIFEST_PAGE: sled::PageId = sled::PageId::MAX - 666;

/// The content of a record's values, once they are joined.
type Stored = (RecordKey, Record);

/// A [`StateStore`] in a sled database.
pub struct SledStore {
    dir: PathBuf,
    /// Taken only when the store is dropped.
    db: Option<sled::Db>,
    file: Option<FileId>,
    /// How many chunks a record spans, where it is more than one: a lease with thousands of waiters.
    chunk_counts: BTreeMap<Vec<u8>, u8>,
    /// The checksum of all pairs, or `None` if the marker's applies.
    sum: Option<Checksum>,
    rewrite_policy: RewritePolicy,
    measured: Option<Instant>,
}

/// An order-independent checksum of key-value pairs. sled falls back to an older page if the newest is corrupt. Each
/// pair is then valid, but together they form a state that never existed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Checksum {
    hash: u128,
    /// The size of the pairs. It is not stored, so it is complete only after the store was read or replaced.
    bytes: i64,
}

impl Checksum {
    fn for_entry(key: &[u8], value: &[u8]) -> Self {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&(key.len() as u64).to_le_bytes()).update(key).update(value);
        let mut part = [0; size_of::<u128>()];
        part.copy_from_slice(&hasher.finalize().as_bytes()[..size_of::<u128>()]);
        Self { hash: u128::from_le_bytes(part), bytes: (key.len() + value.len()) as i64 }
    }

    fn put(&mut self, old: Self, new: Self) {
        self.hash = self.hash.wrapping_sub(old.hash).wrapping_add(new.hash);
        self.bytes += new.bytes - old.bytes;
    }
}

/// A batch of changes, and the checksum after them.
#[derive(Default)]
struct Changes {
    batch: sled::Batch,
    sum: Checksum,
    /// What this batch has already put under a key.
    fresh: HashMap<Vec<u8>, Checksum>,
}

impl Changes {
    fn set(&mut self, db: &sled::Db, key: Vec<u8>, value: Option<&[u8]>) -> Result<(), Unusable> {
        let new = value.map_or_else(Checksum::default, |value| Checksum::for_entry(&key, value));
        let old = match self.fresh.get(&key) {
            Some(old) => *old,
            None => {
                let old = db.get(&key).map_err(|error| Unusable(error.to_string()))?;
                old.map_or_else(Checksum::default, |old| Checksum::for_entry(&key, &old))
            }
        };
        self.sum.put(old, new);
        match value {
            Some(value) => self.batch.insert(key.clone(), value),
            None => self.batch.remove(key.clone()),
        }
        self.fresh.insert(key, new);
        Ok(())
    }

    /// Sets the applied marker.
    fn mark(&mut self, applied: &AppliedPosition) {
        self.batch.insert(APPLIED_KEY, codec::seal(APPLIED, &codec::encode(&(applied, self.sum.hash))));
    }
}

impl SledStore {
    /// Opens the store in `dir`. A store that cannot be opened is moved aside, and replaced by an empty one.
    ///
    /// # Errors
    /// An I/O error if even an empty store cannot be created, or if the disk is full. A full disk is not corruption,
    /// and moving the store aside at every start would only fill it further.
    pub fn open(dir: &Path) -> io::Result<Self> {
        fs::create_dir_all(dir)?;
        remove_partial_snapshots(dir)?;
        sled_files::remove_copies(dir);
        if let Some((_, db)) = file_id(dir).and_then(|file| parked().remove(&file)) {
            return Ok(Self::from_db(dir, db));
        }
        match open_with_retries(dir) {
            Ok(db) => Ok(Self::from_db(dir, db)),
            Err(error) if error.kind() == io::ErrorKind::StorageFull => Err(error),
            Err(why) => {
                warn!(%why, "cannot open the state store; rebuilding it");
                set_aside(dir)?;
                let db = open_guarded(dir)?;
                Ok(Self::from_db(dir, db))
            }
        }
    }

    /// Closes the database that a dropped store left open in `dir`, which frees its thread, its file and its lock.
    /// Blocks for [`SLED_CLOSE_WITHIN`] at most. A database that cannot be closed delays no other one, and the next
    /// [`SledStore::open`] moves it aside.
    pub fn close_unused(dir: &Path) {
        let unused: Vec<_> = parked().extract_if(.., |_, (path, _)| path == dir).collect();
        let (done, closed) = std::sync::mpsc::channel::<()>();
        let close = move || {
            for (file, (dir, db)) in unused {
                // The flush in sled's drop then has nothing to wait for, or fails at once with the same error.
                write_buffers(&db).ok();
                drop(db);
                if file_id(&dir) == Some(file) {
                    wait_until_unlocked(&dir);
                }
            }
            drop(done);
        };
        let Ok(thread) = std::thread::Builder::new().name("state-close".into()).spawn(close) else { return };
        match closed.recv_timeout(SLED_CLOSE_WITHIN) {
            Err(RecvTimeoutError::Timeout) => warn!(dir = %dir.display(), "timed out closing the state store"),
            _ => drop(thread.join()),
        }
    }

    fn from_db(dir: &Path, db: sled::Db) -> Self {
        let (chunk_counts, sum, rewrite_policy, measured) = Default::default();
        Self { dir: dir.to_owned(), db: Some(db), file: file_id(dir), chunk_counts, sum, rewrite_policy, measured }
    }

    fn db(&self) -> &sled::Db {
        self.db.as_ref().expect("the database is present until the store is dropped")
    }

    /// Returns the applied marker, with the checksum of the records.
    fn marker(&self) -> Result<Option<(AppliedPosition, Checksum)>, Unusable> {
        let Some(marker) = self.db().get(APPLIED_KEY).map_err(|error| Unusable(error.to_string()))? else {
            return Ok(None);
        };
        let opened = codec::open(APPLIED, &marker).and_then(|bytes| codec::decode(APPLIED.name, bytes));
        let (applied, sum) = opened.map_err(|error| Unusable(error.to_string()))?;
        Ok(Some((applied, Checksum { hash: sum, bytes: 0 })))
    }

    fn exclusive<T>(&self, change: impl FnOnce(&sled::Db) -> sled::Result<T>) -> Result<T, Unusable> {
        let _guard = exclusive();
        change(self.db()).map_err(|error| Unusable(error.to_string()))
    }

    fn put(&mut self, changes: &mut Changes, key: &RecordKey, record: Option<&Record>) -> Result<(), Unusable> {
        let name = key_bytes(key);
        let value = record.map(|record| codec::seal(STORED, &codec::encode(&(key, record))));
        let chunks: Vec<&[u8]> = value.iter().flat_map(|value| value.chunks(chunk_bytes(value))).collect();
        if chunks.len() > usize::from(PARTS_MAX) {
            return Err(Unusable(format!("{key:?} is too large")));
        }
        for (part, chunk) in (0..).zip(&chunks) {
            changes.set(self.db(), part_key(&name, part), Some(chunk))?;
        }
        let before = self.chunk_counts.remove(&name).unwrap_or(1);
        for part in chunks.len() as u8..before {
            changes.set(self.db(), part_key(&name, part), None)?;
        }
        if chunks.len() > 1 {
            self.chunk_counts.insert(name, chunks.len() as u8);
        }
        Ok(())
    }
}

impl SledStore {
    /// Copies the store into new files if its own are mostly dead space.
    fn shrink(&mut self) -> Result<(), Unusable> {
        if self.measured.is_some_and(|at| at.elapsed() < STORE_MEASURE_INTERVAL) {
            return Ok(());
        }
        self.measured = Some(Instant::now());
        let content = self.sum.map_or(0, |sum| sum.bytes.max(0).cast_unsigned());
        let Some(before) = self.rewrite_policy.excessive_size(&self.dir, content) else { return Ok(()) };

        let replaced = self.rewrite(Self::copy_to)?;
        if self.marker()?.map(|(_, sum)| sum.hash) != self.sum.map(|sum| sum.hash) {
            return Err(Unusable("it was lost while its files were replaced".into()));
        }
        let after = self.rewrite_policy.accept_size(&self.dir, content);
        match replaced {
            Ok(()) => info!(before, after, "rewrote the state store to free dead space"),
            Err(error) => warn!(%error, "cannot rewrite the state store to free dead space"),
        }
        Ok(())
    }

    /// Changes to new files, which `fill` creates. After the inner error, the store continues in its old files.
    fn rewrite(&mut self, fill: fn(&Self, &Path) -> io::Result<()>) -> Result<io::Result<()>, Unusable> {
        // The store stays complete until its copy is, and a crash between the two renames leaves it empty.
        let copy = sled_files::copy_of(&self.dir);
        let copied = fill(self, &copy);
        Self::close_unused(&copy);
        self.park();
        Self::close_unused(&self.dir);
        let replaced = copied.and_then(|()| sled_files::replace_with_copy(&self.dir));

        let mut reopened = Self::open(&self.dir).map_err(|error| Unusable(error.to_string()))?;
        (self.db, self.file) = (reopened.db.take(), reopened.file);
        Ok(replaced)
    }

    fn copy_to(&self, dir: &Path) -> io::Result<()> {
        crate::runtime::private::restrict_dir(dir, 0o700)?;
        let mut copy = Self::from_db(dir, open_guarded(dir)?);
        for pair in self.db().iter() {
            let (key, value) = pair?;
            copy.exclusive(|db| db.insert(key, value)).map_err(io::Error::other)?;
        }
        copy.make_durable().map_err(io::Error::other)
    }

    fn park(&mut self) {
        if let (Some(db), Some(file)) = (self.db.take(), self.file) {
            parked().insert(file, (self.dir.clone(), db));
        }
    }
}

impl Drop for SledStore {
    fn drop(&mut self) {
        self.park();
    }
}

/// The device and inode of a database's file: its name may be given to another one.
type FileId = (u64, u64);

fn file_id(dir: &Path) -> Option<FileId> {
    let metadata = fs::metadata(dir.join("db")).ok()?;
    Some((metadata.dev(), metadata.ino()))
}

/// Writes all of sled's buffers to its file, as `Db::flush` does, but without sled's process-wide lock.
///
/// After a failed write, sled can wait forever for a buffer. Under that lock, this would block every database.
fn write_buffers(db: &sled::Db) -> sled::Result<()> {
    let log = &db.context.pagecache.log;
    // Only a reservation reveals where the log ends. Recovery skips an aborted one.
    let filler = sled::BatchManifest::default();
    let (end, _) = log.reserve(sled::LogKind::Skip, BATCH_MANIFEST_PAGE, &filler, &sled::pin())?.abort()?;
    log.make_stable(end).map(drop)
}

/// Waits until a dropped database's file is closed. A job in sled's pool still holds it after reporting its write.
fn wait_until_unlocked(dir: &Path) {
    let Ok(file) = File::open(dir.join("db")) else { return };
    let mut waited = Duration::ZERO;
    while matches!(file.try_lock(), Err(TryLockError::WouldBlock)) && waited < SLED_CLOSE_WITHIN {
        sleep(SLED_LOCK_RETRY);
        waited += SLED_LOCK_RETRY;
    }
}

/// The databases of dropped stores. A drop does not close them, because that can block: see [`write_buffers`].
/// Reopening the same file in this process reuses its database.
fn parked() -> MutexGuard<'static, BTreeMap<FileId, (PathBuf, sled::Db)>> {
    static PARKED: Mutex<BTreeMap<FileId, (PathBuf, sled::Db)>> = Mutex::new(BTreeMap::new());
    PARKED.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Serialises opening and changing the stores of this process, which share one lock inside sled. Never flush under it.
fn exclusive() -> MutexGuard<'static, ()> {
    static EXCLUSIVE: Mutex<()> = Mutex::new(());
    EXCLUSIVE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The most parts of one record. A larger record makes the store unusable, so the state is loaded from a snapshot.
const PARTS_MAX: u8 = 128;

/// The maximum total size of a record's parts.
const STORED_BYTES_MAX: usize = PARTS_MAX as usize * SLED_VALUE_BYTES_MAX;

/// Returns the size of the values into which a record is split. Only a very large record needs larger ones.
fn chunk_bytes(record: &[u8]) -> usize {
    record.len().div_ceil(PARTS_MAX.into()).clamp(SLED_CHUNK_BYTES, SLED_VALUE_BYTES_MAX)
}

/// Takes the records of one batch, which is limited by their number and their size.
fn next_batch<T: serde::Serialize>(records: &mut impl Iterator<Item = T>) -> Vec<T> {
    let (mut batch, mut bytes) = (Vec::new(), 0);
    while batch.len() < STORE_BATCH_RECORDS
        && bytes < STORE_BATCH_BYTES
        && let Some(record) = records.next()
    {
        bytes += codec::encoded_len(&record);
        batch.push(record);
    }
    batch
}

fn part_key(name: &[u8], part: u8) -> Vec<u8> {
    let mut key = name.to_vec();
    key.push(part);
    key
}

fn key_bytes(key: &RecordKey) -> Vec<u8> {
    let mut out = Vec::new();
    let mut text = |kind: u8, parts: &[&str]| {
        out.push(kind);
        for part in parts {
            out.extend_from_slice(part.as_bytes());
            out.push(0);
        }
    };

    // The kind bytes are stored on disk, so they must not change. Kind 0 belongs to `APPLIED_KEY`.
    match key {
        RecordKey::Meta => text(1, &[]),
        RecordKey::Machine(name) => text(2, &[name.as_str()]),
        RecordKey::Session(id) => {
            text(3, &[]);
            out.extend_from_slice(&id.0.to_be_bytes());
        }
        RecordKey::Lease(name) => text(4, &[name.as_str()]),
        RecordKey::Server(name) => text(5, &[name.as_str()]),
        RecordKey::Set(name) => text(6, &[name.as_str()]),
        RecordKey::Version(name, number) => {
            text(7, &[name.as_str()]);
            out.extend_from_slice(&number.to_be_bytes());
        }
        RecordKey::Sync(set, machine) => text(8, &[set.as_str(), machine.as_str()]),
        RecordKey::Answer(key) => {
            text(9, &[]);
            out.extend_from_slice(&key.client.to_be_bytes());
            out.extend_from_slice(&key.sequence.to_be_bytes());
        }
        RecordKey::Policy => text(11, &[]),
        RecordKey::Program(session) => {
            text(12, &[]);
            out.extend_from_slice(&session.0.to_be_bytes());
        }
        RecordKey::Access => text(13, &[]),
        RecordKey::InitialLevel => text(15, &[]),
        RecordKey::Tls => text(16, &[]),
        RecordKey::Enrolment(key) => text(17, &[&key.to_string()]),
        RecordKey::Audit(revision) => {
            text(18, &[]);
            out.extend_from_slice(&revision.0.to_be_bytes());
        }
        RecordKey::Network(name) => text(19, &[name.as_str()]),
        RecordKey::Service(name) => text(20, &[name.as_str()]),
        RecordKey::Forgotten(name) => text(14, &[name.as_str()]),
        RecordKey::Timer(name) => text(21, &[name.as_str()]),
        RecordKey::TimerEntry(name, number) => {
            text(22, &[name.as_str()]);
            out.extend_from_slice(&number.to_be_bytes());
        }
        RecordKey::Labels(name) => text(24, &[name.as_str()]),
        RecordKey::Doc(table, key) => {
            text(25, &[table]);
            out.extend_from_slice(key);
        }
        RecordKey::TimerWorker(id) => {
            text(23, &[]);
            out.extend_from_slice(&id.0.to_be_bytes());
        }
        RecordKey::Ledger(revision, part) => {
            text(10, &[]);
            out.extend_from_slice(&revision.0.to_be_bytes());
            out.extend_from_slice(&part.to_be_bytes());
        }
    }
    out
}

/// Everything that a store holds, as of an entry.
type Loaded = Option<(AppliedPosition, Vec<(RecordKey, Record)>)>;

impl SledStore {
    /// Starts with an empty database, and keeps the damaged one for inspection.
    fn start_empty(&mut self) -> io::Result<()> {
        set_aside(&self.dir)?;
        let empty_store = Self::from_db(&self.dir, open_guarded(&self.dir)?);
        // The old database is parked: its threads keep running, on files that have been renamed.
        drop(std::mem::replace(self, empty_store));
        Ok(())
    }

    fn read(&mut self) -> Result<Loaded, Unusable> {
        let unusable = |cause: &dyn std::fmt::Display| Unusable(cause.to_string());
        let Some((applied, recorded_sum)) = self.marker()? else {
            // Remove what an interrupted large change or replacement left, so that it does not mix with later writes.
            if !self.db().is_empty() {
                // The caller replaces an empty store anyway, and a full disk is not corruption.
                if let Err(error) = self.exclusive(|db| db.clear()) {
                    warn!(%error, "cannot clear an incomplete write from the state store until it is rebuilt");
                }
                self.chunk_counts.clear();
            }
            return Ok(None);
        };

        let mut records = Vec::new();
        let mut assembled: Vec<u8> = Vec::new();
        let mut name: Vec<u8> = Vec::new();
        let mut sum = Checksum::default();
        self.chunk_counts.clear();
        let finish = |assembled: &mut Vec<u8>, records: &mut Vec<_>| -> Result<(), Unusable> {
            if !assembled.is_empty() {
                let stored: Stored = codec::open(STORED, assembled)
                    .and_then(|bytes| codec::decode(STORED.name, bytes))
                    .map_err(|error| unusable(&error))?;
                records.push(stored);
                assembled.clear();
            }
            Ok(())
        };

        // The range skips the applied marker. A record's parts are adjacent: their keys differ only in the last byte.
        for pair in self.db().range::<&[u8], _>(&[1_u8][..]..) {
            let (key, value) = pair.map_err(|error| unusable(&error))?;
            let (_, record_name) = key.split_last().ok_or_else(|| unusable(&"an empty key"))?;
            if record_name != name {
                finish(&mut assembled, &mut records)?;
                name = record_name.to_vec();
            }
            let part = key[key.len() - 1];
            if part > 0 {
                self.chunk_counts.insert(record_name.to_vec(), part + 1);
            }
            assembled.extend_from_slice(&value);
            sum.put(Checksum::default(), Checksum::for_entry(&key, &value));
        }
        finish(&mut assembled, &mut records)?;

        if recorded_sum.hash != sum.hash {
            return Err(unusable(&"the records do not match the store's checksum"));
        }
        self.sum = Some(sum);
        Ok(Some((applied, records)))
    }
}

impl StateStore for SledStore {
    fn peek_applied(&self) -> Option<AppliedPosition> {
        let marker = catch_unwind(AssertUnwindSafe(|| self.marker())).ok()?.ok()?;
        Some(marker.map(|(applied, _)| applied).unwrap_or_default())
    }

    fn load(&mut self) -> Result<Loaded, Unusable> {
        // sled may report a corrupt page by panicking, even long after opening.
        let read = catch_unwind(AssertUnwindSafe(|| self.read()));
        let reason = match read.unwrap_or_else(|_| Err(Unusable("sled panicked while reading".into()))) {
            Err(reason) => reason,
            result => return result,
        };
        // A later write to this database would hit the same corruption.
        self.start_empty().map_err(|error| Unusable(format!("{reason}; cannot create a new store: {error}")))?;
        Err(reason)
    }

    fn write(&mut self, changes: &[Change], applied: &AppliedPosition) -> Result<(), Unusable> {
        self.write_from(&mut changes.iter().cloned(), applied)
    }

    fn write_from(
        &mut self,
        changes: &mut dyn Iterator<Item = Change>,
        applied: &AppliedPosition,
    ) -> Result<(), Unusable> {
        let mut sum = match self.sum.take() {
            Some(sum) => sum,
            None => self.marker()?.map_or_else(Checksum::default, |(_, sum)| sum),
        };
        let mut changes = changes.peekable();
        let mut pending = next_batch(&mut changes);
        if changes.peek().is_some() {
            // Without the marker the store counts as empty, so after a crash here the node loads a snapshot.
            self.exclusive(|db| db.remove(APPLIED_KEY))?;
        }

        loop {
            let mut staged = Changes { sum, ..Changes::default() };
            for (key, record) in &pending {
                self.put(&mut staged, key, record.as_ref())?;
            }
            pending = next_batch(&mut changes);
            if pending.is_empty() {
                staged.mark(applied);
            }
            sum = staged.sum;
            self.exclusive(|db| db.apply_batch(staged.batch))?;
            if pending.is_empty() {
                break;
            }
        }
        self.sum = Some(sum);
        self.shrink()
    }

    fn replace(&mut self, records: &[(RecordKey, Record)], applied: &AppliedPosition) -> Result<(), Unusable> {
        self.replace_from(&mut records.iter().cloned(), applied)
    }

    fn replace_from(
        &mut self,
        records: &mut dyn Iterator<Item = (RecordKey, Record)>,
        applied: &AppliedPosition,
    ) -> Result<(), Unusable> {
        // Without the marker the store counts as empty, so a crash here exposes no partial state.
        self.exclusive(|db| db.remove(APPLIED_KEY))?;
        self.make_durable()?;
        // Damage in the files of an earlier run can hide records from `clear`, and they would reappear later.
        if self.db().was_recovered()
            && let Err(error) = self.rewrite(|_, empty| crate::runtime::private::restrict_dir(empty, 0o700))?
        {
            warn!(%error, "cannot replace the files of the state store; clearing them instead");
        }
        self.exclusive(|db| db.clear())?;
        self.chunk_counts.clear();
        self.sum = None;

        let (mut sum, mut records) = (Checksum::default(), records.peekable());
        while records.peek().is_some() {
            let mut staged = Changes { sum, ..Changes::default() };
            for (key, record) in &next_batch(&mut records) {
                self.put(&mut staged, key, Some(record))?;
            }
            sum = staged.sum;
            self.exclusive(|db| db.apply_batch(staged.batch))?;
        }

        self.make_durable()?;
        let mut last = Changes { sum, ..Changes::default() };
        last.mark(applied);
        self.exclusive(|db| db.apply_batch(last.batch))?;
        self.sum = Some(sum);
        self.make_durable()
    }

    fn make_durable(&mut self) -> Result<(), Unusable> {
        write_buffers(self.db()).map_err(|error| Unusable(error.to_string()))?;
        // sled's flush is not an fsync on Linux, so sync the file too.
        File::open(self.dir.join("db")).and_then(|file| file.sync_data()).map_err(|error| Unusable(error.to_string()))
    }
}

/// Retries until an earlier handle in this process releases sled's lock: its threads end shortly after the drop. No
/// other process can hold that lock, because the whole data directory is locked.
fn open_with_retries(dir: &Path) -> io::Result<sled::Db> {
    let mut waited = Duration::ZERO;
    loop {
        match open_guarded(dir) {
            Err(error) if error.to_string().contains("could not acquire lock") && waited < SLED_LOCK_WITHIN => {
                sleep(SLED_LOCK_RETRY);
                waited += SLED_LOCK_RETRY;
            }
            outcome => return outcome,
        }
    }
}

fn open_guarded(dir: &Path) -> io::Result<sled::Db> {
    let config = sled::Config::new()
        .path(dir)
        .cache_capacity(SLED_CACHE_BYTES)
        .flush_every_ms(Some(500))
        .mode(sled::Mode::LowSpace);
    // Open on a separate thread, because sled's own threads inherit its priority. sled may report a failure to open by
    // panicking.
    let open = move || {
        background::yield_to_commits();
        let _guard = exclusive();
        config.open()
    };
    match std::thread::Builder::new().name("state-open".into()).spawn(open)?.join() {
        Ok(Ok(db)) => Ok(db),
        // Keep the I/O error's kind.
        Ok(Err(sled::Error::Io(error))) => Err(error),
        Ok(Err(error)) => Err(io::Error::other(error)),
        Err(_) => Err(io::Error::other("sled panicked while opening the store")),
    }
}
