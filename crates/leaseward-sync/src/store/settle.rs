//! Makes loose packs durable: syncs them, renames them and syncs the directory.
//!
//! Invariants:
//! - A pack is durable only if both syncs succeeded.
//! - A failed sync is never retried on the same file, because the kernel reports a lost write only once.

use std::fs::File;
use std::sync::PoisonError;

use tracing::{debug, warn};

use super::batch::Batch;
use super::index::{Pack, PackState};
use super::{BlobStore, is_damage, name_of};
use crate::error::{Error, Result, at};
use crate::parallel;

impl BlobStore {
    /// Makes every loose blob durable, including those of other threads. Packs whose sync has failed before are written
    /// again first.
    ///
    /// # Errors
    /// [`Error::Io`], [`Error::DiskFull`]; the next call handles the blobs that are not durable yet.
    pub fn settle(&self) -> Result<()> {
        if !self.durable {
            return Ok(());
        }
        let _guard = self.settling.lock().unwrap_or_else(PoisonError::into_inner);
        self.rewrite_packs(|pack| pack.has_failed_sync)?;
        self.compress_locked();

        // Sync the content before the rename, because a restart trusts every pack that has its final name.
        let loose = self.packs_in_state(PackState::Loose);
        let open: Vec<_> =
            loose.iter().filter_map(|number| Some((*number, self.index().packs.get(number)?.file.clone()?))).collect();
        if open.len() == loose.len() {
            for (number, file) in open {
                self.sync_pack(number, &file).inspect_err(|_| self.mark_failed_sync(&[number]))?;
            }
        } else {
            self.root.sync_file_system().inspect_err(|_| self.mark_failed_sync(&loose))?;
        }

        for number in loose {
            self.name(number)?;
        }

        // The packs count as durable only once the directory with their new names is synced.
        let named = self.packs_in_state(PackState::Named);
        if named.is_empty() {
            return Ok(());
        }
        self.root.sync().inspect_err(|_| self.mark_failed_sync(&named))?;
        let mut index = self.index();
        for number in named {
            if let Some(pack) = index.packs.get_mut(&number) {
                pack.state = PackState::Durable;
            }
        }
        Ok(())
    }

    /// Performs deferred compression before blobs are sent to others; otherwise each [`BlobStore::get_frame`] repeats
    /// it. Does not wait if there is nothing to compress.
    pub fn compress(&self) {
        if self.index().packs.values().any(is_uncompressed) {
            let _guard = self.settling.lock().unwrap_or_else(PoisonError::into_inner);
            self.compress_locked();
        }
    }

    fn compress_locked(&self) {
        if let Err(error) = self.rewrite_packs(is_uncompressed) {
            // The uncompressed blobs are still valid, and only use more space.
            debug!(%error, "cannot compress blobs; storing them uncompressed");
        }
    }

    /// Returns the packs in the state `wanted`.
    pub(super) fn packs_in_state(&self, wanted: PackState) -> Vec<u32> {
        self.index().packs.iter().filter(|(_, pack)| pack.state == wanted).map(|(number, _)| *number).collect()
    }

    /// Marks packs whose sync failed. The kernel reports the error once and drops the unwritten data, so another sync
    /// of the same file would prove nothing.
    pub(super) fn mark_failed_sync(&self, numbers: &[u32]) {
        let mut index = self.index();
        for number in numbers {
            if let Some(pack) = index.packs.get_mut(number) {
                pack.has_failed_sync = true;
            }
        }
    }

    /// Copies the readable blobs of the selected packs into new loose packs.
    fn rewrite_packs(&self, is_selected: impl Fn(&Pack) -> bool) -> Result<()> {
        let blobs = self.index().in_packs(is_selected);
        let mut batch = Batch::new(self);
        let read = |(location, digest)| (location, digest, self.get_frame(digest));
        for (location, digest, frame) in
            parallel::stream(blobs.into_iter(), |(location, _)| location.length as usize, read)
        {
            match frame {
                Ok(bytes) => batch.push(digest, &bytes, Some(location))?,
                Err(Error::BlobMissing { .. }) => {}
                Err(error) if is_damage(&error) => {
                    warn!(%digest, %error, "a blob was lost before it was durable");
                    let mut index = self.index();
                    if index.locations.get(&digest) == Some(&location) {
                        let unused = index.remove(digest);
                        self.drop_packs(unused)?;
                    }
                }
                Err(error) => return Err(error),
            }
        }
        batch.finish(&mut |written| self.add(&written, PackState::Loose))
    }

    pub(super) fn sync_pack(&self, number: u32, file: &File) -> Result<()> {
        file.sync_data().map_err(at("sync", self.root.path().join(name_of(number, PackState::Loose))))
    }

    /// Renames a synced pack to its final name, unless it has been removed.
    pub(super) fn name(&self, number: u32) -> Result<()> {
        let mut index = self.index();
        let Some(pack) = index.packs.get_mut(&number) else { return Ok(()) };
        self.root.rename(&name_of(number, PackState::Loose), &name_of(number, PackState::Named))?;
        pack.state = PackState::Named;
        pack.file = None;
        Ok(())
    }
}

fn is_uncompressed(pack: &Pack) -> bool {
    pack.state == PackState::Loose && pack.is_compression_deferred
}
