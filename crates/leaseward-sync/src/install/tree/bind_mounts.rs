//! Protects trees that are the source of a bind mount.
//!
//! Invariants:
//! - A mounted live tree is replaced only if it is retained, so a container can restart to get the new one.
//! - A mount that any local user could make is reported, but blocks nothing.
//! - While a replaced tree is mounted, no further version is staged, so that tree is not deleted.

use std::sync::atomic::Ordering;

use super::Applier;
use crate::error::Result;
use crate::fs::binds::{self, Bind};

impl Applier {
    /// Returns the first bind mount of one of these trees, or of a part of it.
    fn find_bind(&self, names: &[&str], is_report: bool) -> Result<Option<Bind>> {
        // An ignored file keeps its inode in every version.
        let is_preserved =
            |path: &std::path::Path| self.ignore.ignores(&path.to_string_lossy()) && !self.target().join(path).is_dir();
        let roots: Vec<_> = names.iter().map(|name| self.root_of(name)).collect();
        Ok(binds::below(self.parent.path())?.into_iter().find(|bind| {
            let inside = roots.iter().find_map(|root| bind.source.strip_prefix(root).ok());
            inside.is_some_and(|path| !is_preserved(path)) && (is_report || !bind.is_deleted && !bind.is_foreign)
        }))
    }

    /// Refuses to delete a mounted old tree and, if `replaces_live`, to replace a mounted unmanaged one.
    pub(super) fn refuse_binds(&self, replaces_live: bool) -> Result<()> {
        if self.is_rolling_back {
            return Ok(());
        }
        let mut names = vec![self.names.previous.as_str(), &self.names.held];
        if replaces_live && !self.is_target_managed()? {
            names.push(&self.names.live);
        } else if self.are_old_trees_free.load(Ordering::Relaxed) {
            return Ok(());
        }
        match self.find_bind(&names, false)? {
            Some(bind) => Err(bind.refusal(self.target(), !bind.source.starts_with(&self.names.live))),
            None => Ok(()),
        }
    }

    /// Sets a mounted previous tree aside before a rollback, which cannot be refused. The next version removes it.
    pub(super) fn hold_mounted_previous(&mut self) -> Result<()> {
        self.are_old_trees_free.store(false, Ordering::Relaxed);
        if !self.is_rolling_back {
            self.keep_if_in_use(&self.names.held)?;
            return self.parent.remove_tree(&self.names.held);
        }
        if self.find_bind(&[&self.names.previous], false)?.is_some() {
            self.parent.rename(&self.names.previous, &self.names.held)?;
        }
        Ok(())
    }

    /// Returns a bind mount of a tree that is no longer live.
    pub(crate) fn stale_bind(&self) -> Result<Option<Bind>> {
        let bind = self.find_bind(&[&self.names.previous, &self.names.held, &self.names.trash], true)?;
        self.are_old_trees_free.store(bind.is_none(), Ordering::Relaxed);
        Ok(bind)
    }
}
