//! Reclaims space by copying the remaining blobs of sparse or small packs into new packs.
//!
//! Invariants:
//! - A copy is durable before the original is removed.
//! - Each round copies no more than the free space allows.

use std::sync::PoisonError;

use leaseward_state::config::Digest;
use tracing::warn;

use super::batch::Batch;
use super::index::{Location, PackState};
use super::{BlobStore, name_of};
use crate::error::{Error, Result};
use crate::limits::{MOVED_BYTES_MAX, PACK_SMALL_BYTES, PACKS_SMALL_MAX};

impl BlobStore {
    /// Rewrites the remaining blobs of packs that are less than half used, and of small packs if there are many, and
    /// removes those packs. A pack with a corrupt blob stays.
    ///
    /// # Errors
    /// [`Error::DiskFull`], [`Error::Io`]; each blob is then in its old pack, or in both.
    pub fn compact(&self) -> Result<()> {
        let mut moving = {
            let index = self.index();
            let packs = || index.packs.values().filter(|pack| pack.state == PackState::Durable);
            let are_many = packs().filter(|pack| pack.bytes < PACK_SMALL_BYTES).count() > PACKS_SMALL_MAX;
            index.in_packs(|pack| {
                let is_small = are_many && pack.bytes < PACK_SMALL_BYTES;
                pack.state == PackState::Durable && (is_small || pack.needed * 2 < pack.bytes)
            })
        };
        while !moving.is_empty() {
            let rest = moving.split_off(round_length(&moving));
            self.move_blobs(std::mem::replace(&mut moving, rest))?;
        }
        Ok(())
    }

    /// Durably copies these blobs to new packs, and removes the packs that become unused.
    fn move_blobs(&self, moving: Vec<(Location, Digest)>) -> Result<()> {
        let mut batch = Batch::with_floor(self, self.floor / 2);
        for (location, digest) in moving {
            match self.get_frame(digest) {
                Ok(bytes) => batch.push(digest, &bytes, Some(location))?,
                Err(Error::BlobMissing { .. }) => {}
                Err(error) => warn!(%digest, %error, "cannot copy a blob during compaction"),
            }
        }

        // The originals are durable, so a copy must be durable before it replaces them in the index.
        batch.finish(&mut |written| {
            if !self.durable {
                return self.add(&written, PackState::Durable);
            }
            let (from, to) = (name_of(written.number, PackState::Loose), name_of(written.number, PackState::Named));
            self.sync_pack(written.number, &written.file)?;
            // The kernel reports a failed sync only once. Hold the lock, so that a concurrent sync cannot seem to
            // succeed.
            let _guard = self.settling.lock().unwrap_or_else(PoisonError::into_inner);
            self.root.rename(&from, &to)?;
            self.root.sync().inspect_err(|_| self.mark_failed_sync(&self.packs_in_state(PackState::Named)))?;
            self.add(&written, PackState::Durable)
        })
    }
}

/// Returns how many of these blobs, which are sorted by pack, to move in one round. A round moves whole packs.
pub(super) fn round_length(moving: &[(Location, Digest)]) -> usize {
    let (mut count, mut bytes) = (0, 0);
    for pack in moving.chunk_by(|(one, _), (next, _)| one.pack == next.pack) {
        bytes += pack.iter().map(|(location, _)| u64::from(location.length)).sum::<u64>();
        if count > 0 && bytes > MOVED_BYTES_MAX {
            break;
        }
        count += pack.len();
    }
    count
}
