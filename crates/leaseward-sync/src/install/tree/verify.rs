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
    /// [`crate::Error::Io`], [`crate::Error::Changed`] if the tree is switched or edited meanwhile, [`crate::Error::IllegalTree`] for names
    /// that are not UTF-8.
    pub fn verify(&self) -> Result<Vec<Drift>> {
        let Some(live) = &self.slots.state().live else { return Ok(Vec::new()) };
        let Some(record) = self.record(live) else { return Ok(vec![Drift::of("", DriftKind::Missing)]) };
        if let Some(drift) = self.target_is_no_directory()? {
            return Ok(vec![drift]);
        }
        drift::compare(&self.parent.child(&self.names.live)?, &record.manifest, &self.ignore, &self.owners, None)
    }

    /// As [`Applier::verify`], and reads only files whose inodes no longer look as they did: a look at 10,000 files costs
    /// some 20 ms. Sees every kind of change, since an edit moves ctime and nobody can put that back.
    ///
    /// # Errors
    /// As [`Applier::verify`].
    pub fn scan(&mut self) -> Result<Vec<Drift>> {
        self.look(false)
    }

    /// As [`Applier::verify`]. A file that is damaged though its inode looks as it did is known to be so from then on: the next apply
    /// does not reuse it.
    pub(crate) fn verify_all(&mut self) -> Result<Vec<Drift>> {
        let found = self.look(true)?;
        if !found.is_empty() {
            // What was prepared may share the inode.
            (self.planned, self.ahead) = (None, None);
        }
        Ok(found)
    }

    /// `anew`: whatever was proven is not believed.
    fn look(&mut self, anew: bool) -> Result<Vec<Drift>> {
        let Some(live) = self.slots.state().live else { return Ok(Vec::new()) };
        if let Some(drift) = self.target_is_no_directory()? {
            return Ok(vec![drift]);
        }
        if root_id(&self.parent, &self.names.live)? != Some(live.root) {
            // Another directory stands there: only its content can tell.
            return self.verify();
        }
        let Some(mut record) = self.record(&live) else { return Ok(vec![Drift::of("", DriftKind::Missing)]) };
        // Nobody else has it: what is proven again is noted in place.
        self.know(None);
        let root = self.parent.child(&self.names.live)?;
        let manifest = Arc::clone(&record.manifest);
        let stamps = &mut Arc::make_mut(&mut record).stamps;
        if anew {
            stamps.fill(Stamp::default());
        }
        let found = drift::compare(&root, &manifest, &self.ignore, &self.owners, Some(stamps));
        self.know(Some((live, record)));
        found
    }

    /// Returns the difference of a target that is gone, or that somebody put something else in the place of, such as a link.
    fn target_is_no_directory(&self) -> Result<Option<Drift>> {
        Ok(match self.parent.stat(&self.names.live)? {
            None => Some(Drift::of("", DriftKind::Missing)),
            Some(stat) if kind(&stat) != Kind::Directory => Some(Drift::found("", DriftKind::Content, &stat)),
            Some(_) => None,
        })
    }
}
