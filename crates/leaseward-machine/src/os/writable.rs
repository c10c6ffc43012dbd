//! Finds out whether a user can change what a path leads to.
//!
//! Invariant: the walk goes down from the root, and stops at the first thing that the user can change. So the user
//! cannot alter the answer, during the walk or after it.

use std::fs::{
    Metadata, {self},
};
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

use leaseward_os::Credentials;

/// The kernel follows no more links in one path.
const LINKS_MAX: usize = 40;

/// Returns the first directory, link or file on the way to an absolute path that `user` can write or replace. A name
/// that is missing counts, because the user may be about to create it.
pub(super) fn first_writable(path: &Path, user: &Credentials) -> Option<PathBuf> {
    let (mut reached, mut rest, mut links) = (PathBuf::new(), path.to_owned(), 0);
    loop {
        let mut components = rest.components();
        match components.next()? {
            Component::ParentDir => drop(reached.pop()),
            Component::CurDir => {}
            name => reached.push(name),
        }
        rest = components.as_path().to_owned();

        let Some(found) = fs::symlink_metadata(&reached).ok().filter(|it| !can_write(&reached, it, user)) else {
            return Some(reached);
        };
        if found.is_symlink() {
            links += 1;
            let Some(target) = fs::read_link(&reached).ok().filter(|_| links <= LINKS_MAX) else {
                return Some(reached);
            };
            reached.pop();
            rest = target.join(rest);
        }
    }
}

fn can_write(path: &Path, found: &Metadata, user: &Credentials) -> bool {
    if found.uid() == user.uid.as_raw() {
        return true;
    }
    // The mode of a link means nothing. In a sticky directory, only the owner of an entry can replace it.
    if found.is_symlink() || found.is_dir() && found.mode() & 0o1000 != 0 {
        return false;
    }
    // With an ACL, the group's bits are the most that any named user or group may do.
    let has_acl = || rustix::fs::getxattr(path, "system.posix_acl_access", &mut [0_u8; 0]).is_ok();
    found.mode() & 0o002 != 0 || found.mode() & 0o020 != 0 && (user.is_in_group(found.gid()) || has_acl())
}
