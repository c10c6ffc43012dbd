//! `leaseward config diff`: compares two versions of a set, or a version with the files on a member.
//!
//! Invariant: the lines of an owner-only or encrypted file are never shown.

use std::collections::BTreeMap;
use std::path::Path;

use leaseward_http::model::{ConfigDiff, FileDiff, FileDiffKind, FileEntry, FileKind, MemberFiles, entries};
use leaseward_state::text::counted;
use leaseward_sync::format::secret::is_sealed;
use leaseward_sync::patterns::{Excludes, Patterns};
use serde_json::json;

use super::contents::file;
use super::local_files::refused;
use super::query::{newest, policy};
use super::render;
use crate::api::route::Route;
use crate::output::diagnostic::Diagnostic;
use crate::output::escape;
use crate::output::printer::{self, Output, column, field, line, note};
use crate::session::Session;

/// The size of the largest file that is compared by line. The comparison needs over three times that much memory.
const COMPARED_BYTES_MAX: u64 = 16 << 20;

/// Returns the exit code.
pub(super) async fn of_versions(
    session: &Session,
    set: &str,
    from: u64,
    to: Option<u64>,
    exclude: &[String],
) -> Result<u8, Diagnostic> {
    let excludes = Excludes::new(&[], exclude).map_err(refused)?;
    let to = newest(session, set, to).await?;
    let mut diff: ConfigDiff = session.api.get(Route::set(set)?.then("diff").with("from", from).with("to", to)).await?;
    diff.files.retain(|changed| is_included(changed, &excludes));

    if matches!(session.output, Output::Table | Output::Wide) {
        let old = async |entry: &FileEntry| file(session, set, from, entry).await;
        print(&diff.files, old, async |entry: &FileEntry| file(session, set, to, entry).await).await?;
    } else {
        printer::object(&session.output, &diff, &[column("PATH", |diff| field(diff, "files.path"))])?;
    }
    Ok(u8::from(!diff.files.is_empty()))
}

/// Shows how a member's files differ from a version, by default its live one. Returns the exit code.
pub(super) async fn with_member(
    session: &Session,
    set: &str,
    machine: &str,
    from: Option<u64>,
    exclude: &[String],
) -> Result<u8, Diagnostic> {
    let excludes = Excludes::new(&[], exclude).map_err(refused)?;
    // Validates the name.
    Route::machine(machine)?;
    let route = || Ok::<_, Diagnostic>(Route::set(set)?.then("members").then(machine).then("files"));
    let on_disk: MemberFiles = session.api.get(route()?).await?;
    // A member that has no version yet is compared with the one that it should have.
    let from = newest(session, set, from.or(Some(on_disk.applied).filter(|applied| *applied > 0))).await?;

    let policy = policy(session, set).await?;
    let installed = render::as_installed(session, (set, from), &policy, machine).await?;
    let ignore = Patterns::new(&policy.ignore).map_err(refused)?;
    let mut published = entries(&installed.manifest);
    published.retain(|entry| !ignore.ignores(&entry.path));
    let mut files = differences(&published, &on_disk.entries);
    files.retain(|changed| is_included(changed, &excludes));

    if !matches!(session.output, Output::Table | Output::Wide) {
        let diff = json!({ "set": set, "from": from, "machine": machine, "files": files });
        printer::object(&session.output, &diff, &[column("PATH", |diff| field(diff, "files.path"))])?;
    } else if files.is_empty() {
        note!("✓ the files on {machine} match {set} v{from}");
    } else {
        note!("{set} v{from} → the files on {machine}");
        let old = async |entry: &FileEntry| render::installed_file(session, &installed, &entry.path).await;
        let new =
            async |entry: &FileEntry| session.api.get_bytes(entry.path.split('/').fold(route()?, Route::then)).await;
        print(&files, old, new).await?;
    }
    Ok(u8::from(!files.is_empty()))
}

fn is_included(changed: &FileDiff, excludes: &Excludes) -> bool {
    changed
        .old
        .iter()
        .chain(&changed.new)
        .any(|entry| !excludes.matches(&entry.path, entry.kind == FileKind::Directory))
}

/// Returns the paths that differ between two listings, ascending.
pub(super) fn differences(old: &[FileEntry], new: &[FileEntry]) -> Vec<FileDiff> {
    let mut pairs = BTreeMap::<&str, (Option<&FileEntry>, Option<&FileEntry>)>::new();
    old.iter().for_each(|entry| pairs.entry(&entry.path).or_default().0 = Some(entry));
    new.iter().for_each(|entry| pairs.entry(&entry.path).or_default().1 = Some(entry));

    let is_private_directory = |path: &Path| {
        let pair = path.to_str().and_then(|path| pairs.get(path));
        pair.is_some_and(|(old, new)| old.iter().chain(new).any(|entry| is_private(entry)))
    };
    let changed = pairs.iter().filter(|(_, (old, new))| old != new).map(|(path, (old, new))| FileDiff {
        path: (*path).to_owned(),
        kind: match (old, new) {
            (None, _) => FileDiffKind::Added,
            (_, None) => FileDiffKind::Removed,
            _ => FileDiffKind::Changed,
        },
        old: old.cloned(),
        new: new.cloned(),
        in_private_directory: Path::new(path).ancestors().skip(1).any(is_private_directory),
    });
    changed.collect()
}

pub(super) fn letter(kind: FileDiffKind) -> char {
    match kind {
        FileDiffKind::Added => 'A',
        FileDiffKind::Removed => 'D',
        FileDiffKind::Changed => 'M',
    }
}

/// Prints each change with its lines. The two functions return the content of an old and of a new file.
async fn print(
    files: &[FileDiff],
    old_content: impl AsyncFn(&FileEntry) -> Result<Vec<u8>, Diagnostic>,
    new_content: impl AsyncFn(&FileEntry) -> Result<Vec<u8>, Diagnostic>,
) -> Result<(), Diagnostic> {
    for changed in files {
        let path = &changed.path;
        let modes = match (&changed.old, &changed.new) {
            (Some(old), Some(new)) if old.mode != new.mode => {
                format!("  {} → {}", old.mode.as_deref().unwrap_or("-"), new.mode.as_deref().unwrap_or("-"))
            }
            _ => String::new(),
        };
        line(&format!("{} {path}{modes}", letter(changed.kind)));
        for (sign, entry) in [('-', &changed.old), ('+', &changed.new)] {
            if let Some(target) = entry.as_ref().and_then(|entry| entry.target.as_ref()) {
                line(&format!("  {sign} link to {target}"));
            }
        }

        let [old, new] =
            [&changed.old, &changed.new].map(|entry| entry.as_ref().filter(|it| it.kind == FileKind::File));
        let [before, now] = [old, new].map(|entry| entry.and_then(|entry| entry.size).unwrap_or(0));
        if old.and_then(|old| old.digest.as_ref()) == new.and_then(|new| new.digest.as_ref()) {
            continue;
        }
        if changed.in_private_directory || changed.old.iter().chain(&changed.new).any(is_private) {
            line(&format!("  {path} changed (readable only by its owner; diff hidden)"));
        } else if before.max(now) > COMPARED_BYTES_MAX {
            line(&format!("  {path} is too large to compare: {now} bytes, {before} bytes before"));
        } else {
            let old = if let Some(old) = old { old_content(old).await? } else { Vec::new() };
            let new = if let Some(new) = new { new_content(new).await? } else { Vec::new() };
            printer::content(text_diff(path, &old, &new).as_bytes());
        }
    }
    Ok(())
}

/// Returns whether a file or directory is owner-only. Such content is shown only on request.
pub(super) fn is_private(entry: &FileEntry) -> bool {
    let mode = entry.mode.as_deref().and_then(|mode| u32::from_str_radix(mode, 8).ok());
    mode.is_some_and(|mode| mode & 0o077 == 0)
}

/// Returns the diff of two texts. For secrets and binary files, it says only that they differ.
pub(super) fn text_diff(path: &str, old: &[u8], new: &[u8]) -> String {
    let path = escape::line(path);
    if is_sealed(old) || is_sealed(new) {
        return format!("  {path} is encrypted: changed\n");
    }
    match (std::str::from_utf8(old), std::str::from_utf8(new)) {
        (Ok(old), Ok(new)) => {
            crate::output::line_diff(old, new).unified_diff().context_radius(2).missing_newline_hint(false).to_string()
        }
        _ => format!("  {path} is not text: {}, {} before\n", counted(new.len(), "byte"), counted(old.len(), "byte")),
    }
}
