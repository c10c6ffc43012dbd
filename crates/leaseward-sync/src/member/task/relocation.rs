//! Moves a set to the directory that its policy names, and back.
//!
//! Invariants:
//! - The files in the old directory stay as they are.
//! - Each directory has its own state, so the files in a new one never count as installed by this member.
//! - A set that cannot have the new directory stays in the old one, and rejects its version.

use std::path::{Path, PathBuf};

use super::{SetTask, TaskState};
use crate::error::Error;
use crate::fs::location::resolved;
use crate::member::fetch::{AttemptError, blocking};
use crate::member::{WantedSet, live_at};
use crate::origin::Origin;

impl SetTask {
    /// Makes the wanted directory the set's own. The set is then closed, if that is another one than before.
    pub(super) async fn relocate(&mut self, want: &WantedSet) -> Result<(), AttemptError> {
        let dirs = self.config.dirs_under(&self.set, want.directory.as_deref());
        // The directory of a policy that this agent cannot read is unknown.
        if dirs.target == self.dirs.target || want.spec.is_withheld() {
            return Ok(());
        }
        // A member that is pinned as it is keeps the files that it has.
        if want.live.is_none() && want.staged.is_none() && live_at(&self.dirs.state_dir).is_some() {
            return Ok(());
        }

        if dirs.target != self.config.dirs_under(&self.set, None).target {
            self.refuse_reserved(&dirs.target).await?;
        }
        self.claim_directory(&dirs.target).await?;
        let (config, set, target) = (self.config.clone(), self.set.clone(), dirs.target.clone());
        let origin = Origin { set: set.to_string(), version: 0, lineage: self.source.lineage() };
        blocking(move || {
            config.record_directory(&set, &target)?;
            // A job must not publish the files that were there before, as if they were the newest.
            origin.record_if_missing(&target).ok();
            Ok(())
        })
        .await?;

        tracing::info!(set = %self.set, from = %self.dirs.target.display(), to = %dirs.target.display(),
            "the set has a new directory; any files in the old one stay");
        self.close_directory().await;
        self.state = TaskState { last: None, live: None, ..std::mem::take(&mut self.state).reopened() };
        self.dirs = dirs;
        Ok(())
    }

    /// Refuses a directory that overlaps the machine's own data, or a target in its settings. A publisher could
    /// otherwise replace the agent's keys, or the files of another set.
    async fn refuse_reserved(&self, target: &Path) -> Result<(), Error> {
        let real_target = real(target).await;
        let others = self.config.targets.iter().map(|(set, dir)| (Some(set), dir));
        let reserved = self.config.reserved.iter().chain([&self.config.state_dir]).map(|dir| (None, dir));
        let taken: Vec<_> = others.chain(reserved).collect();
        for (set, dir) in taken {
            if overlap(target, dir) || overlap(&real_target, &real(dir).await) {
                let path = target.to_owned();
                return Err(match set {
                    Some(set) => Error::TargetTaken { path, by: set.to_string() },
                    None => Error::TargetReserved { path, reserved: dir.clone() },
                });
            }
        }
        Ok(())
    }
}

fn overlap(one: &Path, other: &Path) -> bool {
    one.starts_with(other) || other.starts_with(one)
}

/// Resolves the links in a path that need not exist, including its last part.
async fn real(path: &Path) -> PathBuf {
    let mut below = resolved(path.join("_")).await;
    below.pop();
    below
}
