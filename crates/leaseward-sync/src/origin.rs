//! Records which version a directory came from, so that a publish from it undoes no later version.
//!
//! A member keeps the record beside its directory, in `.DIRNAME.leaseward-version`, because each version is a new
//! directory. A copy that was pulled has it in an extended attribute, which follows the copy when it is moved. A
//! directory without a record, such as a pipeline's checkout, never gets one.
//!
//! Invariant: a record is written only after the directory has that version, so a crash leaves it too old, not too new.

use std::fs;
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use rustix::fs::{OFlags, XattrFlags, getxattr, setxattr};

use crate::digest_of;

const ATTRIBUTE: &str = "user.leaseward.version";
const RECORD_BYTES_MAX: usize = 512;

/// The version that a directory came from, or that was last published from it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Origin {
    /// The set.
    pub set: String,
    /// The version; 0 if the directory belongs to a member that has none.
    pub version: u64,
    /// The part of the cluster's ID that survives a restore, if it is known.
    pub lineage: Option<u64>,
}

impl Origin {
    /// Returns the records that `dir` has for a set, in any cluster. `cache` is as for [`Self::record_for_copy`].
    #[must_use]
    pub fn all(dir: &Path, set: &str, cache: Option<&Path>) -> Vec<Self> {
        let Ok(dir) = dir.canonicalize() else { return Vec::new() };
        let mut attribute = Vec::with_capacity(RECORD_BYTES_MAX);
        getxattr(&dir, ATTRIBUTE, rustix::buffer::spare_capacity(&mut attribute)).ok();
        let files = [Some(beside(&dir)), cache.and_then(|cache| cache_file(cache, &dir))];
        let records = files.into_iter().flatten().filter_map(|file| read(&file).ok()).chain([attribute]);
        records.filter_map(|bytes| Self::parse(&bytes)).filter(|origin| origin.set == set).collect()
    }

    /// Returns the newest of these records that may be about the cluster `lineage`.
    #[must_use]
    pub fn newest(records: Vec<Self>, lineage: Option<u64>) -> Option<Self> {
        let is_ours = |origin: &Self| origin.lineage.zip(lineage).is_none_or(|(recorded, ours)| recorded == ours);
        records.into_iter().filter(is_ours).max_by_key(|origin| origin.version).map(|newest| Self { lineage, ..newest })
    }

    /// Returns whether a member keeps a set in `dir`.
    #[must_use]
    pub fn is_member_directory(dir: &Path) -> bool {
        dir.canonicalize().is_ok_and(|dir| beside(&dir).exists())
    }

    /// Records that `dir` was pulled or published as this version. The user's `cache` directory takes the record where
    /// an attribute cannot be set, or would be replaced with a member's directory.
    ///
    /// # Errors
    /// If neither place takes it.
    pub fn record_for_copy(&self, dir: &Path, cache: Option<&Path>) -> io::Result<()> {
        let dir = dir.canonicalize()?;
        let set = self.set_attribute(&dir);
        match cache.and_then(|cache| Some((cache, cache_file(cache, &dir)?))) {
            Some((cache, file)) if set.is_err() || beside(&dir).exists() => {
                fs::create_dir_all(cache).and_then(|()| self.write(&file)).or(set)
            }
            _ => set,
        }
    }

    /// Records that a member's directory has this version.
    pub(crate) fn record_for_member(&self, target: &Path) -> io::Result<()> {
        let target = target.canonicalize().unwrap_or_else(|_| target.to_owned());
        // The files layout needs no access to the parent.
        self.write(&beside(&target)).or_else(|_| self.set_attribute(&target))
    }

    /// Records this for a member's directory that exists and has no record, as on a machine that was just rebuilt.
    pub(crate) fn record_if_missing(&self, target: &Path) -> io::Result<()> {
        self.create(&beside(&target.canonicalize()?))
    }

    fn set_attribute(&self, dir: &Path) -> io::Result<()> {
        Ok(setxattr(dir, ATTRIBUTE, self.text().as_bytes(), XattrFlags::empty())?)
    }

    /// Replaces `file` atomically. It is not synced, because a member writes its record again when it starts.
    fn write(&self, file: &Path) -> io::Result<()> {
        if read(file).is_ok_and(|recorded| recorded == self.text().as_bytes()) {
            return Ok(());
        }
        let temporary = file.with_added_extension("tmp");
        fs::remove_file(&temporary).ok();
        self.create(&temporary).and_then(|()| fs::rename(&temporary, file)).inspect_err(|_| {
            fs::remove_file(&temporary).ok();
        })
    }

    fn create(&self, path: &Path) -> io::Result<()> {
        let mut file = fs::File::options().write(true).create_new(true).mode(0o644).open(path)?;
        // Any user may publish, whatever the agent's umask is.
        file.set_permissions(fs::Permissions::from_mode(0o644))?;
        file.write_all(self.text().as_bytes())
    }

    fn text(&self) -> String {
        let lineage = self.lineage.map(|lineage| format!(" {lineage:016x}")).unwrap_or_default();
        format!("{} v{}{lineage}\n", self.set, self.version)
    }

    fn parse(bytes: &[u8]) -> Option<Self> {
        let mut words = std::str::from_utf8(bytes).ok()?.split_whitespace();
        let (set, version) = (words.next()?.to_owned(), words.next()?.strip_prefix('v')?.parse().ok()?);
        Some(Self { set, version, lineage: words.next().and_then(|word| u64::from_str_radix(word, 16).ok()) })
    }
}

fn beside(dir: &Path) -> PathBuf {
    dir.with_file_name(format!(".{}.leaseward-version", dir.file_name().unwrap_or_default().to_string_lossy()))
}

/// Returns the record's file in `cache`. Another directory that is later created at a copy's path gets another file.
fn cache_file(cache: &Path, dir: &Path) -> Option<PathBuf> {
    let metadata = dir.metadata().ok()?;
    let identity = (!beside(dir).exists()).then(|| (metadata.ino(), metadata.created().ok()));
    Some(cache.join(digest_of(format!("{} {identity:?}", dir.display()).as_bytes()).to_string()))
}

/// Reads a record. In a shared parent, another user could have put a pipe or a link in its place.
fn read(file: &Path) -> io::Result<Vec<u8>> {
    let flags = (OFlags::NONBLOCK | OFlags::NOFOLLOW).bits() as i32;
    let mut bytes = Vec::new();
    fs::File::options()
        .read(true)
        .custom_flags(flags)
        .open(file)?
        .take(RECORD_BYTES_MAX as u64)
        .read_to_end(&mut bytes)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn origin(version: u64, lineage: Option<u64>) -> Origin {
        Origin { set: "app".into(), version, lineage }
    }

    #[test]
    fn record_counts_only_for_its_set_its_cluster_and_its_directory() {
        let temp = tempfile::tempdir().unwrap();
        let (dir, cache) = (temp.path().join("app"), temp.path().join("cache"));
        let version =
            |set, lineage| Origin::newest(Origin::all(&dir, set, Some(&cache)), lineage).map(|origin| origin.version);
        fs::create_dir(&dir).unwrap();
        assert_eq!(version("app", Some(1)), None);

        origin(7, Some(1)).record_for_copy(&dir, Some(&cache)).unwrap();
        assert_eq!([version("app", Some(1)), version("app", Some(2)), version("db", Some(1))], [Some(7), None, None]);
        fs::rename(&dir, temp.path().join("moved")).unwrap();
        fs::create_dir(&dir).unwrap();
        assert_eq!(version("app", Some(1)), None, "a checkout has replaced the copy");

        // A member's directory is replaced by each version, and its publisher may be ahead of it.
        origin(0, None).record_if_missing(&dir).unwrap();
        assert_eq!(version("app", Some(1)), Some(0));
        origin(8, Some(1)).record_for_member(&dir).unwrap();
        origin(0, None).record_if_missing(&dir).unwrap_err();
        origin(9, Some(1)).record_for_copy(&dir, Some(&cache)).unwrap();
        fs::remove_dir(&dir).unwrap();
        fs::create_dir(&dir).unwrap();
        assert_eq!(version("app", Some(1)), Some(9));
    }
}
