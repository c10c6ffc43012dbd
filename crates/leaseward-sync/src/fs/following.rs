//! Lists a directory tree as it appears when its symbolic links are followed.
//!
//! Invariants:
//! - Each link is resolved once, so a file's metadata and content come from the same target.
//! - A link that dangles or loops is an error. Skipping it would delete its file on every member.
//! - Depth and paths are bounded.

use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::Stat;
use rustix::io::Errno;

use crate::error::{Error, Result, at};
use crate::fs::dir::{Dir, Kind, kind};
use crate::limits::{DEPTH_MAX, ENTRIES_MAX};

/// An entry of the tree. It is never a link.
#[derive(Debug)]
pub(crate) struct Followed {
    /// Its path in the set.
    pub(crate) path: String,
    /// Its absolute path, without links.
    pub(crate) real: PathBuf,
    pub(crate) stat: Stat,
    /// For a link: the mode bits that all directories above its target have, except those that are also above the link.
    pub(crate) guard: u32,
}

struct Walk<'a> {
    root: &'a Path,
    is_included: &'a dyn Fn(&str) -> bool,
    /// The real paths of the directories that are being listed, from the root down.
    open: Vec<PathBuf>,
    entries: Vec<Followed>,
}

/// Returns the paths below `root` that `is_included` accepts, in ascending order.
///
/// # Errors
/// [`Error::IllegalTree`] for links that dangle or loop, names that are not UTF-8 and trees that are too deep;
/// [`Error::TooLarge`], [`Error::Io`].
pub(crate) fn list(root: &Path, is_included: &dyn Fn(&str) -> bool) -> Result<Vec<Followed>> {
    let mut walk = Walk { root, is_included, open: Vec::new(), entries: Vec::new() };
    walk.directory("", &root.canonicalize().map_err(at("resolve", root))?)?;
    walk.entries.sort_by(|one, other| one.path.cmp(&other.path));
    Ok(walk.entries)
}

impl Walk<'_> {
    fn directory(&mut self, parent: &str, real_parent: &Path) -> Result<()> {
        if self.open.len() >= DEPTH_MAX {
            let reason = format!("the path is more than {DEPTH_MAX} directories deep");
            return Err(Error::illegal(self.root.join(parent), reason));
        }
        let names = Dir::open(real_parent)?.names()?;
        self.open.push(real_parent.to_owned());

        for name in names {
            let part = name.to_str().ok_or_else(|| Error::illegal(real_parent.join(&name), "the name is not UTF-8"))?;
            let path = if parent.is_empty() { part.to_owned() } else { [parent, part].join("/") };
            if !(self.is_included)(&path) {
                continue;
            }
            if self.entries.len() == ENTRIES_MAX {
                let limit = ENTRIES_MAX as u64;
                return Err(Error::TooLarge { what: "paths in a set", size: limit + 1, limit });
            }
            let entry = self.resolve(path, real_parent.join(&name))?;
            if kind(&entry.stat) == Kind::Directory {
                self.directory(&entry.path, &entry.real)?;
            }
            self.entries.push(entry);
        }

        self.open.pop();
        Ok(())
    }

    fn resolve(&self, path: String, found: PathBuf) -> Result<Followed> {
        let lstat = |path: &Path| rustix::fs::lstat(path).map_err(at("stat", path));
        let stat = lstat(&found)?;
        if kind(&stat) != Kind::Symlink {
            return Ok(Followed { path, real: found, stat, guard: 0o777 });
        }

        let (link, target) = (self.root.join(&path), found.read_link().map_err(at("read the link", &found))?);
        let refuse = |problem: &str| {
            Error::illegal(&link, format!("the link to {} {problem} (skip it with --exclude)", target.display()))
        };
        let real = found.canonicalize().map_err(|error: io::Error| match error.kind() {
            ErrorKind::NotFound | ErrorKind::NotADirectory => refuse("dangles: its target does not exist"),
            _ if Errno::from_io_error(&error) == Some(Errno::LOOP) => refuse("is part of a loop of links"),
            _ => Error::io("follow the link", &link, error),
        })?;
        if self.open.iter().any(|open| open.starts_with(&real)) {
            return Err(refuse("forms a loop: that directory contains the link"));
        }

        let mut guard = 0o777;
        for above in real.ancestors().skip(1).take_while(|above| !found.starts_with(above)) {
            guard &= above.metadata().map_err(at("stat", above))?.mode();
        }
        Ok(Followed { path, stat: lstat(&real)?, real, guard })
    }
}
