//! `leaseward config pull` and `verify`: export a version to a directory or tar file, or compare a directory with it.
//!
//! Invariants:
//! - An export has the version's extended attributes, or the command fails.
//! - Nothing is written outside the destination directory.

use std::collections::BTreeMap;
use std::io::Write;
use std::os::fd::AsFd as _;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use leaseward_http::model::{FileEntry, FileKind, ManifestListing};
use leaseward_os::spawn_blocking;
use leaseward_state::Code;
use leaseward_state::config::links::Links;
use leaseward_state::config::{BadPath, Manifest, ManifestEntry, ManifestNode, Xattrs};
use leaseward_state::text::counted;
use leaseward_sync::patterns::{Excludes, Patterns};
use leaseward_sync::{Origin, ScanRules, SourceTop, digest_of, narrowed_mode, write_xattrs};
use serde_json::json;

use super::contents::{Contents, read_key};
use super::local_files::{create_new, failed, refused, set_mode};
use super::query::{listing, newest, policy};
use super::secrets::check_version_key;
use super::{archive, origin, permissions};
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{
    Output, line, note, {self},
};
use crate::session::Session;
use crate::unfinished::TempPath;

/// Returns the extended attributes of a file as they were listed.
fn xattrs(entry: &FileEntry) -> Result<Xattrs, Diagnostic> {
    let decode = |(name, value): (&String, &String)| match BASE64_STANDARD.decode(value) {
        Ok(value) => Ok((name.clone(), value)),
        Err(error) => {
            Err(Diagnostic::new(Code::MalformedMessage, format!("{}: attribute {name}: {error}", entry.path)))
        }
    };
    entry.xattrs.iter().flatten().map(decode).collect()
}

pub(super) async fn pull(
    session: &Session,
    set: &str,
    to: Option<PathBuf>,
    tar: Option<PathBuf>,
    version: Option<u64>,
    key: Option<PathBuf>,
) -> Result<(), Diagnostic> {
    let version = newest(session, set, version).await?;
    let key = read_key(key)?;
    let listing = listing(session, set, version).await?;
    if let Err(refusal) = check_listing(&listing, Links::Inside) {
        let policy = policy(session, set).await.map_err(|_| refusal)?;
        check_listing(&listing, policy.links())?;
    }
    let contents = Contents::fetch(session, (set, version), &listing, key.as_ref());
    match (to, tar) {
        (Some(to), _) => {
            into_directory(&listing, &to, contents).await?;
            origin::record(&to, &Origin { set: set.to_owned(), version, lineage: session.api.lineage().await });
            note!("✓ {set} v{version} written to {}", to.display());
        }
        (None, Some(tar)) => {
            into_tar(&listing, &tar, contents).await?;
            note!("✓ {set} v{version} written to {}", tar.display());
        }
        (None, None) => {
            return Err(Diagnostic::new(Code::BadValue, "no destination specified").hint("--to DIR or --tar FILE"));
        }
    }
    Ok(())
}

/// Refuses what members also refuse: paths that leave the tree, directly or through a link, and modes that grant
/// privileges.
fn check_listing(listing: &ManifestListing, links: Links) -> Result<(), Diagnostic> {
    let node = |entry: &FileEntry| match entry.kind {
        FileKind::Directory => ManifestNode::Directory { mode: mode(entry) },
        FileKind::Symlink => ManifestNode::Symlink { target: entry.target.clone().unwrap_or_default() },
        // The content is verified when it is downloaded.
        FileKind::File => ManifestNode::File { mode: mode(entry), size: 0, digest: digest_of(&[]), chunks: Vec::new() },
    };
    let listed = |entry: &FileEntry| ManifestEntry { path: entry.path.clone(), node: node(entry) };
    let tree = Manifest { entries: listing.entries.iter().map(listed).collect(), ..Manifest::default() };
    let bad = |bad: BadPath| {
        Diagnostic::new(Code::UnusableEntry, bad.to_string())
            .hint("allow what the message names, or try another node with --addr")
    };
    tree.check_with(links).map_err(bad)
}

/// Writes a version into an empty or missing directory.
async fn into_directory(listing: &ManifestListing, to: &Path, contents: Contents<'_>) -> Result<(), Diagnostic> {
    match std::fs::read_dir(to).map(|mut exists| exists.next().is_none()) {
        Ok(false) => Err(Diagnostic::new(Code::BadValue, format!("{} is not empty", to.display()))),
        Ok(true) => {
            let unfinished = TempPath::within(to);
            fill(listing, unfinished.path(), contents).await?;
            for entry in listing.entries.iter().filter(|entry| !entry.path.contains('/')) {
                let local_path = to.join(&entry.path);
                std::fs::rename(unfinished.path().join(&entry.path), &local_path).map_err(failed(&local_path))?;
            }
            // Modes come last, because a read-only directory cannot be moved to another parent.
            set_modes(listing, to)
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            if let Some(parent) = to.parent() {
                std::fs::create_dir_all(parent).map_err(failed(parent))?;
            }
            let unfinished = TempPath::sibling_of(to)?;
            fill(listing, unfinished.path(), contents).await?;
            set_modes(listing, unfinished.path())?;
            std::fs::rename(unfinished.path(), to).map_err(failed(to))
        }
        Err(error) => Err(failed(to)(error)),
    }
}

/// Writes a version into a new directory, without setting the modes of its directories.
async fn fill(listing: &ManifestListing, to: &Path, mut contents: Contents<'_>) -> Result<(), Diagnostic> {
    std::fs::create_dir(to).map_err(failed(to))?;
    for entry in &listing.entries {
        let local_path = to.join(&entry.path);
        match entry.kind {
            FileKind::Directory => std::fs::create_dir(&local_path).map_err(failed(&local_path))?,
            FileKind::Symlink => {
                symlink(entry.target.as_deref().unwrap_or_default(), &local_path).map_err(failed(&local_path))?;
            }
            FileKind::File => {
                contents.write(entry, &mut create_new(&local_path, 0o600)?, &local_path).await?;
                // Setting attributes needs the owner's write permission.
                write_xattrs(to, &entry.path, &xattrs(entry)?).map_err(refused)?;
                set_mode(&local_path, mode(entry))?;
            }
        }
    }
    Ok(())
}

/// Sets the modes of directories.
fn set_modes(listing: &ManifestListing, to: &Path) -> Result<(), Diagnostic> {
    // Deepest first, because a directory's mode may deny access to its children.
    for entry in listing.entries.iter().rev().filter(|entry| entry.kind == FileKind::Directory) {
        set_mode(&to.join(&entry.path), mode(entry))?;
    }
    Ok(())
}

/// Writes a version into a tar file.
async fn into_tar(listing: &ManifestListing, to: &Path, contents: Contents<'_>) -> Result<(), Diagnostic> {
    if to == Path::new("-") {
        let out = std::io::stdout().as_fd().try_clone_to_owned().map_err(failed(to))?;
        return pack(listing, out.into(), to, contents).await;
    }
    // A symbolic link is followed. A pipe or a device is written directly.
    let local_path = std::fs::canonicalize(to).unwrap_or_else(|_| to.to_owned());
    if std::fs::metadata(&local_path).is_ok_and(|exists| !exists.is_file()) {
        return pack(listing, std::fs::File::create(&local_path).map_err(failed(&local_path))?, to, contents).await;
    }
    let unfinished = TempPath::sibling_of(&local_path)?;
    // The archive may hold secrets and owner-only files.
    pack(listing, create_new(unfinished.path(), 0o600)?, to, contents).await?;
    std::fs::rename(unfinished.path(), &local_path).map_err(failed(to))
}

/// Writes a version into `out`, compressed if its name `to` ends in `.gz` or `.tgz`.
async fn pack(
    listing: &ManifestListing,
    out: std::fs::File,
    to: &Path,
    contents: Contents<'_>,
) -> Result<(), Diagnostic> {
    if !to.extension().is_some_and(|extension| extension == "gz" || extension == "tgz") {
        return write_tar(listing, out, to, contents).await;
    }
    let mut gzip = flate2::write::GzEncoder::new(out, flate2::Compression::default());
    write_tar(listing, &mut gzip, to, contents).await?;
    gzip.try_finish().map_err(failed(to))
}

/// Writes a version as a tar file into `out`, whose path is `to`.
async fn write_tar(
    listing: &ManifestListing,
    out: impl Write + Send,
    to: &Path,
    mut contents: Contents<'_>,
) -> Result<(), Diagnostic> {
    let mut archive = tar::Builder::new(std::io::BufWriter::new(out));
    for entry in &listing.entries {
        let mut header = tar::Header::new_gnu();
        header.set_mode(mode(entry));
        header.set_mtime(0);

        match entry.kind {
            FileKind::Directory => {
                header.set_entry_type(tar::EntryType::Directory);
                header.set_size(0);
                archive.append_data(&mut header, &entry.path, std::io::empty()).map_err(failed(to))?;
            }
            FileKind::Symlink => {
                header.set_entry_type(tar::EntryType::Symlink);
                header.set_size(0);
                let target = entry.target.as_deref().unwrap_or_default();
                // The tar crate would normalize a target that fits the header, but `d/.` differs from `d`.
                match header.set_link_name_literal(target) {
                    Ok(()) => archive.append_data(&mut header, &entry.path, std::io::empty()),
                    Err(_) => archive.append_link(&mut header, &entry.path, target),
                }
                .map_err(failed(to))?;
            }
            FileKind::File => {
                archive::append_xattrs(&mut archive, &xattrs(entry)?).map_err(failed(to))?;
                header.set_size(contents.size(entry));
                let mut out = archive::begin_file(&mut archive, &mut header, &entry.path).map_err(failed(to))?;
                contents.write(entry, &mut out, to).await?;
                out.end().map_err(failed(to))?;
            }
        }
    }
    archive.into_inner().and_then(|mut out| out.flush()).map_err(failed(to))
}

pub(super) fn mode(entry: &FileEntry) -> u32 {
    entry.mode.as_ref().and_then(|mode| u32::from_str_radix(mode, 8).ok()).unwrap_or(0o644)
}

pub(super) async fn verify(
    session: &Session,
    set: &str,
    dir: &Path,
    exclude: &[String],
    dereference: bool,
    version: Option<u64>,
    key: Option<PathBuf>,
) -> Result<u8, Diagnostic> {
    let key = read_key(key)?;
    let policy = policy(session, set).await?;
    let version = newest(session, set, version).await?;
    let mut listing = listing(session, set, version).await?;
    if let Some(key) = &key {
        check_version_key(session, (set, version), &listing.entries, key).await?;
    }

    let local_path = leaseward_sync::resolve_source(dir).map_err(refused)?;
    let ignored = Patterns::new(&policy.ignore).map_err(refused)?;
    let xattrs = listing.entries.iter().any(|entry| entry.xattrs.is_some());
    listing.entries.retain(|entry| !ignored.ignores(&entry.path));
    let excludes = Excludes::of_directory(dir, exclude, dereference).map_err(refused)?;
    listing.entries.retain(|entry| !excludes.matches(&entry.path, entry.kind == FileKind::Directory));

    let root = local_path.clone();
    let rules = ScanRules::new(xattrs, policy.links()).following_links(dereference);
    let ignore = policy.ignore.clone();
    let is_included = move |path: &str| !ignored.ignores(path) && excludes.keeps(&root, path);
    let scanned = spawn_blocking(move || rules.scan(&local_path, None, &is_included))
        .await
        .map_err(|error| Diagnostic::new(Code::Io, error.to_string()))?
        .map_err(refused)?;

    let as_published = |mut entry: FileEntry| {
        if let Some(key) = key.as_ref().filter(|_| entry.kind == FileKind::File) {
            // Encryption is deterministic, so equal files have equal ciphertext.
            let local_path = dir.join(&entry.path);
            let sealed =
                key.seal(&entry.path, std::fs::read(&local_path).map_err(failed(&local_path))?).map_err(refused)?;
            (entry.size, entry.digest) = (Some(sealed.len() as u64), Some(digest_of(&sealed).to_string()));
        }
        Ok((entry.path.clone(), entry))
    };
    let entries = leaseward_http::model::entries(scanned.manifest()).into_iter();
    let local: BTreeMap<String, FileEntry> = entries.map(as_published).collect::<Result<_, Diagnostic>>()?;

    let mut published: BTreeMap<&str, &FileEntry> =
        listing.entries.iter().map(|entry| (entry.path.as_str(), entry)).collect();
    let mut differences = Vec::new();
    // A source matches if a publish would give it these modes. On a member, any other mode is drift.
    let (is_source, mut narrowed) = (!Origin::is_member_directory(dir), Vec::new());
    let as_narrowed = |entry: &FileEntry| FileEntry {
        mode: permissions::mode_of(entry).map(|mode| format!("{:o}", narrowed_mode(mode))),
        ..entry.clone()
    };
    let mut private = scanned.manifest().clone();
    SourceTop::of(dir, false).narrow(&mut private, &Manifest::default())?;
    let as_private = |entry: &FileEntry| match private.entry(&entry.path).map(|found| &found.node) {
        Some(ManifestNode::File { mode: kept, .. }) => {
            FileEntry { mode: Some(format!("{:o}", mode(entry) & kept)), ..entry.clone() }
        }
        _ => entry.clone(),
    };
    let mut record = |difference: &str, path: &str| differences.push((difference.to_owned(), path.to_owned()));
    for (path, actual) in &local {
        match published.remove(path.as_str()) {
            None => record("extra", path),
            Some(expected) if expected == actual => {}
            Some(expected) if is_source && *expected == as_narrowed(actual) => narrowed.push(path.as_str()),
            Some(expected) if is_source && *expected == as_private(&as_narrowed(actual)) => {}
            Some(expected) if expected.digest != actual.digest || expected.kind != actual.kind => {
                record("content", path);
            }
            Some(expected) if expected.target != actual.target || expected.size != actual.size => {
                record("content", path);
            }
            Some(expected) if expected.mode != actual.mode => record("mode", path),
            Some(_) => record("xattr", path),
        }
    }
    published.keys().for_each(|path| record("missing", path));
    permissions::warn_about_narrowed(set, &narrowed, "`config publish --keep-modes`");

    match session.output {
        Output::Table | Output::Wide => {
            differences.iter().for_each(|(difference, path)| line(&format!("{difference:<8} {path}")));
        }
        _ => {
            let items: Vec<_> =
                differences.iter().map(|(difference, path)| json!({ "name": path, "what": difference })).collect();
            printer::list(&session.output, &json!({ "items": items }), &[])?;
        }
    }

    match differences.len() {
        0 if !ignore.is_empty() => {
            note!("✓ {} matches {set} v{version}; not compared: {}", dir.display(), ignore.join(", "));
        }
        0 => note!("✓ {} matches {set} v{version}", dir.display()),
        count => note!("✖ {} differs from {set} v{version} in {}", dir.display(), counted(count, "path")),
    }
    Ok(u8::from(!differences.is_empty()))
}
