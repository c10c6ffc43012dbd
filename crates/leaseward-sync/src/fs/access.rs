//! Carries a member's ACLs and `security.*` attributes over to the inode that replaces a file or directory.
//!
//! Invariants:
//! - The attributes belong to a path. A replacement gets the ACL of that path, and no other.
//! - Attributes that vouch for content, such as file capabilities, never pass to new content.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::fd::AsFd;
use std::path::Path;

use rustix::fs::{Mode, Stat, XattrFlags, fchmod, fremovexattr, fsetxattr};
use rustix::io::Errno;

use super::acl::{ACCESS, Acl, DEFAULT};
use super::dir::{Dir, Kind, Parents, is_unreachable, kind};
use super::xattr;
use crate::error::{Result, at};

/// The kernel also drops or recomputes these when a file is written.
const BOUND_TO_CONTENT: [&str; 3] = ["security.capability", "security.ima", "security.evm"];

/// The ACLs and security labels of one inode.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct LocalAccess(BTreeMap<String, Vec<u8>>);

impl LocalAccess {
    pub(crate) fn read(file: impl AsFd, path: &Path) -> Result<Self> {
        let mut attributes = BTreeMap::new();
        for name in xattr::list(&file, path)?.split(|byte| *byte == 0).flat_map(std::str::from_utf8) {
            if [ACCESS, DEFAULT].contains(&name) || name.starts_with("security.") && !BOUND_TO_CONTENT.contains(&name) {
                attributes.extend(xattr::get(&file, name, path)?.map(|value| (name.to_owned(), value)));
            }
        }
        Ok(Self(attributes))
    }

    /// Returns the attributes at `path` below `root`, if a readable inode of this kind is there.
    pub(crate) fn at(root: &Dir, path: &str, expected_kind: Kind) -> Result<Option<Self>> {
        let attributes = Parents::new(root).resolve(path).and_then(|(dir, name)| {
            let stat = dir.stat(name)?.filter(|stat| kind(stat) == expected_kind);
            stat.map(|_| Self::read(dir.file(name)?, &dir.path().join(name))).transpose()
        });
        match attributes {
            Err(error) if is_unreachable(&error) => Ok(None),
            result => result,
        }
    }

    /// Returns the attributes for a file that is written elsewhere and then renamed to `path`: those of the file that
    /// it replaces, or else the default ACL of the nearest directory.
    pub(crate) fn for_file(root: &Dir, path: &str) -> Result<Self> {
        if let Some(replaced) = Self::at(root, path, Kind::File)? {
            return Ok(replaced);
        }
        for ancestor in path.rmatch_indices('/').map(|(end, _)| &path[..end]).chain(["."]) {
            if let Some(Self(attributes)) = Self::at(root, ancestor, Kind::Directory)? {
                let acl = attributes.get(DEFAULT).map(|acl| (ACCESS.to_owned(), Acl::decode(acl).inherited().encode()));
                return Ok(Self(acl.into_iter().collect()));
            }
        }
        Ok(Self::default())
    }

    pub(crate) fn has_acl(&self) -> bool {
        self.0.contains_key(ACCESS) || self.0.contains_key(DEFAULT)
    }

    /// Gives these attributes to an inode whose mode will be `mode`. Returns whether it had others.
    pub(crate) fn apply_to(&self, file: impl AsFd, mode: u32, path: &Path) -> Result<bool> {
        let Self(present) = Self::read(&file, path)?;
        if present == self.0 {
            return Ok(false);
        }

        // The new inode may have inherited an ACL that the replaced inode did not have.
        for name in [ACCESS, DEFAULT] {
            if present.contains_key(name) && !self.0.contains_key(name) {
                fremovexattr(&file, name).map_err(at("remove the inherited ACL of", path))?;
            }
        }

        for (name, value) in self.0.iter().filter(|(name, value)| present.get(*name) != Some(*value)) {
            let set = |value: &[u8]| fsetxattr(&file, name.as_str(), value, XattrFlags::empty());
            match name.as_str() {
                ACCESS => {
                    // An ACL includes the mode, and the old mode must not apply to the new content even briefly.
                    let mut acl = Acl::decode(value);
                    acl.set_mode(mode);
                    set(&acl.encode()).map_err(at("keep the ACL of", path))?;
                }
                DEFAULT => set(value).map_err(at("keep the default ACL of", path))?,
                _ => match set(value) {
                    Err(error @ (Errno::PERM | Errno::ACCESS | Errno::NOTSUP)) => {
                        tracing::warn!(path = %path.display(), attribute = %name, %error,
                            "cannot keep a security attribute; allow the agent to set it, or set it in the reload hook");
                    }
                    done => done.map_err(at("keep the security attributes of", path))?,
                },
            }
        }
        Ok(true)
    }
}

/// Gives an inode a version's mode, without disabling the entries of its ACL.
pub(crate) fn set_mode(file: impl AsFd, mode: u32, path: &Path) -> Result<()> {
    let mode = Acl::of(&file, path)?.map_or(mode, |mut acl| acl.set_mode(mode));
    fchmod(&file, Mode::from_raw_mode(mode)).map_err(at("set the mode of", path))
}

/// Returns whether a file or directory has a version's mode, apart from the mask of its ACL.
pub(crate) fn has_mode((dir, name): (&Dir, &OsStr), stat: &Stat, mode: u32) -> bool {
    let actual = stat.st_mode & 0o7777;
    let acl = || Acl::of(dir.file(name).ok()?, dir.path()).ok()?;
    actual == mode || acl().is_some_and(|acl| acl.effective_mode(actual) == mode)
}

#[cfg(test)]
#[path = "access_tests.rs"]
mod tests;
