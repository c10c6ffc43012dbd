//! Finds the reasons to leave drift alone for now, although the drift rule would repair or adopt it.
//!
//! Invariants:
//! - A repair waits only while a program shows that it is at work, so an abandoned file does not keep drift for ever.
//! - An adoption never gives other users access to a file.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use leaseward_state::config::exposure::{overlay_of, repository_of};
use leaseward_state::config::spec::DriftRule;
use leaseward_state::config::{Manifest, ManifestNode};
use leaseward_state::text::counted;

use super::{OpenSet, SetTask};
use crate::fs::times;
use crate::install::tree::Drift;
use crate::limits::WORK_FILE_ABANDONED_AFTER;
use crate::member::WantedSet;
use crate::scan::mode_within;
use crate::scan::modes::private_mode;
use crate::work_files::{is_package_manager_busy, is_work_file};

impl SetTask {
    /// Returns why the set's drift rule must not act on this drift yet.
    pub(super) async fn obstacle(&mut self, want: &WantedSet, drifts: &[Drift], opened: &OpenSet) -> Option<String> {
        let (rule, first) = (want.spec.drift, drifts.first()?);
        if rule == DriftRule::Report {
            return None;
        }
        let paths: Vec<String> = drifts.iter().map(|drift| drift.path.clone()).collect();
        let found = opened.with_disk(move |disk| {
            let (target, live) = (disk.target(), disk.live_with_manifest().map(|(_, live)| live).unwrap_or_default());
            let exposed = (rule == DriftRule::Adopt).then(|| exposure(&target, &live, &paths)).flatten();
            Ok((unfinished_edit(&target, &live, &paths, rule), exposed))
        });
        let (unfinished, exposed) = found.await.ok()?;

        self.state.awaits_edit = unfinished.is_some();
        let verb = if rule == DriftRule::Adopt { "adopted" } else { "repaired" };
        let changed = counted(drifts.len(), "changed path");
        Some(format!("{changed} not {verb}, such as {}: {}", first.path, unfinished.or(exposed)?))
    }
}

/// Describes the editor or package manager that is still changing the drifted `paths`.
fn unfinished_edit(target: &Path, live: &Manifest, paths: &[String], rule: DriftRule) -> Option<String> {
    if is_package_manager_busy(target) {
        return Some("waiting for the package manager to finish".to_owned());
    }

    // Work files are looked for beside the drifted paths: they are no drift if ignored, or in the files layout.
    let directories: BTreeSet<_> = paths.iter().filter_map(|path| Path::new(path).parent()).collect();
    let is_in_use = |entry: &std::fs::DirEntry| {
        let age = entry.metadata().map_or(0, |metadata| times::now().0 - metadata.ctime());
        // An adoption would publish an abandoned one.
        rule == DriftRule::Adopt || age < WORK_FILE_ABANDONED_AFTER.as_secs() as i64
    };
    directories.into_iter().find_map(|directory| {
        std::fs::read_dir(target.join(directory)).ok()?.flatten().find_map(|entry| {
            let path = directory.join(entry.file_name()).to_string_lossy().into_owned();
            (is_work_file(&path, live) && is_in_use(&entry)).then(|| {
                format!("waiting for an editor or package manager to finish; if none is running, remove {path}")
            })
        })
    })
}

/// Describes a drifted path that every user could write, or newly read, if it were published.
fn exposure(target: &Path, live: &Manifest, paths: &[String]) -> Option<String> {
    let mode_at = |path: &Path| target.join(path).symlink_metadata().ok().filter(|found| !found.is_symlink());
    let top_mode = private_mode(target).unwrap_or(0o777);
    paths.iter().filter(|path| !path.is_empty()).find_map(|path| {
        let found = mode_at(path.as_ref())?;
        if let Some(repository) = repository_of(path).filter(|repository| live.entry(repository).is_none()) {
            return Some(format!("{repository} may hold credentials; add it to the policy's `ignore`"));
        }
        if let Some(overlay) = overlay_of(path) {
            return Some(format!("{overlay} is an overlay directory, and the set has no overlays; remove it"));
        }
        let before = match live.entry(path).map(|entry| &entry.node) {
            Some(ManifestNode::File { mode, .. } | ManifestNode::Directory { mode }) => *mode,
            _ => 0,
        };
        let gained = found.mode() & !before;
        if gained & 0o002 != 0 {
            return Some(format!("every user may write to {path}; run `chmod o-w` on it"));
        }
        let above = Path::new(path).ancestors().skip(1).filter(|parent| !parent.is_empty());
        let readable = above
            .fold(found.mode() & 0o044, |mode, parent| mode_within(mode, mode_at(parent).map_or(0, |it| it.mode())));
        (found.is_file() && mode_within(readable, top_mode) != readable).then(|| {
            format!(
                "only the mode of the set's directory keeps {path} private; run `chmod go-rwx` on the file, or \
                 `chmod 755` on the directory"
            )
        })
    })
}
