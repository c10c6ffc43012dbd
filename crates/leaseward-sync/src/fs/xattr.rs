//! Reads and writes the `user.*` extended attributes of files, for sets that preserve them.
//!
//! Invariants:
//! - Attributes are set only on a new inode before it is live, never on one shared with another version.
//! - Writing them to a file system without support is an error.
//!
//! System attributes (`security.*`, `trusted.*`, ACLs) belong to the machine and are not synced. Nor are attributes of
//! directories and links.

use std::fs::File;
use std::os::fd::AsFd;
use std::path::Path;

use leaseward_state::config::Xattrs;
use rustix::fs::{XattrFlags, fgetxattr, flistxattr, fsetxattr};
use rustix::io::Errno;

use crate::error::{Error, Result, at};
use crate::fs::dir::Dir;
use crate::limits::{XATTR_BYTES_MAX, XATTR_LIST_BYTES_MAX, XATTRS_MAX};

/// The namespace of the synced attributes.
const USER: &str = "user.";

/// Returns the names of all attributes of an inode, separated by NUL.
pub(super) fn list(file: impl AsFd, path: &Path) -> Result<Vec<u8>> {
    let mut list = Vec::with_capacity(XATTR_LIST_BYTES_MAX);
    match flistxattr(file, rustix::buffer::spare_capacity(&mut list)) {
        Ok(_) | Err(Errno::NOTSUP) => Ok(list),
        Err(error) => Err(at("list the attributes of", path)(error)),
    }
}

/// Returns one attribute of any size, if the inode has it.
pub(super) fn get(file: impl AsFd, name: &str, path: &Path) -> Result<Option<Vec<u8>>> {
    let read = |value: &mut [u8]| fgetxattr(&file, name, value);
    // Most inodes lack it, which needs no buffer to find out. The kernel limits a value as it does the list.
    let value = read(&mut []).and_then(|_| {
        let mut value = vec![0; XATTR_LIST_BYTES_MAX];
        let size = read(&mut value)?;
        Ok(value[..size].to_vec())
    });
    match value {
        Err(Errno::NODATA | Errno::NOTSUP) => Ok(None),
        value => value.map(Some).map_err(at("read an attribute of", path)),
    }
}

/// Returns the `user.*` attributes of a file. Empty if the file system does not support them.
pub(crate) fn read(file: &File, path: &Path) -> Result<Xattrs> {
    let list = list(file, path)?;
    let mut xattrs = Xattrs::new();
    for name in list.split(|byte| *byte == 0).filter(|name| name.starts_with(USER.as_bytes())) {
        let name =
            std::str::from_utf8(name).map_err(|_| Error::illegal(path, "an extended attribute name is not UTF-8"))?;
        let mut value = Vec::with_capacity(XATTR_BYTES_MAX + 1);
        match fgetxattr(file, name, rustix::buffer::spare_capacity(&mut value)) {
            Ok(_) => xattrs.insert(name.to_owned(), value),
            // The attribute was removed after the listing.
            Err(Errno::NODATA) => continue,
            Err(Errno::RANGE) => return Err(limit_error(path)),
            Err(error) => return Err(at("read an attribute of", path)(error)),
        };
    }
    Ok(xattrs)
}

/// Gives a fresh file its attributes.
pub(crate) fn write(file: &File, xattrs: &Xattrs, path: &Path) -> Result<()> {
    for (name, value) in xattrs {
        match fsetxattr(file, name.as_str(), value, XattrFlags::empty()) {
            Ok(()) => {}
            Err(Errno::NOTSUP) => return Err(Error::NoXattrs { path: path.to_owned() }),
            Err(error) => return Err(at("set an attribute of", path)(error)),
        }
    }
    Ok(())
}

/// Gives a copy of unchanged content all attributes of the original that this user may set, including capabilities.
pub(crate) fn keep_all(original: &File, copy: &File, path: &Path) -> Result<()> {
    for name in list(original, path)?.split(|byte| *byte == 0).flat_map(std::str::from_utf8) {
        if !name.is_empty()
            && let Some(value) = get(original, name, path)?
            && let Err(error) = fsetxattr(copy, name, &value, XattrFlags::empty())
        {
            tracing::debug!(path = %path.display(), attribute = name, %error, "cannot keep an attribute");
        }
    }
    Ok(())
}

/// Gives the file at `to` the attributes of the one at `from`.
///
/// # Errors
/// [`Error::NoXattrs`] if `from` has attributes and the file system of `to` does not support them; [`Error::Io`].
pub fn copy_xattrs(from: &Path, to: &Path) -> Result<()> {
    let open = |path: &Path| File::open(path).map_err(at("open", path));
    write(&open(to)?, &read(&open(from)?, from)?, to)
}

/// Sets attributes on the file at `path` below `root`, without following symbolic links.
///
/// # Errors
/// [`Error::IllegalTree`] for attributes that no version may have; [`Error::NoXattrs`] if the file system does not
/// support them; [`Error::Io`].
pub fn write_xattrs(root: &Path, path: &str, xattrs: &Xattrs) -> Result<()> {
    if xattrs.is_empty() {
        return Ok(());
    }
    check(path, xattrs)?;
    write(&Dir::open(root)?.file(path)?, xattrs, &root.join(path))
}

/// Checks that a version may have these attributes on a file.
pub(crate) fn check(path: &str, xattrs: &Xattrs) -> Result<()> {
    if xattrs.is_empty() || xattrs.keys().any(|name| name.len() <= USER.len() || !name.starts_with(USER)) {
        return Err(Error::illegal(path, "only attributes whose names begin with `user.` are supported"));
    }
    let bytes: usize = xattrs.iter().map(|(name, value)| name.len() + value.len()).sum();
    if xattrs.len() > XATTRS_MAX || bytes > XATTR_BYTES_MAX || xattrs.keys().any(|name| name.contains('\0')) {
        return Err(limit_error(Path::new(path)));
    }
    Ok(())
}

fn limit_error(path: &Path) -> Error {
    let reason =
        format!("extended attributes are limited to {XATTRS_MAX} per file and {XATTR_BYTES_MAX} bytes in total");
    Error::illegal(path, reason)
}

#[cfg(test)]
#[path = "xattr_tests.rs"]
mod tests;
