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
use leaseward_state::config::links::Links;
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
    life: String,
    patterns: Vec<String>,
    forgotten: Vec<String>,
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
        let mut words = text.split_terminator('\0');
        let life = words.next().unwrap_or_default().to_owned();
        let marked = |mark| words.clone().filter_map(|word| word.strip_prefix(mark)).map(str::to_owned).collect();
        Self { life, patterns: marked('+'), forgotten: marked('-') }
    }

    fn encode(&self) -> String {
        let marked =
            |mark, patterns: &[String]| patterns.iter().map(|it| format!("{mark}{it}\0")).collect::<Vec<_>>().concat();
        format!("{}\0{}{}", self.life, marked('+', &self.patterns), marked('-', &self.forgotten))
    }

    fn write(&self, state_dir: &Path) -> Result<()> {
        Dir::open(state_dir)?.write_durably(NAME, &[self.encode().as_bytes()])
    }

    /// Returns the record after `want` is applied. It is empty for a set without current or lost patterns.
    fn after(&self, want: &WantedSet) -> Self {
        let (life, patterns) = (format!("{} {}", want.restores, want.attempt), Links::patterns_in(&want.spec.ignore));
        let lost = self.patterns.iter().filter(|_| life != self.life);
        let forgotten = self.forgotten.iter().chain(lost).filter(|it| !patterns.contains(it)).cloned().collect();
        Self { life: if patterns.is_empty() { String::new() } else { life }, patterns, forgotten }
    }
}

impl SetTask {
    /// Durably records the set's `ignore` patterns.
    pub(super) async fn note_ignored(&mut self, want: &WantedSet) -> Result<()> {
        if self.now.opened.is_none() {
            let state_dir = self.dirs.state_dir.clone();
            self.now.noted = blocking(move || IgnoreRecord::read(&state_dir)).await?;
        }
        self.note(self.now.noted.after(want)).await
    }

    /// Drops the lost patterns, once no program's file matches them. New files at those paths then count as drift.
    pub(super) async fn forget_unignored(&mut self) {
        if let Err(error) = self.note(IgnoreRecord { forgotten: Vec::new(), ..self.now.noted.clone() }).await {
            tracing::warn!(set = %self.set, %error,
                "cannot clear the record of lost ignore patterns; their files stay protected");
        }
    }

    async fn note(&mut self, noted: IgnoreRecord) -> Result<()> {
        if noted != self.now.noted {
            let state_dir = self.dirs.state_dir.clone();
            self.now.noted = blocking(move || noted.write(&state_dir).map(|()| noted)).await?;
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
        if self.now.noted.forgotten.is_empty() {
            return Ok(());
        }
        let (forgotten, ignore) = (self.now.noted.forgotten.clone(), Patterns::new(&want.spec.ignore)?);
        opened.with(move |disk| refuse_loss(disk, next.as_deref(), &forgotten, &ignore)).await
    }
}

fn refuse_loss(disk: &Disk, next: Option<&EncodedManifest>, forgotten: &[String], ignore: &Patterns) -> Result<()> {
    let target = disk.target();
    // A target that is not a directory is repaired or refused elsewhere.
    let Ok(root) = Dir::open(&target) else { return Ok(()) };
    let (was, live) = (Patterns::new(forgotten)?, disk.last_complete());
    let versions = || live.iter().map(|(_, live)| &**live).chain(next).map(|version| -> &Manifest { version });

    let mut look = |path: &str, dir: &Dir, name: &OsStr, stat: &Stat| {
        let is_program_file = || match kind(stat) {
            // An unreadable directory may hold a program's files.
            Kind::Directory => dir.child(name).and_then(|below| below.names()).is_err_and(
                |error| matches!(error, Error::Io { source, .. } if source.kind() == ErrorKind::PermissionDenied),
            ),
            _ => {
                was.ignores(path) && !versions().any(|version| has_published_content(version, path, (dir, name), stat))
            }
        };
        match !ignore.ignores(path) && is_program_file() {
            true => Err(Error::Unignored { path: target.join(path), patterns: forgotten.join(", ") }),
            false => Ok(()),
        }
    };

    if disk.layout() == Layout::Tree {
        return root.visit_mount(&mut look);
    }

    // The files layout touches only the paths of these versions.
    let mut parents = Parents::new(&root);
    for path in versions().flat_map(|version| &version.entries).map(|entry| entry.path.as_str()) {
        let found = parents.of(path).and_then(|(dir, name)| match dir.stat(name)? {
            Some(stat) => look(path, dir, name.as_ref(), &stat),
            None => Ok(()),
        });
        found.or_else(|error| if is_unreachable(&error) { Ok(()) } else { Err(error) })?;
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
