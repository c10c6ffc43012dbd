//! Lists a directory tree with several threads, to reduce publish latency.
//!
//! Invariants:
//! - The same tree gives the same list or error, regardless of thread timing.
//! - Links are not followed.
//! - Depth, paths and threads are bounded, and each thread has one directory open.

use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

use rustix::fs::Stat;

use crate::error::{Error, Result};
use crate::fs::dir::{Dir, Kind, kind};
use crate::limits::{DEPTH_MAX, ENTRIES_MAX};
use crate::parallel::THREADS;

/// A path and its metadata, boxed to keep sorting cheap.
type ListedPath = (String, Box<Stat>);

/// The work queue and the results, shared by the threads.
#[derive(Default)]
struct Shared {
    /// Directories to list, with their depths. They are not open, because there may be more than the descriptor limit.
    waiting: Vec<(String, usize)>,
    /// The number of threads that are listing a directory and may add more.
    busy: usize,
    entries: Vec<ListedPath>,
    /// The failure in the directory with the smallest path.
    failed: Option<(String, Error)>,
}

/// Returns whether to include a path.
type PathFilter<'a> = dyn Fn(&str) -> bool + Sync + 'a;

struct Listing<'a> {
    root: &'a Dir,
    is_included: &'a PathFilter<'a>,
    max_paths: usize,
    shared: Mutex<Shared>,
    changed: Condvar,
}

/// Returns the paths below `root` that `is_included` accepts, in ascending order, each with its metadata.
///
/// # Errors
/// [`Error::IllegalTree`] for names that are not UTF-8 and trees that are too deep, [`Error::TooLarge`],
/// [`Error::Changed`], [`Error::Io`].
pub(crate) fn list(root: &Dir, is_included: &PathFilter<'_>) -> Result<Vec<ListedPath>> {
    list_at_most(ENTRIES_MAX, root, is_included)
}

fn list_at_most(max_paths: usize, root: &Dir, is_included: &PathFilter<'_>) -> Result<Vec<ListedPath>> {
    let shared = Mutex::new(Shared { waiting: vec![(String::new(), 0)], ..Shared::default() });
    let listing = Listing { root, is_included, max_paths, shared, changed: Condvar::new() };
    std::thread::scope(|scope| {
        for _ in 1..*THREADS {
            scope.spawn(|| listing.work());
        }
        listing.work();
    });
    let Shared { mut entries, failed, .. } = listing.shared.into_inner().unwrap_or_else(PoisonError::into_inner);

    // Check the limit first: the thread that hits it abandons the queue, so `failed` would depend on timing.
    if entries.len() > max_paths {
        return Err(Error::TooLarge { what: "paths in a set", size: max_paths as u64 + 1, limit: max_paths as u64 });
    }
    if let Some((_, error)) = failed {
        return Err(error);
    }
    // Sort by whole path: `a-b` comes between `a` and `a/b`. Each directory is already sorted, which this sort
    // exploits.
    entries.sort_by(|(one, _), (other, _)| one.cmp(other));
    Ok(entries)
}

impl Listing<'_> {
    fn shared(&self) -> MutexGuard<'_, Shared> {
        self.shared.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Lists directories until none is left.
    fn work(&self) {
        loop {
            let mut shared = self.shared();
            let (path, depth) = loop {
                match shared.waiting.pop() {
                    Some(next) => break next,
                    None if shared.busy == 0 => return,
                    None => shared = self.changed.wait(shared).unwrap_or_else(PoisonError::into_inner),
                }
            };
            shared.busy += 1;
            drop(shared);

            let (mut entries, mut subdirectories) = (Vec::new(), Vec::new());
            let done = list_directory(self, &path, depth, &mut entries, &mut subdirectories);

            let mut shared = self.shared();
            shared.busy -= 1;
            shared.entries.append(&mut entries);
            let wakes = !subdirectories.is_empty() || shared.busy == 0;
            match done {
                _ if shared.entries.len() > self.max_paths => shared.waiting.clear(),
                // Continue even after a failure: a smaller path may also fail, or the limit may be exceeded.
                Ok(()) => shared.waiting.append(&mut subdirectories),
                Err(error) if shared.failed.as_ref().is_none_or(|(first, _)| path < *first) => {
                    shared.failed = Some((path, error));
                }
                Err(_) => {}
            }
            drop(shared);
            if wakes {
                self.changed.notify_all();
            }
        }
    }
}

/// Lists one directory.
fn list_directory(
    Listing { root, is_included, .. }: &Listing<'_>,
    parent_path: &str,
    depth: usize,
    entries: &mut Vec<ListedPath>,
    subdirectories: &mut Vec<(String, usize)>,
) -> Result<()> {
    let opened = if parent_path.is_empty() { None } else { Some(root.child(parent_path)?) };
    let dir = opened.as_ref().unwrap_or(root);
    for name in dir.names()? {
        let part = name.to_str().ok_or_else(|| Error::illegal(dir.path().join(&name), "the name is not UTF-8"))?;
        let path = if parent_path.is_empty() { part.to_owned() } else { [parent_path, part].join("/") };
        // An excluded directory is not entered: it may be unreadable, or change all the time.
        if !is_included(&path) {
            continue;
        }
        let stat = dir.stat(&name)?.ok_or_else(|| Error::Changed { path: dir.path().join(&name) })?;
        if kind(&stat) == Kind::Directory {
            if depth + 1 >= DEPTH_MAX {
                let reason = format!("the path is more than {DEPTH_MAX} directories deep");
                return Err(Error::illegal(dir.path().join(&name), reason));
            }
            subdirectories.push((path.clone(), depth + 1));
        }
        entries.push((path, Box::new(stat)));
    }
    Ok(())
}

#[cfg(test)]
#[path = "listing_tests.rs"]
mod tests;
