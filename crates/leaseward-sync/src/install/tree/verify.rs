//! Checks the live tree for drift, either trusting recorded stamps or reading every file.
//!
//! Invariant: verification changes nothing on disk.

use std::sync::Arc;

use super::slot::root_id;
use super::{Applier, Drift, DriftKind, Stamp, drift};
use crate::error::Result;
use crate::fs::dir::{Kind, kind};

impl Applier {
    /// Returns how the live tree differs from its version, by ascending path. Reads every file. Empty if nothing is
    /// live.
    ///
    /// # Errors
    /// [`crate::Error::Io`], [`crate::Error::Changed`] if the tree is switched or edited meanwhile,
    /// [`crate::Error::IllegalTree`] for names that are not UTF-8.
    pub fn verify(&self) -> Result<Vec<Drift>> {
        let Some(live) = &self.slots.state().live else { return Ok(Vec::new()) };
        let Some(record) = self.record(live) else { return Ok(vec![Drift::new("", DriftKind::Missing)]) };
        if let Some(drift) = self.target_drift()? {
            return Ok(vec![drift]);
        }
        drift::compare(&self.parent.child(&self.names.live)?, &record.manifest, &self.ignore, &self.owners, None)
    }

    /// Like [`Applier::verify`], but reads only files that no longer match their stamps: scanning 10,000 files takes
    /// about 20 ms. It detects every kind of edit, because an edit advances ctime, which cannot be set back.
    ///
    /// # Errors
    /// As [`Applier::verify`].
    pub fn scan(&mut self) -> Result<Vec<Drift>> {
        self.find_drift(false)
    }

    /// Like [`Applier::verify`], and also clears the stamp of a file that is corrupt despite unchanged metadata, so
    /// that the next apply does not reuse it.
    pub(crate) fn verify_all(&mut self) -> Result<Vec<Drift>> {
        let drifts = self.find_drift(true)?;
        if !drifts.is_empty() {
            // The cached plan and the prelinked tree may refer to the corrupt inode.
            (self.planned, self.prelinked) = (None, None);
        }
        Ok(drifts)
    }

    /// Compares the live tree with its record. With `rehash`, discards the stamps first, so every file is hashed.
    fn find_drift(&mut self, rehash: bool) -> Result<Vec<Drift>> {
        let Some(live) = self.slots.state().live else { return Ok(Vec::new()) };
        if let Some(drift) = self.target_drift()? {
            return Ok(vec![drift]);
        }
        if root_id(&self.parent, &self.names.live)? != Some(live.root) {
            // The directory was replaced, so the stamps do not apply.
            return self.verify();
        }
        let Some(mut record) = self.record(&live) else { return Ok(vec![Drift::new("", DriftKind::Missing)]) };

        // Drop the cached reference, so that `make_mut` updates the stamps in place instead of copying them.
        self.cache_record(None);
        let root = self.parent.child(&self.names.live)?;
        let manifest = Arc::clone(&record.manifest);
        let stamps = &mut Arc::make_mut(&mut record).stamps;
        if rehash {
            stamps.fill(Stamp::default());
        }
        let drifts = drift::compare(&root, &manifest, &self.ignore, &self.owners, Some(stamps));
        self.cache_record(Some((live, record)));
        drifts
    }

    /// Returns the drift of a target that is missing or is no longer a directory, such as a link.
    fn target_drift(&self) -> Result<Option<Drift>> {
        Ok(match self.parent.stat(&self.names.live)? {
            None => Some(Drift::new("", DriftKind::Missing)),
            Some(stat) if kind(&stat) != Kind::Directory => Some(Drift::with_stat("", DriftKind::Content, &stat)),
            Some(_) => None,
        })
    }
}
