//! Builds a new version by changing individual files of an existing one.

use std::collections::BTreeMap;

use leaseward_state::config::exposure::overlay_of;
use leaseward_state::config::links::Links;
use leaseward_state::config::{Chunk, Manifest, ManifestEntry, ManifestNode, check_path};
use leaseward_state::{Code, SetName};

use super::{Rejection, not_encrypted};
use crate::format::manifest;
use crate::format::secret::is_sealed;
use crate::{digest_of, pieces};

/// What a path is to hold.
#[derive(Debug)]
pub enum NewContent {
    /// A file with these bytes.
    Bytes(Vec<u8>),
    /// A file that consists of one uploaded blob.
    Blob(Chunk),
    /// A symbolic link to this target.
    Symlink(String),
    /// The file that is there, with a new mode.
    Unchanged,
}

/// A version that is being edited.
pub struct TreeEdit<'a> {
    set: &'a SetName,
    fingerprint: Option<&'a str>,
    base: &'a Manifest,
    is_all_private: bool,
    files: BTreeMap<String, ManifestNode>,
    blobs: Vec<Vec<u8>>,
}

impl<'a> TreeEdit<'a> {
    /// Starts from `base`. `fingerprint` is that of the set's key, if it is encrypted.
    #[must_use]
    pub fn new(set: &'a SetName, fingerprint: Option<&'a str>, base: &'a Manifest) -> Self {
        let files = base.entries.iter().cloned().map(|entry| (entry.path, entry.node)).collect();
        Self { set, fingerprint, base, is_all_private: base.is_all_private(), files, blobs: Vec::new() }
    }

    /// Removes a path and everything below it.
    ///
    /// # Errors
    /// `LW0106` for an invalid path, and `LW0404` for one that does not exist.
    pub fn remove(&mut self, path: &str) -> Result<(), Rejection> {
        check(path)?;
        if self.files.remove(path).is_none() {
            let message = format!("cannot remove {path}: config/{} has no such path", self.set);
            return Err(Rejection::new(Code::NotFound, message));
        }
        // `0` follows `/` in ASCII, so this range holds exactly the paths below `path`.
        self.files.extract_if(format!("{path}/")..format!("{path}0"), |_, _| true).for_each(drop);
        Ok(())
    }

    /// Sets a path and creates its parents. Without `mode`, a file keeps its mode. A new one gets 644, or 600 in a set
    /// or an overlay directory that is private as a whole.
    ///
    /// # Errors
    /// `LW0106` for an invalid path. `LW0101` for a directory with files, an invalid mode, or content that is not
    /// encrypted as the set requires.
    pub fn put(&mut self, path: &str, content: NewContent, mode: Option<u32>) -> Result<(), Rejection> {
        check(path)?;
        let (set, below) = (self.set, format!("{path}/"));
        if self.files.range(below.clone()..).next().is_some_and(|(other, _)| other.starts_with(&below)) {
            return invalid(format!(
                "{path} is a directory in config/{set}: name a file inside it, or remove it first"
            ));
        }

        let (before, sets_mode) = (self.files.get(path).cloned(), mode.is_some());
        let mode = match (mode, &before) {
            (Some(0o1000..), _) => return Err(bad_mode(path)),
            (Some(mode), _) | (None, &Some(ManifestNode::File { mode, .. })) => mode,
            (None, _) if self.is_all_private => 0o600,
            // Members install an overlay's files without its directory.
            (None, _) if overlay_of(path).is_some_and(|overlay| self.base.is_private(overlay)) => 0o600,
            (None, _) => 0o644,
        };
        // Members keep decrypted files private, and so should a user who pulls them.
        let mode = if self.fingerprint.is_some() { mode & 0o700 } else { mode };

        let node = match (content, before) {
            (NewContent::Bytes(bytes), _) => self.file(path, &bytes, mode)?,
            (NewContent::Blob(chunk), _) => {
                let (size, digest) = (u64::from(chunk.size), chunk.digest);
                ManifestNode::File { mode, size, digest, chunks: if size == 0 { Vec::new() } else { vec![chunk] } }
            }
            (NewContent::Symlink(target), _) => ManifestNode::Symlink { target },
            (NewContent::Unchanged, Some(ManifestNode::File { size, digest, chunks, .. })) if sets_mode => {
                ManifestNode::File { mode, size, digest, chunks }
            }
            (NewContent::Unchanged, _) => {
                return invalid(format!("{path}: set one of `content`, `base64`, `blob`, `target` or `remove`"));
            }
        };

        for (end, _) in path.match_indices('/') {
            self.files.entry(path[..end].to_owned()).or_insert(ManifestNode::Directory { mode: 0o755 });
        }
        self.files.insert(path.to_owned(), node);
        Ok(())
    }

    fn file(&mut self, path: &str, bytes: &[u8], mode: u32) -> Result<ManifestNode, Rejection> {
        let set = self.set;
        match (self.fingerprint, is_sealed(bytes)) {
            (Some(key), false) => return invalid(not_encrypted(set, key, path)),
            (None, true) => {
                return invalid(format!(
                    "{path} is encrypted, but config/{set} has no key: members would not decrypt it"
                ));
            }
            _ => {}
        }

        let mut chunks = Vec::new();
        for content in pieces(bytes) {
            chunks.push(Chunk { digest: digest_of(content), size: content.len() as u32 });
            self.blobs.push(content.to_vec());
        }
        Ok(ManifestNode::File { mode, size: bytes.len() as u64, digest: digest_of(bytes), chunks })
    }

    /// Returns the encoded manifest and the new chunks.
    ///
    /// # Errors
    /// As [`manifest::check`].
    pub fn finish(self) -> Result<(Vec<u8>, Vec<Vec<u8>>), Rejection> {
        let mut xattrs = self.base.xattrs.clone();
        // A file that stays, with whatever content, keeps its attributes.
        if let Some(by_path) = &mut xattrs {
            by_path.retain(|path, _| matches!(self.files.get(path), Some(ManifestNode::File { .. })));
        }
        let entries = self.files.into_iter().map(|(path, node)| ManifestEntry { path, node }).collect();
        let tree = Manifest { entries, xattrs };
        // The voter that commits it applies the set's rule for links.
        manifest::check_with(&tree, Links::Any)?;
        Ok((manifest::encode(&tree), self.blobs))
    }
}

/// Returns the rejection of a mode that has more than permission bits.
#[must_use]
pub fn bad_mode(path: &str) -> Rejection {
    Rejection::new(Code::Invalid, format!("`mode` of {path} must be three octal digits, such as 644"))
}

fn check(path: &str) -> Result<(), Rejection> {
    check_path(path).map_err(|bad| Rejection::new(Code::PathEscapes, bad.to_string()))
}

fn invalid<T>(message: String) -> Result<T, Rejection> {
    Err(Rejection::new(Code::Invalid, message))
}
