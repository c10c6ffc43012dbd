//! Snapshots: every record of the state in one file, named after the last applied entry.
//!
//! A snapshot holds the digests of config content, not the content itself.
//!
//! Invariants:
//! - A file gets its final name only when it is complete and durable: temporary name, checksums, fsync, rename,
//!   directory fsync.
//! - This crate, not openraft, loads the newest valid snapshot at startup.
//! - The log is purged only up to a durable snapshot.

use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Mutex};
use std::thread;

use leaseward_state::State;
use leaseward_state::record::{Record, RecordKey};
use serde::{Deserialize, Serialize};
use tracing::warn;

use crate::codec::{self, CodecError, ENVELOPE_BYTES, Kind};
use crate::limits::{SNAPSHOT_SYNC_BYTES, SNAPSHOTS_KEPT, STATE_RECORD_BYTES_MAX};
use crate::runtime::disk::sync_names;
use crate::storage::store::AppliedPosition;

pub use crate::types::SnapshotFile;

const HEAD: Kind = Kind { name: "snapshot head", code: 0x30, version: 1, max: 1 << 20 };
const RECORD: Kind = Kind { name: "snapshot record", code: 0x31, version: 1, max: STATE_RECORD_BYTES_MAX };
const END: Kind = Kind { name: "snapshot end", code: 0x32, version: 1, max: 64 };

/// The name of the snapshot that is being written.
pub(crate) const TEMPORARY: &str = "writing.tmp";

/// A second name of the last snapshot that failed its verification.
const DAMAGED: &str = "damaged";

/// These bound the records that have been read, and are not yet in the state.
const READ_BATCH_RECORDS: usize = 512;
const READ_BATCHES_AHEAD: usize = 4;

/// The header of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotHead {
    /// The cluster it belongs to.
    pub cluster: u128,
    /// How far the log is applied in it.
    pub applied: AppliedPosition,
    /// How many records follow.
    pub records: u64,
}

/// Why a snapshot cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// An I/O operation failed.
    #[error("the snapshot cannot be read or written: {0}")]
    Io(#[from] io::Error),
    /// It is damaged or of a newer version.
    #[error("the snapshot is not usable: {0}")]
    Codec(#[from] CodecError),
    /// It is of another cluster, or its records do not make a state.
    #[error("the snapshot is not usable: {0}")]
    Unfit(String),
}

impl SnapshotError {
    /// Returns whether the disk was full.
    #[must_use]
    pub fn is_for_room(&self) -> bool {
        let no_space = [io::ErrorKind::StorageFull, io::ErrorKind::QuotaExceeded];
        matches!(self, Self::Io(error) if no_space.contains(&error.kind()))
    }
}

/// The snapshots of one node.
#[derive(Debug, Clone)]
pub struct Snapshots {
    dir: PathBuf,
    cluster: u128,
    /// Makes a directory's entries durable. Tests substitute a function that fails.
    sync_names: fn(&Path) -> io::Result<()>,
    /// A snapshot from the leader, between its check and its installation.
    received: Arc<Mutex<Option<Decoded>>>,
}

/// A file, with its content.
pub(crate) type Decoded = (PathBuf, SnapshotHead, State);

impl Snapshots {
    /// Returns the snapshots in `dir`, and creates it if it is missing.
    ///
    /// # Errors
    /// An I/O error.
    pub fn open(dir: &Path, cluster: u128) -> io::Result<Self> {
        Self::open_with(dir, cluster, sync_names)
    }

    fn open_with(dir: &Path, cluster: u128, sync_names: fn(&Path) -> io::Result<()>) -> io::Result<Self> {
        fs::create_dir_all(dir)?;
        // The previous process may have died before syncing a snapshot's name, and purging the log relies on it.
        sync_names(dir)?;
        let snapshots = Self { dir: dir.to_owned(), cluster, sync_names, received: Arc::default() };
        snapshots.remove_partial()?;
        Ok(snapshots)
    }

    pub(crate) fn cluster(&self) -> u128 {
        self.cluster
    }

    /// Returns the path of the snapshot that is being written.
    fn temporary(&self) -> PathBuf {
        self.dir.join(TEMPORARY)
    }

    /// Deletes a partly written snapshot, to free its space.
    fn remove_partial(&self) -> io::Result<()> {
        remove_if_present(self.temporary())
    }

    /// Writes a snapshot and makes it durable. Deletes all but the newest few.
    ///
    /// # Errors
    /// [`SnapshotError::Io`]. The older snapshots then remain, and the partial file is deleted.
    pub fn write(&self, state: &State, applied: &AppliedPosition) -> Result<SnapshotFile, SnapshotError> {
        let written = self.write_file(state, applied);
        if written.is_err() {
            self.remove_partial().ok();
        }
        written
    }

    fn write_file(&self, state: &State, applied: &AppliedPosition) -> Result<SnapshotFile, SnapshotError> {
        let temporary = self.temporary();
        let file = File::create(&temporary)?;
        let mut out = BufWriter::with_capacity(1 << 20, file);
        let head =
            SnapshotHead { cluster: self.cluster, applied: applied.clone(), records: state.keys().count() as u64 };
        out.write_all(&codec::seal(HEAD, &codec::encode(&head)))?;

        let mut unsynced = 0;
        for record in state.records() {
            let sealed = codec::seal(RECORD, &codec::encode(&record));
            out.write_all(&sealed)?;
            unsynced += sealed.len();
            if unsynced >= SNAPSHOT_SYNC_BYTES {
                out.get_ref().sync_data()?;
                unsynced = 0;
            }
        }

        out.write_all(&codec::seal(END, &codec::encode(&head.records)))?;
        let file = out.into_inner().map_err(io::IntoInnerError::into_error)?;
        file.sync_all()?;
        let snapshot = self.adopt(&temporary, applied)?;
        Ok(snapshot)
    }

    /// Gives a complete and durable file its final name.
    ///
    /// # Errors
    /// An I/O error.
    pub fn adopt(&self, temporary: &Path, applied: &AppliedPosition) -> io::Result<SnapshotFile> {
        let (term, index) = applied.position.map_or((0, 0), |position| (position.term, position.index));
        let path = self.dir.join(format!("snapshot-{index:020}-{term:020}.lws"));
        fs::rename(temporary, &path)?;
        if let Err(error) = (self.sync_names)(&self.dir) {
            // Remove the file, so that no later start relies on it: after a failed sync, the next one proves nothing.
            fs::remove_file(&path).ok();
            return Err(error);
        }
        let names = self.names()?;
        for old in &names[..names.len().saturating_sub(SNAPSHOTS_KEPT)] {
            remove_if_present(self.dir.join(old))?;
        }
        let size = fs::metadata(&path)?.len();
        Ok(SnapshotFile { path, size })
    }

    /// Returns the path at which a snapshot from a peer is received. It includes the transfer ID, so that the transfer
    /// can be resumed.
    #[must_use]
    pub fn incoming(&self, transfer: &str) -> PathBuf {
        self.dir.join(format!("incoming-{transfer}.part"))
    }

    /// Deletes the partial files of other transfers.
    ///
    /// # Errors
    /// An I/O error.
    pub fn forget_incoming(&self, keep: &str) -> io::Result<()> {
        let keep = self.incoming(keep);
        for entry in fs::read_dir(&self.dir)? {
            let path = entry?.path();
            if path != keep && path.extension().is_some_and(|extension| extension == "part") {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }

    /// Returns the newest intact snapshot, with its state. Damaged ones are skipped with a warning.
    ///
    /// # Errors
    /// The directory cannot be listed.
    pub fn newest(&self) -> io::Result<Option<(SnapshotFile, SnapshotHead, State)>> {
        for name in self.names()?.iter().rev() {
            let path = self.dir.join(name);
            match self.read(&path) {
                Ok((head, state)) => {
                    let size = fs::metadata(&path)?.len();
                    return Ok(Some((SnapshotFile { path, size }, head, state)));
                }
                Err(error) => warn!(snapshot = name, %error, "skipping an unusable snapshot"),
            }
        }
        Ok(None)
    }

    /// Returns the newest snapshot with its header, without reading its records.
    ///
    /// # Errors
    /// The directory cannot be listed.
    pub fn newest_head(&self) -> io::Result<Option<(SnapshotFile, SnapshotHead)>> {
        for name in self.names()?.iter().rev() {
            let path = self.dir.join(name);
            let head = File::open(&path)
                .map_err(SnapshotError::Io)
                .and_then(|mut file| Ok(codec::decode::<SnapshotHead>(HEAD.name, &read_envelope(&mut file, HEAD)?)?));
            if let Ok(head) = head {
                let size = fs::metadata(&path)?.len();
                return Ok(Some((SnapshotFile { path, size }, head)));
            }
        }
        Ok(None)
    }

    /// Reads a snapshot's header and state.
    ///
    /// # Errors
    /// A [`SnapshotError`] that names the problem.
    pub fn read(&self, path: &Path) -> Result<(SnapshotHead, State), SnapshotError> {
        // One thread reads and checks the records, while this one builds the state from them.
        let (sender, batches) = sync_channel(READ_BATCHES_AHEAD);
        thread::scope(|scope| {
            let reader = thread::Builder::new().name("snapshot-read".into());
            let reader = reader.spawn_scoped(scope, move || self.send_records(path, &sender))?;
            let state = State::restore(batches.into_iter().flatten());
            let head = reader.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
            Ok((head, state.map_err(|error| SnapshotError::Unfit(error.to_string()))?))
        })
    }

    /// Keeps the content of a received file, so that its installation need not decode it again. Returns the last one.
    pub(crate) fn swap_received(&self, received: Option<Decoded>) -> Option<Decoded> {
        std::mem::replace(&mut self.received.lock().expect("lock is not poisoned"), received)
    }

    /// Returns whether any file but the newest snapshot could be deleted.
    pub(crate) fn has_spares(&self) -> bool {
        self.names().is_ok_and(|names| names.len() > 1) || self.dir.join(DAMAGED).exists()
    }

    /// Deletes the snapshots that are older than a verified one.
    pub(crate) fn remove_before(&self, verified: &Path) -> io::Result<()> {
        // Its writer may not have synced its name yet.
        (self.sync_names)(&self.dir)?;
        fs::remove_file(self.dir.join(DAMAGED)).ok();
        let paths = self.names()?.into_iter().map(|name| self.dir.join(name));
        paths.filter(|path| path.as_path() < verified).try_for_each(remove_if_present)
    }

    /// Sends the metadata last, and only if the whole file is intact. So a part of a file never makes a state.
    fn send_records(
        &self,
        path: &Path,
        to: &SyncSender<Vec<(RecordKey, Record)>>,
    ) -> Result<SnapshotHead, SnapshotError> {
        let (mut batch, mut meta) = (Vec::new(), Vec::new());
        let head = self.scan(path, |bytes| {
            match codec::decode(RECORD.name, bytes)? {
                record @ (RecordKey::Meta, _) => meta.push(record),
                record => batch.push(record),
            }
            if batch.len() == READ_BATCH_RECORDS {
                to.send(std::mem::take(&mut batch)).ok();
            }
            Ok(())
        })?;

        batch.append(&mut meta);
        to.send(batch).ok();
        Ok(head)
    }

    /// Verifies the checksums of the newest snapshot, which must cover the log up to `index`. A damaged file is linked
    /// as `damaged` for inspection, and keeps its own name until a newer snapshot replaces it.
    pub(crate) fn verify_newest(&self, index: u64) -> Result<PathBuf, SnapshotError> {
        let missing = || SnapshotError::Unfit(format!("the file that covers log entry {index} is missing"));
        let path = self.dir.join(self.names()?.pop().ok_or_else(missing)?);
        match self.scan(&path, |_| Ok(())) {
            Ok(head) if head.applied.position.map_or(0, |at| at.index) < index => Err(missing()),
            Ok(_) => Ok(path),
            Err(error) => {
                let aside = self.dir.join(DAMAGED);
                fs::remove_file(&aside).ok();
                fs::hard_link(&path, aside).ok();
                Err(error)
            }
        }
    }

    /// Checks a file from end to end, and passes each encoded record to `visit`.
    fn scan(
        &self,
        path: &Path,
        mut visit: impl FnMut(&[u8]) -> Result<(), CodecError>,
    ) -> Result<SnapshotHead, SnapshotError> {
        let mut from = BufReader::with_capacity(1 << 20, File::open(path)?);
        let head: SnapshotHead = codec::decode(HEAD.name, &read_envelope(&mut from, HEAD)?)?;
        if head.cluster != self.cluster {
            return Err(SnapshotError::Unfit(format!("it belongs to cluster {:032x}", head.cluster)));
        }

        for _ in 0..head.records {
            visit(&read_envelope(&mut from, RECORD)?)?;
        }
        let ended: u64 = codec::decode(END.name, &read_envelope(&mut from, END)?)?;
        if ended != head.records || from.read(&mut [0])? != 0 {
            return Err(SnapshotError::Codec(CodecError::Damaged(END.name)));
        }
        Ok(head)
    }

    fn names(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            if name.starts_with("snapshot-") && name.ends_with(".lws") {
                names.push(name);
            }
        }
        // Indices are zero-padded, so the order of names is the order of time.
        names.sort();
        Ok(names)
    }
}

fn remove_if_present(path: PathBuf) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Returns the size of a snapshot of this state. Takes linear time.
pub(crate) fn size_of(state: &State) -> u64 {
    state.records().map(|record| (ENVELOPE_BYTES + codec::encoded_len(&record)) as u64).sum()
}

fn read_envelope(from: &mut impl Read, kind: Kind) -> Result<Vec<u8>, SnapshotError> {
    let cut = |error: io::Error| match error.kind() {
        io::ErrorKind::UnexpectedEof => SnapshotError::Codec(CodecError::Damaged(kind.name)),
        _ => SnapshotError::Io(error),
    };
    let mut head = [0; ENVELOPE_BYTES];
    from.read_exact(&mut head).map_err(cut)?;
    let mut payload = vec![0; codec::open_head(kind, &head)?];
    from.read_exact(&mut payload).map_err(cut)?;
    codec::open_body(kind, &head, &payload)?;
    Ok(payload)
}

#[cfg(test)]
impl Snapshots {
    /// Makes the next write fail with a full disk, and later ones succeed.
    pub(crate) fn full_disk_once(self) -> Self {
        use std::sync::atomic::{AtomicBool, Ordering};
        static FULL: AtomicBool = AtomicBool::new(true);
        let sync_names = |dir: &Path| match FULL.swap(false, Ordering::Relaxed) {
            true => Err(io::ErrorKind::StorageFull.into()),
            false => sync_names(dir),
        };
        Self { sync_names, ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stored::LogPosition;

    fn broken(_: &Path) -> io::Result<()> {
        Err(io::Error::from_raw_os_error(5))
    }

    #[test]
    fn a_snapshot_whose_name_is_not_durable_is_not_found() {
        let dir = tempfile::tempdir().unwrap();
        let at = |index| AppliedPosition {
            position: Some(LogPosition { term: 1, node: 1, index }),
            ..AppliedPosition::default()
        };
        let newest = |snapshots: &Snapshots| {
            let newest_head = snapshots.newest_head().unwrap();
            newest_head.and_then(|(_, head)| head.applied.position).map(|position| position.index)
        };
        let snapshots = Snapshots::open(dir.path(), 5).unwrap();
        snapshots.write(&State::default(), &at(3)).unwrap();
        let failing = Snapshots { sync_names: broken, ..snapshots.clone() };
        failing.write(&State::default(), &at(9)).unwrap_err();
        assert_eq!(newest(&snapshots), Some(3));
        snapshots.write(&State::default(), &at(9)).unwrap();
        assert_eq!(newest(&snapshots), Some(9));
        // A snapshot that a dead process left is used only once its name is durable.
        Snapshots::open_with(dir.path(), 5, broken).unwrap_err();
    }
}
