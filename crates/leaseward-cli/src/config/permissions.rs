//! Chooses the mode of a file that `put` reads, and tells a publisher about modes that change.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use leaseward_http::model::{FileChange, FileDiff, FileEntry, FileKind};
use leaseward_state::Code;
use leaseward_sync::{mode_within, narrowed_mode};

use super::checks::format_paths;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::note;

fn octal(mode: Option<&String>) -> Option<u32> {
    u32::from_str_radix(mode?, 8).ok()
}

pub(super) fn mode_of(entry: &FileEntry) -> Option<u32> {
    octal(entry.mode.as_ref())
}

/// Returns whether every user can read a file of a listing.
fn is_readable(entries: &[FileEntry], path: &str) -> bool {
    let is_open = |entry: &FileEntry| {
        let bit = if entry.kind == FileKind::Directory { 0o001 } else { 0o004 };
        mode_of(entry).is_none_or(|mode| mode & bit != 0)
    };
    entries.iter().filter(|entry| Path::new(path).starts_with(&entry.path)).all(is_open)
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
pub(super) fn warn_about_access(set: &str, changes: &[FileDiff]) {
    let mut widened = Vec::new();
    for FileDiff { path, old, new, .. } in changes {
        let Some((new, mode)) = new.as_ref().and_then(|new| Some((new, mode_of(new)?))) else { continue };
        let before = old.as_ref().filter(|old| old.kind == new.kind).and_then(mode_of);
        // Making a file executable gives no access to its content.
        let access = if new.kind == FileKind::Directory { 0o077 } else { 0o066 };
        if let Some(before) = before.filter(|before| mode & !before & access != 0) {
            widened.push(format!("{path} ({before:o} → {mode:o})"));
        }
    }

    if !widened.is_empty() {
        note!("warning: {set}: this version has wider modes: {}", format_paths(&widened));
    }
}

/// Returns the mode with which `put` stores `source`, whose own is `mode`, at `path` among the set's `entries`. `None`
/// keeps the mode of the file that is there.
///
/// # Errors
/// If the source is private, and every user can read the file that it replaces.
pub(super) fn mode_for_put(
    (set, entries): (&str, &[FileEntry]),
    path: &str,
    source: &Path,
    mode: u32,
) -> Result<Option<u32>, Diagnostic> {
    let directory = source.canonicalize().ok().and_then(|source| source.parent()?.metadata().ok());
    let kept = mode_within(narrowed_mode(mode), directory.map_or(0o700, |directory| directory.mode()));

    if let Some(old) = entries.iter().find(|entry| entry.path == path && entry.kind == FileKind::File) {
        if kept & 0o004 != 0 || !is_readable(entries, path) {
            return Ok(None);
        }
        let source = source.display();
        let message = format!("{source} or its directory is private, but every user can read {path} in {set}");
        return Err(Diagnostic::new(Code::Invalid, message)
            .hint(format!(
                "--mode {:o}      keep it readable, for a program under another user",
                mode_of(old).unwrap_or(0o644)
            ))
            .hint(format!("--mode {kept:o}      make it private")));
    }

    if kept != narrowed_mode(mode) {
        note!(
            "{set}: the directory of {} is private, so {path} gets mode {kept:o}; for a program under another user, \
             pass --mode {:o}",
            source.display(),
            narrowed_mode(mode)
        );
    } else if kept != mode {
        warn_about_narrowed(set, &[path], &format!("--mode {mode:o}"));
    }
    Ok(Some(kept))
}

/// Warns about files that the user makes world-writable on purpose.
pub(super) fn warn_about_given_modes(set: &str, changes: &[FileChange]) {
    let open = changes.iter().filter(|change| octal(change.mode.as_ref()).is_some_and(|mode| mode & 0o002 != 0));
    let paths: Vec<_> = open.map(|change| change.path.as_str()).collect();
    if !paths.is_empty() {
        note!("warning: {set}: every user of every member can write to {}", format_paths(&paths));
    }
}
