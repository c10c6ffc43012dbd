//! Writes a batch of frames into packs.
//!
//! Invariants:
//! - An abandoned pack leaves no file behind, under any of its names.
//! - The requested amount of disk space stays free.

use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use leaseward_state::config::Digest;

use super::index::{Location, PackState};
use super::pack::{Table, Writer};
use super::{BlobStore, name_of};
use crate::error::{Error, Result};
use crate::fs::space;
use crate::limits::{PACK_BYTES_MAX, SPACE_CHECK_BYTES};

/// A pack that is completely written but not yet synced.
pub(super) struct WrittenPack {
    pub(super) number: u32,
    pub(super) pack: (Table, u64),
    /// The file that the pack was written through.
    pub(super) file: Arc<File>,
    /// Whether compression was deferred for some of its frames.
    pub(super) is_compression_deferred: bool,
    /// Each blob's indexed location when its frame was written.
    pub(super) seen: Vec<Option<Location>>,
}

/// Writes frames into packs. Unfinished packs are removed on drop.
pub(super) struct Batch<'a> {
    store: &'a BlobStore,
    writing: Option<(u32, Writer<'a>, Vec<Option<Location>>)>,
    full: Vec<WrittenPack>,
    floor: u64,
    /// Bytes that may be written before the next free space check.
    checked: usize,
}

impl<'a> Batch<'a> {
    pub(super) fn new(store: &'a BlobStore) -> Self {
        Self::with_floor(store, store.floor)
    }

    pub(super) fn with_floor(store: &'a BlobStore, floor: u64) -> Self {
        Self { store, writing: None, full: Vec::new(), floor, checked: 0 }
    }

    pub(super) fn push(&mut self, digest: Digest, bytes: &[u8], seen: Option<Location>) -> Result<()> {
        if self.checked < bytes.len() {
            let headroom = self.headroom(bytes.len())?;
            self.checked = bytes.len() + headroom.min(SPACE_CHECK_BYTES);
        }
        self.checked -= bytes.len();

        if self.writing.as_ref().is_some_and(|(_, writer, _)| writer.bytes() + bytes.len() as u64 > PACK_BYTES_MAX) {
            self.close()?;
        }
        if self.writing.is_none() {
            let number = self.store.next.fetch_add(1, Ordering::Relaxed);
            let state = if self.store.durable { PackState::Loose } else { PackState::Named };
            self.writing = Some((number, Writer::create(&self.store.root, name_of(number, state))?, Vec::new()));
        }

        let (_, writer, locations) = self.writing.as_mut().expect("the writer was created above");
        writer.push(digest, bytes)?;
        locations.push(seen);
        Ok(())
    }

    pub(super) fn close(&mut self) -> Result<()> {
        if let Some((number, writer, seen)) = self.writing.take() {
            let is_compression_deferred = writer.is_compression_deferred();
            let (pack, file) = writer.finish()?;
            self.full.push(WrittenPack { number, pack, file, is_compression_deferred, seen });
        }
        Ok(())
    }

    /// Passes each pack to `on_pack`.
    pub(super) fn finish(mut self, on_pack: &mut dyn FnMut(WrittenPack) -> Result<()>) -> Result<()> {
        self.close()?;
        while let Some(written) = self.full.pop() {
            let number = written.number;
            if let Err(error) = on_pack(written) {
                self.discard(number);
                return Err(error);
            }
        }
        Ok(())
    }

    /// Returns how many bytes more than `need` may be written.
    fn headroom(&self, need: usize) -> Result<usize> {
        let (path, floor) = (self.store.root.path(), self.floor);
        let free = space::free(&self.store.root, path, 0)?.bytes;
        match free.checked_sub(floor.saturating_add(need as u64)) {
            Some(headroom) => Ok(usize::try_from(headroom).unwrap_or(usize::MAX)),
            None => Err(Error::DiskFull { path: path.to_owned(), free, floor }),
        }
    }

    fn discard(&self, number: u32) {
        // A pack that cannot be removed now is removed or indexed when the store is next opened.
        if !self.store.index().packs.contains_key(&number) {
            for state in [PackState::Loose, PackState::Named] {
                let _ = self.store.root.unlink(name_of(number, state));
            }
        }
    }
}

impl Drop for Batch<'_> {
    fn drop(&mut self) {
        for written in &self.full {
            self.discard(written.number);
        }
    }
}
