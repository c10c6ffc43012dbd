//! The content-addressed blob store.
//!
//! Blobs written together form one pack file, and an in-memory index locates them. A new pack is *loose*: readable, but
//! deleted on restart. [`BlobStore::settle`] compresses loose packs if needed and makes them all durable together. A
//! removed blob occupies space, and reappears on restart, until [`BlobStore::compact`] rewrites its pack.
//!
//! Invariants:
//! - A blob for which [`BlobStore::contains`] returns true is durable, unless the store is a cache.
//! - Every write and read is verified, and corrupt data is never served. The frame checksum suffices if the sender has
//!   verified the digest or the receiver will.
//! - A crash never exposes a partly written blob.
//! - One process owns a store at a time.
//!
//! The caller handles deltas and decides which blobs to remove.

mod batch;
mod compact;
mod index;
pub(crate) mod pack;
mod settle;
mod validate;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU32;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use leaseward_state::config::Digest;
use rustix::io::Errno;
use tracing::{info, warn};

use self::batch::{Batch, WrittenPack};
use self::index::{Index, Location, PackState};
use crate::error::{Error, Result, at};
use crate::format::frame;
use crate::fs::dir::Dir;
use crate::limits::{BLOB_BYTES_MAX, PACK_BYTES_MAX, STORE_FLOOR_BYTES};
use crate::{digest_of, parallel};

const PACK: &str = "pack";
const LOOSE: &str = "loose";
/// The suffix of a pack with a corrupt table. It is kept for inspection until no needed blob is missing.
const DAMAGED: &str = "damaged";

/// A blob in its stored form.
type Frame<'a> = (Digest, Cow<'a, [u8]>);

/// A directory of blobs. Its methods block on the disk; share it behind an `Arc`.
#[derive(Debug)]
pub struct BlobStore {
    root: Dir,
    floor: u64,
    durable: bool,
    index: Mutex<Index>,
    /// The pack that was read last, because a pack's blobs are usually read in sequence.
    last_read: Mutex<Option<(u32, Arc<File>)>>,
    /// Held while loose packs are made durable, so that a concurrent caller returns only once they are.
    settling: Mutex<()>,
    next: AtomicU32,
}

impl BlobStore {
    /// Opens or creates the store at `dir`. A pack with a corrupt table is logged and set aside, and its blobs count as
    /// missing.
    ///
    /// # Errors
    /// [`Error::Io`], [`Error::DiskFull`].
    pub fn open(dir: &Path) -> Result<Self> {
        let store = Self::load(dir, true)?;
        // A crashed process may have left renames that are not durable yet.
        store.root.sync()?;
        if let Some(parent) = dir.parent().filter(|parent| !parent.is_empty()) {
            File::open(parent).and_then(|parent| parent.sync_all()).map_err(at("sync", parent))?;
        }
        Ok(store)
    }

    /// Opens a store that may lose its newest blobs in a power cut: for copies that can be fetched again.
    ///
    /// # Errors
    /// As [`BlobStore::open`].
    pub fn open_cache(dir: &Path) -> Result<Self> {
        Self::load(dir, false)
    }

    fn load(dir: &Path, durable: bool) -> Result<Self> {
        // Blobs hold the content of private files.
        dir.parent().map_or(Ok(()), std::fs::create_dir_all).map_err(at("create directory", dir))?;
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(at("create directory", dir))?;
        let root = Dir::open(dir)?;
        let mut index = Index::default();
        let mut last = 0;
        let mut unneeded = Vec::new();
        let mut damaged_count = 0;
        for name in root.names()? {
            let Some((number, suffix)) = name.to_str().and_then(parse) else { continue };
            last = last.max(number);
            match suffix {
                PACK => match root.file(&name).and_then(|file| pack::read(&file, &dir.join(&name))) {
                    // The pack may be readable at the next start. Until then its blobs count as missing, and are
                    // fetched.
                    Err(error) if is_damage(&error) => warn!(%error,
                        "cannot read a blob pack; skipping it until the next start"),
                    Err(error) => return Err(error),
                    // The newest copy of a blob wins: an older one was corrupt, or was about to be removed.
                    Ok(Some(pack)) => unneeded.extend(index.add(number, PackState::Durable, &pack, |_, before| before)),
                    Ok(None) if durable => {
                        let damaged_name = format!("{number:010}.{DAMAGED}");
                        warn!(path = %dir.join(&damaged_name).display(), "blob pack is corrupt; setting it aside");
                        rustix::fs::renameat(&root, &*name, &root, &*damaged_name)
                            .map_err(at("rename", dir.join(&damaged_name)))?;
                    }
                    Ok(None) => root.unlink(&name)?,
                },
                LOOSE => root.unlink(&name)?,
                _ => damaged_count += 1,
            }
        }

        if damaged_count > 0 {
            warn!(dir = %dir.display(), packs = damaged_count,
                "keeping corrupt blob packs from earlier starts until all needed content is recovered");
        }

        if durable && !unneeded.is_empty() {
            // Make the newer copies' names durable before the older copies are deleted.
            root.sync()?;
        }
        for (number, state) in unneeded {
            root.unlink(name_of(number, state))?;
        }
        Ok(Self {
            root,
            floor: STORE_FLOOR_BYTES,
            durable,
            index: Mutex::new(index),
            last_read: Mutex::default(),
            settling: Mutex::default(),
            next: AtomicU32::new(last + 1),
        })
    }

    /// Sets the number of bytes that writes must leave free.
    #[must_use]
    pub fn with_floor(self, bytes: u64) -> Self {
        Self { floor: bytes, ..self }
    }

    /// Returns the bytes that may still be written.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn spare(&self) -> Result<u64> {
        Ok(crate::fs::space::free(&self.root, self.root.path(), 0)?.bytes.saturating_sub(self.floor))
    }

    pub(crate) fn root(&self) -> &Dir {
        &self.root
    }

    /// Returns whether this store is on the same file system as the parent of `target`.
    pub(crate) fn is_on_disk_of(&self, target: &Path) -> Result<bool> {
        let parent = target.parent().unwrap_or(target);
        self.root.is_on_device_of(&Dir::open(parent)?)
    }

    /// Returns whether the blob is here and durable. Does not read it.
    #[must_use]
    pub fn contains(&self, digest: Digest) -> bool {
        self.index().state(digest) == Some(PackState::Durable)
    }

    /// Returns the `digests` that have no durable copy in this store, in the given order.
    #[must_use]
    pub fn missing(&self, digests: &[Digest]) -> Vec<Digest> {
        let index = self.index();
        digests.iter().copied().filter(|digest| index.state(*digest) != Some(PackState::Durable)).collect()
    }

    /// Returns the `digests` that have neither a durable nor a loose copy in this store, in the given order.
    #[must_use]
    pub fn lacking(&self, digests: &[Digest]) -> Vec<Digest> {
        let index = self.index();
        digests.iter().copied().filter(|digest| index.state(*digest).is_none()).collect()
    }

    /// Durably stores uncompressed bytes under their digest. Storing them again does nothing, unless the stored copy is
    /// corrupt; then it is replaced.
    ///
    /// # Errors
    /// [`Error::BlobCorrupt`] if `bytes` are not the content of `digest`, [`Error::TooLarge`],
    /// [`Error::DiskFull`] (nothing is left behind), [`Error::Io`].
    pub fn put(&self, digest: Digest, bytes: &[u8]) -> Result<()> {
        self.put_many(&[(digest, bytes)])
    }

    /// Stores many blobs with one wait for the disk, and returns when all are durable. After an error any of them may
    /// or may not be stored.
    ///
    /// # Errors
    /// As [`BlobStore::put`], for the first blob that fails.
    pub fn put_many<B: AsRef<[u8]>>(&self, blobs: &[(Digest, B)]) -> Result<()> {
        let pack = |(digest, bytes): &(Digest, B)| {
            let bytes = bytes.as_ref();
            if digest_of(bytes) != *digest {
                let why = "digest mismatch";
                return Err(Error::BlobCorrupt { path: PathBuf::from("received data"), digest: *digest, why });
            }
            Ok((*digest, frame::pack(bytes)?.into()))
        };
        self.write(blobs.iter().map(pack))?;
        self.settle()
    }

    /// Verifies and stores blobs in their wire form without syncing, so a crash may lose them.
    ///
    /// # Errors
    /// As [`BlobStore::put`], for the first blob that fails.
    pub fn put_loose<B: AsRef<[u8]>>(&self, frames: &[(Digest, B)]) -> Result<()> {
        self.write(frames.iter().map(verified))
    }

    /// Like [`BlobStore::put_loose`], for frames whose digests were already verified. Only checksums are checked.
    ///
    /// # Errors
    /// As [`BlobStore::put`], for the first frame that is damaged.
    pub fn put_checked<B: AsRef<[u8]>>(&self, frames: &[(Digest, B)]) -> Result<()> {
        self.write(frames.iter().map(checked))
    }

    /// Like [`BlobStore::put_loose`], for uncompressed bytes whose digests the caller has verified.
    ///
    /// # Errors
    /// As [`BlobStore::put`].
    pub fn put_plain<'a>(&self, blobs: impl Iterator<Item = (Digest, &'a [u8])>) -> Result<()> {
        let pack = |(digest, bytes)| Ok((digest, frame::pack(bytes)?.into()));
        self.write(parallel::stream(blobs, |(_, bytes)| bytes.len(), pack))
    }

    /// Writes the blobs that are missing or corrupt here. The new packs are loose, unless this is a cache.
    fn write<'f>(&self, frames: impl Iterator<Item = Result<Frame<'f>>>) -> Result<()> {
        let mut batch = Batch::new(self);
        for item in frames {
            let (digest, bytes) = item?;
            let seen = self.index().locations.get(&digest).copied();
            let is_present = match self.get(digest) {
                Ok(_) => true,
                Err(error) if is_damage(&error) => false,
                // An unreadable copy may still be good and durable. Replacing it with a loose one could delete its
                // pack.
                Err(error) => return Err(error),
            };
            if !is_present {
                batch.push(digest, &bytes, seen)?;
            }
        }
        batch.finish(&mut |written| {
            let state = if self.durable { PackState::Loose } else { PackState::Durable };
            self.add(&written, state)
        })
    }

    /// Adds a written pack to the index.
    fn add(&self, written: &WrittenPack, state: PackState) -> Result<()> {
        let mut index = self.index();
        // A copy that another thread has indexed in the meantime stays, because it may already be durable.
        let unused = index.add(written.number, state, &written.pack, |i, _| written.seen[i]);
        index.keep_open(written.number, &written.file);
        if let Some(pack) = index.packs.get_mut(&written.number) {
            pack.is_compression_deferred = written.is_compression_deferred;
        }
        self.drop_packs(unused)
    }

    /// Deletes the files of packs that have left the index. Call this with the index locked, so that no pack is renamed
    /// at the same time.
    fn drop_packs(&self, unused: impl IntoIterator<Item = (u32, PackState)>) -> Result<()> {
        for (number, state) in unused {
            let mut last = self.last_read();
            if last.as_ref().is_some_and(|(last, _)| *last == number) {
                *last = None;
            }
            self.root.unlink(name_of(number, state))?;
        }
        Ok(())
    }

    /// Returns how many times data was found missing or corrupt since the store was opened.
    #[must_use]
    pub fn losses(&self) -> u64 {
        self.index().losses
    }

    /// Returns the plain bytes of a blob, verified.
    ///
    /// # Errors
    /// [`Error::BlobMissing`], [`Error::BlobCorrupt`] with the path of the damaged file, [`Error::Io`].
    pub fn get(&self, digest: Digest) -> Result<Vec<u8>> {
        let (location, read) = self.read(digest)?;
        self.record_damage(digest, location, read.and_then(|(path, bytes)| frame::unpack(digest, &bytes, &path)))
    }

    /// Returns a blob's frame, compressed if that saves space. Only the checksum is verified; the receiver must verify
    /// the digest.
    ///
    /// # Errors
    /// As [`BlobStore::get`].
    pub fn get_frame(&self, digest: Digest) -> Result<Vec<u8>> {
        frame::compress_deferred(self.get_stored(digest)?)
    }

    /// Like [`BlobStore::get_frame`], but skips any deferred compression. For readers on this machine.
    ///
    /// # Errors
    /// As [`BlobStore::get`].
    pub fn get_stored(&self, digest: Digest) -> Result<Vec<u8>> {
        let (location, read) = self.read(digest)?;
        let intact = read.and_then(|(path, bytes)| frame::check(digest, &bytes, &path).map(|()| bytes));
        self.record_damage(digest, location, intact)
    }

    /// Records whether a blob was read intact. A corrupt one is reported as missing, so that another copy is fetched.
    fn record_damage<T>(&self, digest: Digest, location: Location, result: Result<T>) -> Result<T> {
        let mut index = self.index();
        match &result {
            Ok(_) => drop(index.damaged.remove(&digest)),
            Err(error) if is_damage(error) && index.locations.get(&digest) == Some(&location) => {
                if index.damaged.insert(digest) {
                    index.losses += 1;
                }
            }
            Err(_) => {}
        }
        drop(index);
        result
    }

    /// Removes a blob, if present. It may reappear when the store is reopened.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn remove(&self, digest: Digest) -> Result<()> {
        let mut index = self.index();
        let unused = index.remove(digest);
        self.drop_packs(unused)
    }

    /// Returns the digests of all blobs, ascending.
    #[must_use]
    pub fn digests(&self) -> Vec<Digest> {
        let mut digests: Vec<Digest> = self.index().locations.keys().copied().collect();
        digests.sort_unstable();
        digests
    }

    /// Removes the corrupt packs that were set aside. Call this once no needed blob is missing.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn drop_damaged(&self) -> Result<()> {
        for name in self.root.names()? {
            if matches!(name.to_str().and_then(parse), Some((_, DAMAGED))) {
                info!(path = %self.root.path().join(&name).display(),
                    "removing a corrupt blob pack; no needed content is missing");
                self.root.unlink(&name)?;
            }
        }
        Ok(())
    }

    fn index(&self) -> MutexGuard<'_, Index> {
        // A panic under the lock cannot leave the index inconsistent.
        self.index.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn last_read(&self) -> MutexGuard<'_, Option<(u32, Arc<File>)>> {
        // A panic under the lock cannot leave the option inconsistent.
        self.last_read.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Opens the pack that a blob is in.
    fn open_pack(&self, digest: Digest) -> Result<(PathBuf, Arc<File>, Location)> {
        loop {
            let (location, name) = {
                let index = self.index();
                let location = index.locations.get(&digest).copied().ok_or(Error::BlobMissing { digest })?;
                let state = index.packs.get(&location.pack).map_or(PackState::Durable, |pack| pack.state);
                (location, name_of(location.pack, state))
            };
            let path = self.root.path().join(&name);

            if let Some((number, file)) = &*self.last_read()
                && *number == location.pack
            {
                return Ok((path, Arc::clone(file), location));
            }

            // The index is unlocked here, so another thread may rename or remove the pack before it is opened.
            match self.root.file(&name) {
                Ok(file) => {
                    let file = Arc::new(file);
                    let index = self.index();
                    // Do not cache a pack that has just been removed, or its file would stay open.
                    if index.packs.contains_key(&location.pack) {
                        *self.last_read() = Some((location.pack, Arc::clone(&file)));
                    }
                    return Ok((path, file, location));
                }
                Err(error) if is_absent(&error) => {
                    let mut index = self.index();
                    let state = index.packs.get(&location.pack).map(|pack| pack.state);
                    // The pack was renamed or compacted, and the loop retries. If the index is unchanged, the file is
                    // lost.
                    if state.is_some_and(|state| name_of(location.pack, state) == name) {
                        warn!(path = %path.display(), "blob pack is missing");
                        index.remove_pack(location.pack);
                    }
                }
                Err(error) => return self.record_damage(digest, location, Err(error)),
            }
        }
    }

    /// Returns a blob's location and the result of reading it.
    fn read(&self, digest: Digest) -> Result<(Location, PackRead)> {
        let (path, file, location) = self.open_pack(digest)?;
        let mut bytes = vec![0; location.length as usize];
        let read = match file.read_exact_at(&mut bytes, u64::from(location.offset)) {
            Ok(()) => Ok((path, bytes)),
            Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => {
                Err(Error::BlobCorrupt { path, digest, why: "truncated pack" })
            }
            Err(error) => Err(at("read", path)(error)),
        };
        Ok((location, read))
    }
}

/// The path of a pack and the bytes read from it.
type PackRead = Result<(PathBuf, Vec<u8>)>;

/// Lists the durable blobs in a store's directory, with their packs. Works while another process owns the store.
///
/// # Errors
/// [`Error::Io`].
pub fn stored(dir: &Path) -> Result<BTreeMap<Digest, PathBuf>> {
    let root = Dir::open(dir)?;
    loop {
        if let Some(stored) = stored_now(&root)? {
            return Ok(stored);
        }
    }
}

/// Like [`stored`], but returns `None` if a pack disappeared, because its blobs may have moved to a new one.
fn stored_now(root: &Dir) -> Result<Option<BTreeMap<Digest, PathBuf>>> {
    let mut stored = BTreeMap::new();
    for name in root.names()? {
        if !matches!(name.to_str().and_then(parse), Some((_, PACK))) {
            continue;
        }
        let path = root.path().join(&name);
        match root.file(&name) {
            Ok(file) => {
                let table = pack::read(&file, &path)?.map(|(table, _)| table).unwrap_or_default();
                stored.extend(table.into_iter().map(|(digest, _)| (digest, path.clone())));
            }
            Err(error) if is_absent(&error) => return Ok(None),
            Err(error) => return Err(error),
        }
    }
    Ok(Some(stored))
}

/// Returns a frame after validating its checksum.
fn checked<B: AsRef<[u8]>>((digest, bytes): &(Digest, B)) -> Result<Frame<'_>> {
    frame::check(*digest, bytes.as_ref(), Path::new("a received frame"))?;
    Ok((*digest, Cow::Borrowed(bytes.as_ref())))
}

/// Returns a frame after verifying its digest.
fn verified<B: AsRef<[u8]>>((digest, bytes): &(Digest, B)) -> Result<Frame<'_>> {
    frame::verify(*digest, bytes.as_ref(), Path::new("a received frame"))?;
    Ok((*digest, Cow::Borrowed(bytes.as_ref())))
}

fn is_absent(error: &Error) -> bool {
    matches!(error, Error::Io { source, .. } if source.kind() == std::io::ErrorKind::NotFound)
}

/// Returns whether `error` means that data is missing or corrupt, so that reading it again would not help.
pub(crate) fn is_damage(error: &Error) -> bool {
    match error {
        Error::BlobMissing { .. } | Error::BlobCorrupt { .. } => true,
        Error::Io { source, .. } => {
            let errno = source.raw_os_error().map(Errno::from_raw_os_error);
            matches!(errno, Some(Errno::IO | Errno::BADMSG | Errno::UCLEAN | Errno::NODATA))
        }
        _ => false,
    }
}

/// Returns the file name of a pack.
fn name_of(number: u32, state: PackState) -> String {
    let suffix = if state == PackState::Loose { LOOSE } else { PACK };
    format!("{number:010}.{suffix}")
}

/// Parses a pack's file name into its number and suffix.
pub(crate) fn parse(name: &str) -> Option<(u32, &str)> {
    let (number, suffix) = name.split_once('.')?;
    let suffixes = [PACK, LOOSE, DAMAGED];
    Some((number.parse().ok().filter(|_| number.len() == 10)?, suffixes.into_iter().find(|known| *known == suffix)?))
}

// A frame of the largest blob must fit a pack whose offsets are counted in 32 bits.
const _: () = assert!((PACK_BYTES_MAX as usize) + BLOB_BYTES_MAX < u32::MAX as usize);

#[cfg(test)]
mod tests;
