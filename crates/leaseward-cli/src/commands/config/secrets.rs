//! Encrypts files on the publisher's machine, using `leaseward_sync::format::secret`.
//!
//! Invariants:
//! - No plaintext of an encrypted set leaves this machine, and neither does anything that members could not decrypt.
//! - Only one file is in memory at a time.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read as _;
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::path::Path;

use leaseward_http::model::{ConfigSet, FileChange, FileEntry, FileKind, SetPolicy};
use leaseward_state::Code;
use leaseward_state::config::{Manifest, ManifestNode};
use leaseward_sync::format::secret::{Key, MORE_BYTES, is_sealed};
use leaseward_sync::limits::RENDERED_BYTES_MAX;

use super::contents::file;
use super::local_files::{failed, refused, write_new};
use super::query::listing;
use crate::api::route::Route;
use crate::commands::wait::absent;
use crate::output::diagnostic::Diagnostic;
use crate::session::Session;

const PULL_PLAIN: &str = "leaseward config pull SET --key FILE      download the files decrypted";

/// Refuses what would stand readable on every voter, or what no member could open, before anything is sent.
pub(super) fn fits(set: &str, policy: &SetPolicy, key: Option<&Key>) -> Result<(), Diagnostic> {
    let refuse = |why: String, hint: &str| Err(Diagnostic::new(Code::Invalid, why).hint(hint.to_owned()));
    match (&policy.key, key.map(Key::fingerprint)) {
        (Some(wanted), None) => {
            refuse(format!("config/{set} is encrypted with the key {wanted}"), "--key FILE      publish with that key")
        }
        (Some(wanted), Some(given)) if *wanted != given => refuse(
            format!("config/{set} is encrypted with the key {wanted}, but --key is {given}"),
            "--key FILE      use the set's key",
        ),
        (None, Some(given)) => refuse(
            format!("config/{set} is not encrypted: its members would not decrypt files published with --key"),
            &format!(
                "leaseward config policy {set} key='\"{given}\"'      then publish again: the set need not exist yet"
            ),
        ),
        _ => Ok(()),
    }
}

/// Refuses changes beside which files of an earlier key would stay: nobody could pull such a version, and the new key would seem
/// to be all that members need. One file tells, for all of a version have the same key.
pub(super) async fn stays_whole(session: &Session, set: &str, key: &Key, changed: &[&str]) -> Result<(), Diagnostic> {
    let found = absent(session.api.get::<ConfigSet>(Route::set(set)?).await)?;
    let Some(version) = found.map(|found| found.version).filter(|version| *version > 0) else { return Ok(()) };
    let changed: BTreeSet<&Path> = changed.iter().map(Path::new).collect();
    let stays = |entry: &FileEntry| {
        entry.kind == FileKind::File && !Path::new(&entry.path).ancestors().any(|path| changed.contains(path))
    };
    let entries = listing(session, set, version).await?.entries;
    let Some(entry) = entries.into_iter().filter(stays).min_by_key(|entry| entry.size) else { return Ok(()) };
    let bytes = file(session, set, version, &entry).await?;
    if !is_sealed(&bytes) || key.open(&entry.path, bytes).is_ok() {
        return Ok(());
    }
    Err(Diagnostic::new(Code::Invalid, format!("{} of {set} v{version} is encrypted with another key", entry.path))
        .hint(format!("leaseward config pull {set} --to DIR --key OLD           then re-encrypt all files:"))
        .hint(format!("leaseward config publish {set} --from DIR --key NEW")))
}

/// Refuses a key with which the version of these entries is not encrypted, whichever one the set names by now.
pub(super) async fn opens(
    session: &Session,
    (set, version): (&str, u64),
    entries: &[FileEntry],
    key: &Key,
) -> Result<(), Diagnostic> {
    let files = entries.iter().filter(|entry| entry.kind == FileKind::File);
    let Some(entry) = files.min_by_key(|entry| entry.size) else { return Ok(()) };
    let bytes = file(session, set, version, entry).await?;
    if !is_sealed(&bytes) {
        return Err(
            Diagnostic::new(Code::Invalid, format!("{set} v{version} is not encrypted")).hint("leave out --key")
        );
    }
    let other = |_| Diagnostic::new(Code::Invalid, format!("{set} v{version} is encrypted with another key"));
    key.open(&entry.path, bytes).map(drop).map_err(other)
}

/// Refuses a tree of which every file is encrypted, for a set without a key. Single ones may be: somebody keeps them so.
pub(super) fn refuse_sealed(set: &str, from: &Path, tree: &Manifest) -> Result<(), Diagnostic> {
    let begins_sealed = |path: &str| {
        let mut first = [0; MORE_BYTES as usize];
        File::open(from.join(path)).and_then(|mut file| file.read_exact(&mut first)).is_ok() && is_sealed(&first)
    };
    let mut files = tree.entries.iter().filter(|entry| matches!(entry.node, ManifestNode::File { .. })).peekable();
    if files.peek().is_none() || !files.all(|entry| begins_sealed(&entry.path)) {
        return Ok(());
    }
    let why = format!("config/{set} has no key, but these files are encrypted: its members would not decrypt them");
    Err(Diagnostic::new(Code::Invalid, why).hint(PULL_PLAIN))
}

/// Encrypts a directory tree and enforces the size limit for secrets.
pub(super) struct TreeEncryptor<'a> {
    key: &'a Key,
    policy: &'a SetPolicy,
    /// Bytes so far.
    total: u64,
}

impl<'a> TreeEncryptor<'a> {
    /// Begins with nothing.
    pub(super) fn of(key: &'a Key, policy: &'a SetPolicy) -> Self {
        Self { key, policy, total: 0 }
    }

    /// Writes a directory with every file encrypted. `above` is its path in the set.
    pub(super) fn directory(&mut self, from: &Path, to: &Path, above: &str) -> Result<(), Diagnostic> {
        std::fs::create_dir(to).map_err(failed(to))?;
        for entry in std::fs::read_dir(from).map_err(failed(from))? {
            let entry = entry.map_err(failed(from))?;
            let name = entry.file_name().into_string().map_err(|name| {
                Diagnostic::new(Code::UnusableEntry, format!("{}: file name is not UTF-8", name.to_string_lossy()))
            })?;
            let path = if above.is_empty() { name.clone() } else { format!("{above}/{name}") };
            let (here, there) = (entry.path(), to.join(&name));
            let kind = entry.file_type().map_err(failed(&here))?;
            if kind.is_dir() {
                self.directory(&here, &there, &path)?;
            } else if kind.is_symlink() {
                symlink(std::fs::read_link(&here).map_err(failed(&here))?, &there).map_err(failed(&there))?;
            } else if !kind.is_file() {
                // To read a pipe would be to wait for somebody who writes.
                let why = format!("{path} cannot be in a config set: it is not a regular file, directory or link");
                return Err(Diagnostic::new(Code::UnusableEntry, why));
            } else {
                let found = entry.metadata().map_err(failed(&here))?;
                self.count(found.len())?;
                let sealed = sealed_once(self.key, &path, std::fs::read(&here).map_err(failed(&here))?)?;
                write_new(&there, &sealed, 0o600 | found.mode() & 0o100)?;
                if self.policy.xattrs {
                    leaseward_sync::copy_xattrs(&here, &there).map_err(refused)?;
                }
            }
        }
        Ok(())
    }

    /// Refuses what no member would open, before it is read. Where layers differ for members, each file counts by itself.
    fn count(&mut self, bytes: u64) -> Result<(), Diagnostic> {
        self.total = if self.policy.overlays { bytes } else { self.total + bytes };
        if self.total <= RENDERED_BYTES_MAX {
            return Ok(());
        }
        let what = format!("encrypted files exceed the limit of {RENDERED_BYTES_MAX} bytes per set");
        Err(Diagnostic::new(Code::SetTooLarge, what)
            .why("members decrypt the files in memory")
            .hint("publish the files that are not secret as a separate set, without a key"))
    }
}

/// Returns a file encrypted. One that was pulled without its key is so already: members would open it once, and load ciphertext.
fn sealed_once(key: &Key, path: &str, mut bytes: Vec<u8>) -> Result<Vec<u8>, Diagnostic> {
    if is_sealed(&bytes) {
        bytes = key.open(path, bytes).map_err(|error| refused(error).hint(PULL_PLAIN))?;
    }
    key.seal(path, bytes).map_err(refused)
}

/// Encrypts what a file says from now on.
pub(super) fn seal_change(key: &Key, change: &mut FileChange) -> Result<(), Diagnostic> {
    use base64::Engine as _;
    let base64 = base64::prelude::BASE64_STANDARD;
    let plain = match (change.content.take(), change.base64.take()) {
        (Some(text), _) => text.into_bytes(),
        (None, Some(text)) => base64
            .decode(text)
            .map_err(|error| Diagnostic::new(Code::BadValue, format!("`base64` of {}: {error}", change.path)))?,
        (None, None) => return Ok(()),
    };
    let sealed = sealed_once(key, &change.path, plain)?;
    change.base64 = Some(base64.encode(sealed));
    Ok(())
}
