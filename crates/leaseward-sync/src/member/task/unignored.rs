//! Protects ignored files when a restore or `config rm` loses the policy that ignored them.
//!
//! Invariants:
//! - A pattern is recorded on disk before any version is live under it, and the record outlives the set.
//! - No version or repair removes or replaces a program's file because a pattern was lost.
//! - A pattern counts as deliberately removed only if it leaves the policy of the same incarnation of the set.
//! - A lost pattern protects its files until it is set again or none of them remains.

use std::ffi::OsStr;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use leaseward_state::config::Manifest;
use leaseward_state::config::spec::Layout;
use rustix::fs::Stat;

use super::{OpenSet, SetTask};
use crate::EncodedManifest;
use crate::error::{Error, Result, at};
use crate::fs::dir::{Dir, Kind, Parents, is_unreachable, kind};
use crate::install::tree::has_published_content;
use crate::member::WantedSet;
use crate::member::disk::Disk;
use crate::member::fetch::blocking;
use crate::patterns::Patterns;

/// The record's file in the set's state directory. Its fields end with NUL: the incarnation, `+` and each current
/// pattern, `-` and each lost pattern.
const NAME: &str = "ignored";

/// The member's record of current and lost `ignore` patterns.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct IgnoreRecord {
    /// Identifies the set's incarnation, which a restore or a recreation changes. An operator's retry request changes
    /// it too, which errs on the side of keeping files.
    incarnation: String,
    patterns: Vec<String>,
    lost: Vec<String>,
}

impl IgnoreRecord {
    fn read(state_dir: &Path) -> Result<Self> {
        let path = state_dir.join(NAME);
        let text = match std::fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            read => read.map_err(at("read", &path))?,
        };
        Ok(Self::decode(&String::from_utf8_lossy(&text)))
    }

    fn decode(text: &str) -> Self {
        let mut fields = text.split_terminator('\0');
        let incarnation = fields.next().unwrap_or_default().to_owned();
        let marked = |mark| fields.clone().filter_map(|field| field.strip_prefix(mark)).map(str::to_owned).collect();
        Self { incarnation, patterns: marked('+'), lost: marked('-') }
    }

    fn encode(&self) -> String {
        let marked = |mark, patterns: &[String]| {
            patterns.iter().map(|pattern| format!("{mark}{pattern}\0")).collect::<Vec<_>>().concat()
        };
        format!("{}\0{}{}", self.incarnation, marked('+', &self.patterns), marked('-', &self.lost))
    }

    fn write(&self, state_dir: &Path) -> Result<()> {
        Dir::open(state_dir)?.write_durably(NAME, &[self.encode().as_bytes()])
    }

    /// Returns the record after `want` is applied. It is empty for a set without current or lost patterns.
    fn after(&self, want: &WantedSet) -> Self {
        let (incarnation, patterns) = (format!("{} {}", want.restores, want.attempt), want.spec.ignore.clone());
        let newly_lost = self.patterns.iter().filter(|_| incarnation != self.incarnation);
        let lost = self.lost.iter().chain(newly_lost).filter(|pattern| !patterns.contains(pattern)).cloned().collect();
        Self { incarnation: if patterns.is_empty() { String::new() } else { incarnation }, patterns, lost }
    }
}

impl SetTask {
    /// Durably records the set's `ignore` patterns.
    pub(super) async fn record_ignored(&mut self, want: &WantedSet) -> Result<()> {
        if self.state.opened.is_none() {
            let state_dir = self.dirs.state_dir.clone();
            self.state.ignore_record = blocking(move || IgnoreRecord::read(&state_dir)).await?;
        }
        self.save_ignore_record(self.state.ignore_record.after(want)).await
    }

    /// Drops the lost patterns, once no program's file matches them. New files at those paths then count as drift.
    pub(super) async fn drop_lost_patterns(&mut self) {
        if let Err(error) =
            self.save_ignore_record(IgnoreRecord { lost: Vec::new(), ..self.state.ignore_record.clone() }).await
        {
            tracing::warn!(set = %self.set, %error,
                "cannot clear the record of lost ignore patterns; their files stay protected");
        }
    }

    async fn save_ignore_record(&mut self, record: IgnoreRecord) -> Result<()> {
        if record != self.state.ignore_record {
            let state_dir = self.dirs.state_dir.clone();
            self.state.ignore_record = blocking(move || record.write(&state_dir).map(|()| record)).await?;
        }
        Ok(())
    }

    /// Refuses the `next` version, or a repair of the live one, if it would remove or replace a program's file under a
    /// lost pattern.
    pub(super) async fn refuse_to_lose(
        &self,
        want: &WantedSet,
        next: Option<Arc<EncodedManifest>>,
        opened: &OpenSet,
    ) -> Result<()> {
        if self.state.ignore_record.lost.is_empty() {
            return Ok(());
        }
        let lost = self.state.ignore_record.lost.clone();
        let ignore = Patterns::new(&want.spec.ignore)?;
        opened.with_disk(move |disk| refuse_loss(disk, next.as_deref(), &lost, &ignore)).await
    }
}

fn refuse_loss(disk: &Disk, next: Option<&EncodedManifest>, lost: &[String], ignore: &Patterns) -> Result<()> {
    let target = disk.target();
    // A target that is not a directory is repaired or refused elsewhere.
    let Ok(root) = Dir::open(&target) else { return Ok(()) };
    let lost_rules = Patterns::new(lost)?;
    let live = disk.last_complete();
    let versions = || live.iter().map(|(_, live)| &**live).chain(next).map(|version| -> &Manifest { version });

    let mut check_entry = |path: &str, dir: &Dir, name: &OsStr, stat: &Stat| {
        let is_program_file = || match kind(stat) {
            // An unreadable directory may hold a program's files.
            Kind::Directory => dir.child(name).and_then(|below| below.names()).is_err_and(
                |error| matches!(error, Error::Io { source, .. } if source.kind() == ErrorKind::PermissionDenied),
            ),
            _ => {
                lost_rules.ignores(path)
                    && !versions().any(|version| has_published_content(version, path, (dir, name), stat))
            }
        };
        match !ignore.ignores(path) && is_program_file() {
            true => Err(Error::Unignored { path: target.join(path), patterns: lost.join(", ") }),
            false => Ok(()),
        }
    };

    if disk.layout() == Layout::Tree {
        return root.visit_mount(&mut check_entry);
    }

    // The files layout touches only the paths of these versions.
    let mut parents = Parents::new(&root);
    for path in versions().flat_map(|version| &version.entries).map(|entry| entry.path.as_str()) {
        let checked = parents.resolve(path).and_then(|(dir, name)| match dir.stat(name)? {
            Some(stat) => check_entry(path, dir, name.as_ref(), &stat),
            None => Ok(()),
        });
        checked.or_else(|error| if is_unreachable(&error) { Ok(()) } else { Err(error) })?;
    }
    Ok(())
}

/// Returns whether the text is a record with patterns. Panics if it does not round-trip.
#[cfg(feature = "fuzzing")]
pub(crate) fn fuzz(text: &str) -> bool {
    let record = IgnoreRecord::decode(text);
    assert_eq!(IgnoreRecord::decode(&record.encode()), record);
    !record.patterns.is_empty()
}
