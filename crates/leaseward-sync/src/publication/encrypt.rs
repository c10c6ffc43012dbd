//! Encrypts files on the publisher's machine.
//!
//! Invariants:
//! - No plaintext of an encrypted set leaves this machine, and neither does anything that members could not decrypt.
//! - Only one file is in memory at a time.

use std::fs::{File, Permissions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, symlink};
use std::path::Path;

use leaseward_state::Code;
use leaseward_state::config::{Manifest, ManifestNode};

use super::Rejection;
use crate::format::secret::{Key, MORE_BYTES, is_sealed};
use crate::fs::following;
use crate::limits::RENDERED_BYTES_MAX;
use crate::patterns::Excludes;

const PULL_PLAIN: &str = "leaseward config pull SET --key FILE      download the files decrypted";

/// Checks that `key` has the fingerprint that the set's policy names, before anything is sent.
///
/// # Errors
/// `LW0101` if the key is missing, wrong or not needed.
pub fn check_key(set: &str, fingerprint: Option<&str>, key: Option<&Key>) -> Result<(), Rejection> {
    let refuse = |reason: String, hint: &str| Err(Rejection::new(Code::Invalid, reason).hint(hint.to_owned()));
    match (fingerprint, key.map(Key::fingerprint)) {
        (Some(expected), None) => refuse(
            format!("config/{set} is encrypted with the key {expected}, but no key was given"),
            "--key FILE      publish with that key",
        ),
        (Some(expected), Some(actual)) if expected != actual => refuse(
            format!("config/{set} is encrypted with the key {expected}, but the given key is {actual}"),
            "--key FILE      use the set's key",
        ),
        (None, Some(actual)) => refuse(
            format!("config/{set} is not encrypted: its members would not decrypt files published with a key"),
            &format!(
                "leaseward config policy {set} key='\"{actual}\"'      then publish again: the set need not exist yet"
            ),
        ),
        _ => Ok(()),
    }
}

/// Refuses a tree of which every file is encrypted, for a set without a key. Individual files may be.
pub fn refuse_sealed(set: &str, from: &Path, tree: &Manifest) -> Result<(), Rejection> {
    let begins_sealed = |path: &str| {
        let mut first = [0; MORE_BYTES as usize];
        File::open(from.join(path)).and_then(|mut file| file.read_exact(&mut first)).is_ok() && is_sealed(&first)
    };
    let mut files = tree.entries.iter().filter(|entry| matches!(entry.node, ManifestNode::File { .. })).peekable();
    if files.peek().is_none() || !files.all(|entry| begins_sealed(&entry.path)) {
        return Ok(());
    }
    let reason = format!("config/{set} has no key, but these files are encrypted: its members would not decrypt them");
    Err(Rejection::new(Code::Invalid, reason).hint(PULL_PLAIN))
}

/// Encrypts a directory tree and enforces the size limit for secrets.
pub struct TreeEncryptor<'a> {
    key: &'a Key,
    xattrs: bool,
    overlays: bool,
    /// Bytes so far.
    total: u64,
    excludes: Excludes,
}

impl<'a> TreeEncryptor<'a> {
    /// Returns an encryptor for a set whose policy has these values of `xattrs` and `overlays`.
    #[must_use]
    pub fn new(key: &'a Key, xattrs: bool, overlays: bool) -> Self {
        Self { key, xattrs, overlays, total: 0, excludes: Excludes::default() }
    }

    /// Leaves out these paths without reading them.
    #[must_use]
    pub fn excluding(self, excludes: Excludes) -> Self {
        Self { excludes, ..self }
    }

    /// Writes a directory with every file encrypted.
    pub fn tree(&mut self, from: &Path, to: &Path) -> Result<(), Rejection> {
        if !self.excludes.follows_links() {
            return self.directory(from, to, "");
        }
        std::fs::create_dir(to).map_err(failed(to))?;
        let entries = following::list(from, &|path| self.excludes.keeps(from, path))?;
        for entry in entries {
            let destination = to.join(&entry.path);
            match entry.real.is_dir() {
                true => std::fs::create_dir(&destination).map_err(failed(&destination))?,
                false => self.file(&entry.real, &destination, &entry.path)?,
            }
        }
        Ok(())
    }

    /// `prefix` is the directory's path in the set.
    fn directory(&mut self, from: &Path, to: &Path, prefix: &str) -> Result<(), Rejection> {
        std::fs::create_dir(to).map_err(failed(to))?;

        for entry in std::fs::read_dir(from).map_err(failed(from))? {
            let entry = entry.map_err(failed(from))?;
            let name = entry.file_name().into_string().map_err(|name| {
                Rejection::new(Code::UnusableEntry, format!("{}: file name is not UTF-8", name.to_string_lossy()))
            })?;
            let path = if prefix.is_empty() { name.clone() } else { format!("{prefix}/{name}") };
            let (source, destination) = (entry.path(), to.join(&name));
            let kind = entry.file_type().map_err(failed(&source))?;
            if self.excludes.matches(&path, kind.is_dir()) || self.excludes.skips_special(&path, || Some(kind)) {
                continue;
            }

            if kind.is_dir() {
                self.directory(&source, &destination, &path)?;
            } else if kind.is_symlink() {
                symlink(std::fs::read_link(&source).map_err(failed(&source))?, &destination)
                    .map_err(failed(&destination))?;
            } else {
                self.file(&source, &destination, &path)?;
            }
        }
        Ok(())
    }

    fn file(&mut self, source: &Path, destination: &Path, path: &str) -> Result<(), Rejection> {
        let metadata = source.symlink_metadata().map_err(failed(source))?;
        if !metadata.is_file() {
            // Reading a pipe would block until a process writes to it.
            let reason = format!("{path} cannot be in a config set: it is not a regular file, directory or link");
            return Err(Rejection::new(Code::UnusableEntry, reason));
        }
        self.count(metadata.len())?;
        let sealed = sealed_once(self.key, path, std::fs::read(source).map_err(failed(source))?)?;

        // The copy is private to its owner, and keeps only the owner's execute bit.
        write_new(destination, &sealed, 0o600 | metadata.mode() & 0o100).map_err(failed(destination))?;
        if self.xattrs {
            crate::copy_xattrs(source, destination)?;
        }
        Ok(())
    }

    /// Enforces the members' size limit before a file is read. With overlays, members get different files, so each file
    /// counts on its own.
    fn count(&mut self, bytes: u64) -> Result<(), Rejection> {
        self.total = if self.overlays { bytes } else { self.total + bytes };
        if self.total <= RENDERED_BYTES_MAX {
            return Ok(());
        }
        let message = format!(
            "encrypted files exceed the limit of {RENDERED_BYTES_MAX} bytes per set: members decrypt them in memory"
        );
        Err(Rejection::new(Code::SetTooLarge, message)
            .hint("publish the files that are not secret as a separate set, without a key"))
    }
}

/// Encrypts a file exactly once, even if it was pulled without its key and is therefore encrypted already.
pub fn sealed_once(key: &Key, path: &str, mut bytes: Vec<u8>) -> Result<Vec<u8>, Rejection> {
    if is_sealed(&bytes) {
        bytes = key.open(path, bytes).map_err(|error| Rejection::from(error).hint(PULL_PLAIN))?;
    }
    key.seal(path, bytes).map_err(Rejection::from)
}

/// Returns whether a file is encrypted with another key. A version must not mix keys.
#[must_use]
pub fn has_other_key(key: &Key, path: &str, bytes: Vec<u8>) -> bool {
    is_sealed(&bytes) && key.open(path, bytes).is_err()
}

fn write_new(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    let mut file = File::options().write(true).create_new(true).mode(mode).open(path)?;
    file.write_all(bytes)?;
    file.set_permissions(Permissions::from_mode(mode))
}

fn failed(path: &Path) -> impl FnOnce(io::Error) -> Rejection + '_ {
    move |error| Rejection::new(Code::BadValue, format!("{}: {error}", path.display()))
}
