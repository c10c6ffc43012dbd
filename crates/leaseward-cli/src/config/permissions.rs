//! Tells a publisher when a version gives more users access to a file.
//!
//! Invariant: nothing here fails a publish, because a script has to keep working.

use std::collections::BTreeSet;
use std::path::Path;

use leaseward_http::model::{FileChange, FileDiff, FileEntry, FileKind};
use leaseward_sync::internal::{narrowed_mode, private_mode};

use super::checks::format_paths;
use crate::output::printer::note;

/// A source whose own mode keeps files private. A version does not store that mode.
pub(super) struct PrivateSource {
    /// How the user knows the source, with its mode.
    pub(super) description: String,
    /// The files that every user can read in the version.
    pub(super) readable: BTreeSet<String>,
}

fn octal(mode: Option<&String>) -> Option<u32> {
    u32::from_str_radix(mode?, 8).ok()
}

pub(super) fn mode_of(entry: &FileEntry) -> Option<u32> {
    octal(entry.mode.as_ref())
}

/// Returns the files of a listing that every user can read.
pub(super) fn readable_in(entries: &[FileEntry]) -> BTreeSet<String> {
    let lacks = |entry: &FileEntry, bit: u32| mode_of(entry).is_some_and(|mode| mode & bit == 0);
    let closed = entries.iter().filter(|entry| entry.kind == FileKind::Directory && lacks(entry, 0o001));
    let closed: BTreeSet<&Path> = closed.map(|entry| Path::new(&entry.path)).collect();
    let files = entries.iter().filter(|entry| entry.kind == FileKind::File && !lacks(entry, 0o004));
    let reachable = files.filter(|entry| !Path::new(&entry.path).ancestors().any(|above| closed.contains(above)));
    reachable.map(|entry| entry.path.clone()).collect()
}

/// Warns that these world-writable paths are published with narrower modes.
pub(super) fn warn_about_narrowed(set: &str, paths: &[impl std::borrow::Borrow<str>], option: &str) {
    if !paths.is_empty() {
        note!(
            "warning: {set}: world-writable paths are published without write permission for group and others: {}; to \
             keep their modes, use {option}",
            format_paths(paths)
        );
    }
}

/// Warns about the paths that `changes` open to more users.
pub(super) fn warn_about_access(set: &str, changes: &[FileDiff], source: Option<&PrivateSource>) {
    let (mut widened, mut exposed) = (Vec::new(), Vec::new());
    for FileDiff { path, old, new, .. } in changes {
        let Some((new, mode)) = new.as_ref().and_then(|new| Some((new, mode_of(new)?))) else { continue };
        let before = old.as_ref().filter(|old| old.kind == new.kind).and_then(mode_of);
        // Making a file executable gives no access to its content.
        let access = if new.kind == FileKind::Directory { 0o077 } else { 0o066 };
        if let Some(before) = before.filter(|before| mode & !before & access != 0) {
            widened.push(format!("{path} ({before:o} → {mode:o})"));
        }
        if source.is_some_and(|source| source.readable.contains(path)) && before.is_none_or(|old| old & 0o004 == 0) {
            exposed.push(path.as_str());
        }
    }

    if !widened.is_empty() {
        note!("warning: {set}: this version has wider modes: {}", format_paths(&widened));
    }
    if let Some(source) = source {
        warn_about_exposed(set, &source.description, &exposed);
    }
}

fn warn_about_exposed(set: &str, source: &str, paths: &[&str]) {
    if !paths.is_empty() {
        note!(
            "warning: {set}: {source}, but a version does not store that mode, so these files are readable with any \
             token and by the users of each member: {}; to keep a file private, run `chmod o-r` on it",
            format_paths(paths)
        );
    }
}

/// Returns the mode for a file that `put` adds from `source`, whose own is `mode`.
pub(super) fn mode_of_new_file(set: &str, path: &str, source: &Path, mode: u32) -> u32 {
    if narrowed_mode(mode) != mode {
        warn_about_narrowed(set, &[path], &format!("--mode {mode:o}"));
    }
    if let Some(directory) = source.canonicalize().ok().as_deref().and_then(Path::parent)
        && let Some(private) = private_mode(directory).filter(|_| mode & 0o004 != 0)
    {
        warn_about_exposed(set, &format!("{} has mode {private:o}", directory.display()), &[path]);
    }
    narrowed_mode(mode)
}

/// Warns about files that the user makes world-writable on purpose.
pub(super) fn warn_about_given_modes(set: &str, changes: &[FileChange]) {
    let open = changes.iter().filter(|change| octal(change.mode.as_ref()).is_some_and(|mode| mode & 0o002 != 0));
    let paths: Vec<_> = open.map(|change| change.path.as_str()).collect();
    if !paths.is_empty() {
        note!("warning: {set}: every user of every member can write to {}", format_paths(&paths));
    }
}
