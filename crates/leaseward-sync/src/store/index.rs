//! The in-memory index of blob locations, at 44 bytes plus overhead per blob.
//!
//! Invariants:
//! - A pack is indexed exactly as long as it holds a needed blob.
//! - A writer replaces a blob's location only if it is still the location that the writer observed.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::sync::Arc;

use leaseward_state::config::Digest;

use super::pack::Table;
use crate::format::tables::{DigestMap, DigestSet};
use crate::limits::PACKS_OPEN_MAX;

/// Where a frame is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Location {
    pub(super) pack: u32,
    pub(super) offset: u32,
    pub(super) length: u32,
}

/// A pack's progress towards durability.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PackState {
    /// Completely written, under a temporary name that a restart deletes.
    Loose,
    /// Synced and renamed, but the rename may not be durable.
    Named,
    /// Survives a power loss.
    Durable,
}

#[derive(Debug)]
pub(super) struct Pack {
    pub(super) state: PackState,
    /// Bytes of its frames.
    pub(super) bytes: u64,
    /// Bytes of the frames that the index refers to.
    pub(super) needed: u64,
    /// Whether a sync of the pack has failed.
    pub(super) has_failed_sync: bool,
    /// Whether compression was deferred for some of its frames.
    pub(super) is_compression_deferred: bool,
    /// The file that a loose pack was written through. The kernel records write errors on the inode, and may evict an
    /// inode that is not open. `None` if too many are open; the whole file system is then synced.
    pub(super) file: Option<Arc<File>>,
    blobs: usize,
}

/// The blobs of a store.
#[derive(Debug, Default)]
pub(super) struct Index {
    pub(super) locations: DigestMap<Location>,
    pub(super) packs: BTreeMap<u32, Pack>,
    /// Blobs that were corrupt at their last read. They keep their locations, but count as missing.
    pub(super) damaged: DigestSet,
    /// How many times data was found missing or corrupt.
    pub(super) losses: u64,
}

impl Index {
    pub(super) fn state(&self, digest: Digest) -> Option<PackState> {
        let location = self.locations.get(&digest).filter(|_| !self.damaged.contains(&digest))?;
        Some(self.packs.get(&location.pack)?.state)
    }

    /// Returns the blobs of the selected packs, sorted by pack and offset.
    pub(super) fn in_packs(&self, is_selected: impl Fn(&Pack) -> bool) -> Vec<(Location, Digest)> {
        let packs: BTreeSet<u32> =
            self.packs.iter().filter(|(_, pack)| is_selected(pack)).map(|(number, _)| *number).collect();
        if packs.is_empty() {
            return Vec::new();
        }
        let blobs = self.locations.iter().filter(|(_, location)| packs.contains(&location.pack));
        let mut blobs: Vec<(Location, Digest)> = blobs.map(|(digest, location)| (*location, *digest)).collect();
        blobs.sort_unstable_by_key(|(location, _)| (location.pack, location.offset));
        blobs
    }

    /// Adds a pack. A blob moves to it only if its location is still the one that `seen` returns, which the writer
    /// observed. Returns the packs that are now unused, possibly including this one.
    pub(super) fn add(
        &mut self,
        number: u32,
        state: PackState,
        (table, bytes): &(Table, u64),
        seen: impl Fn(usize, Option<Location>) -> Option<Location>,
    ) -> Vec<(u32, PackState)> {
        let mut pack = Pack {
            state,
            bytes: *bytes,
            needed: 0,
            has_failed_sync: false,
            is_compression_deferred: false,
            file: None,
            blobs: 0,
        };

        let (mut offset, mut unused) = (0, Vec::new());
        for (i, (digest, length)) in table.iter().enumerate() {
            let before = self.locations.get(digest).copied();
            // If a pack has a blob twice, the first copy counts.
            if before == seen(i, before) && before.is_none_or(|before| before.pack != number) {
                if let Some(before) = before {
                    unused.extend(self.release(before));
                }
                self.locations.insert(*digest, Location { pack: number, offset, length: *length });
                self.damaged.remove(digest);
                pack.needed += u64::from(*length);
                pack.blobs += 1;
            }
            offset += length;
        }

        if pack.blobs == 0 {
            unused.push((number, state));
        } else {
            self.packs.insert(number, pack);
        }
        unused
    }

    /// Keeps the file of a loose pack open, unless many are.
    pub(super) fn keep_open(&mut self, number: u32, file: &Arc<File>) {
        if self.packs.get(&number).is_none_or(|pack| pack.state != PackState::Loose) {
            return;
        }
        let open = self.packs.values().filter(|pack| pack.file.is_some()).count();
        if let Some(pack) = self.packs.get_mut(&number).filter(|_| open < PACKS_OPEN_MAX) {
            pack.file = Some(Arc::clone(file));
        }
    }

    /// Removes a blob. Returns its pack, if that is now unused.
    pub(super) fn remove(&mut self, digest: Digest) -> Option<(u32, PackState)> {
        let location = self.locations.remove(&digest)?;
        self.damaged.remove(&digest);
        self.release(location)
    }

    fn release(&mut self, location: Location) -> Option<(u32, PackState)> {
        let pack = self.packs.get_mut(&location.pack)?;
        pack.needed -= u64::from(location.length);
        pack.blobs -= 1;
        if pack.blobs > 0 {
            return None;
        }
        self.packs.remove(&location.pack).map(|pack| (location.pack, pack.state))
    }

    /// Removes a missing pack and all its blobs.
    pub(super) fn remove_pack(&mut self, number: u32) {
        self.packs.remove(&number);
        self.losses += 1;
        self.locations.retain(|_, location| location.pack != number);
    }
}
