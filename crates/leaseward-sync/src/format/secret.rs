//! Encrypted sets: the publisher encrypts each file, and only members with the key can decrypt it.
//!
//! Invariants:
//! - The same key, path and content give the same ciphertext, so unchanged files are not sent again.
//! - The nonce is derived from the plaintext, so it is never reused for different content.
//! - A file that was moved, truncated or encrypted with another key is rejected.
//! - Keys are written only to their key files, and displayed only as fingerprints.
//! - A format change requires a new magic number.
//!
//! File names, counts and sizes are not hidden.

use std::collections::BTreeMap;
use std::fmt;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;

use chacha20poly1305::aead::{AeadInOut, KeyInit};
use chacha20poly1305::{Tag, XChaCha20Poly1305, XNonce};

use crate::error::{Error, Result, at};

const MAGIC: [u8; 8] = *b"LWSEC\0\0\x01";
const NONCE: usize = 24;
const TAG: usize = 16;

/// The bytes that encryption adds to a file.
pub const MORE_BYTES: u64 = (MAGIC.len() + NONCE + TAG) as u64;

const HEADER: &str = "leaseward-key-1:";

/// A key of 256 bits.
#[derive(Clone, PartialEq, Eq)]
pub struct Key([u8; 32]);

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Key({})", self.fingerprint())
    }
}

impl Key {
    /// Generates a key from the kernel's randomness and writes it to a new owner-only file.
    ///
    /// # Errors
    /// [`Error::Io`], also if the file exists.
    pub fn create(path: &Path) -> Result<Self> {
        use std::io::Write as _;
        let mut bytes = [0; 32];
        let mut filled = 0;
        while filled < bytes.len() {
            filled += rustix::rand::getrandom(&mut bytes[filled..], rustix::rand::GetRandomFlags::empty())
                .map_err(at("generate a key for", path))?;
        }
        let key = Self(bytes);
        let mut file = std::fs::OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(path)
            .map_err(at("create", path))?;
        let text: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        writeln!(file, "{HEADER}{text}").map_err(at("write", path))?;
        file.sync_all().map_err(at("sync", path))?;
        Ok(key)
    }

    /// Reads a key file.
    ///
    /// # Errors
    /// [`Error::Unusable`] for a file that others may read, or that holds no key; [`Error::Io`].
    pub fn read(path: &Path) -> Result<Self> {
        let unusable = |reason: &str| Error::unusable(format!("cannot use key file {}", path.display()), reason);
        let mode = std::fs::metadata(path).map_err(at("stat", path))?.mode();
        if mode & 0o077 != 0 {
            return Err(unusable(&format!("other users have access (mode {:o}); run chmod 600", mode & 0o777)));
        }
        let text = leaseward_os::read_text(path).map_err(at("read", path))?;
        Self::parse(&text).ok_or_else(|| unusable("the file contains no valid key"))
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        let digest = text.trim().strip_prefix(HEADER).and_then(leaseward_state::config::Digest::parse);
        digest.map(|digest| Self(digest.0))
    }

    /// Returns the key's fingerprint, which reveals nothing about the key.
    #[must_use]
    pub fn fingerprint(&self) -> String {
        let hash = blake3::derive_key("leaseward 1 fingerprint of a set's key", &self.0);
        hash[..8].iter().map(|byte| format!("{byte:02x}")).collect()
    }

    /// Encrypts a file. Reuses the buffer if it has [`MORE_BYTES`] of spare capacity.
    ///
    /// # Errors
    /// [`Error::TooLarge`] above the cipher's limit, which no file of a set reaches.
    pub fn seal(&self, path: &str, plain: Vec<u8>) -> Result<Vec<u8>> {
        let mut hasher = blake3::Hasher::new_keyed(&blake3::derive_key("leaseward 1 nonces of a set's files", &self.0));
        hasher.update(&(path.len() as u64).to_le_bytes()).update(path.as_bytes()).update(&plain);
        let hash = hasher.finalize();
        let nonce = XNonce::try_from(&hash.as_bytes()[..NONCE]).expect("the length is that of a nonce");
        let mut bytes = plain;
        let tag = self.cipher().encrypt_inout_detached(&nonce, path.as_bytes(), bytes.as_mut_slice().into());
        let limit = leaseward_state::limits::SET_BYTES_MAX;
        let tag = tag.map_err(|_| Error::TooLarge { what: "bytes in a secret", size: bytes.len() as u64, limit })?;
        bytes.reserve_exact(MORE_BYTES as usize);
        bytes.splice(..0, MAGIC.into_iter().chain(nonce.iter().copied()));
        bytes.extend_from_slice(&tag);
        Ok(bytes)
    }

    /// Decrypts a file, reusing the buffer.
    ///
    /// # Errors
    /// [`Error::Unusable`] if the file was not encrypted with this key for this path.
    pub fn open(&self, path: &str, sealed: Vec<u8>) -> Result<Vec<u8>> {
        let refuse = |reason: &str| Error::unusable(path, reason);
        let mut bytes = sealed;
        if !is_sealed(&bytes) {
            return Err(refuse("the file is not encrypted, but the set requires encryption"));
        }
        let cut = || refuse("the encrypted file is truncated");
        let (header, body) = bytes.split_at_mut_checked(MAGIC.len() + NONCE).ok_or_else(cut)?;
        let length = body.len().checked_sub(TAG).ok_or_else(cut)?;
        let (text, tag) = body.split_at_mut(length);
        let nonce = XNonce::try_from(&header[MAGIC.len()..]).map_err(|_| cut())?;
        let tag = Tag::try_from(&*tag).map_err(|_| cut())?;
        self.cipher()
            .decrypt_inout_detached(&nonce, path.as_bytes(), text.into(), &tag)
            .map_err(|_| refuse("decryption failed: wrong key, or the file was moved or modified"))?;
        bytes.truncate(MAGIC.len() + NONCE + length);
        bytes.drain(..MAGIC.len() + NONCE);
        Ok(bytes)
    }

    fn cipher(&self) -> XChaCha20Poly1305 {
        XChaCha20Poly1305::new((&blake3::derive_key("leaseward 1 content of a set's files", &self.0)).into())
    }
}

/// Returns whether these bytes are an encrypted file.
#[must_use]
pub fn is_sealed(bytes: &[u8]) -> bool {
    bytes.starts_with(&MAGIC)
}

/// The keys of this machine, by fingerprint.
#[derive(Debug, Clone, Default)]
pub struct Keys(BTreeMap<String, Key>);

impl Keys {
    /// Returns these keys.
    #[must_use]
    pub fn new(keys: impl IntoIterator<Item = Key>) -> Self {
        Self(keys.into_iter().map(|key| (key.fingerprint(), key)).collect())
    }

    /// Decrypts a file of a set whose key has this fingerprint. A file from before the set got that key, as after a
    /// rollback, is decrypted with its original key if this machine has that too.
    pub(crate) fn open(&self, fingerprint: &str, path: &str, sealed: Vec<u8>) -> Result<Vec<u8>> {
        let missing = || Error::unusable(path, format!("the key {fingerprint} is not on this machine"));
        let set_key = self.0.get(fingerprint).ok_or_else(missing)?;
        let others = || self.0.values().filter(|key| *key != set_key);
        if others().next().is_none() {
            return set_key.open(path, sealed);
        }
        set_key
            .open(path, sealed.clone())
            .or_else(|error| others().find_map(|key| key.open(path, sealed.clone()).ok()).ok_or(error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_decrypts_only_with_its_key_at_its_path() {
        let temp = tempfile::tempdir().unwrap();
        let (first_path, second_path) = (temp.path().join("one.key"), temp.path().join("two.key"));
        let (key, other) = (Key::create(&first_path).unwrap(), Key::create(&second_path).unwrap());
        assert_eq!(Key::read(&first_path).unwrap(), key);
        assert!(Key::create(&first_path).is_err(), "a key was overwritten");
        let sealed = key.seal("db.conf", b"password=x".to_vec()).unwrap();
        assert_eq!(sealed.len() as u64, 10 + MORE_BYTES);
        assert_eq!(sealed, key.seal("db.conf", b"password=x".to_vec()).unwrap(), "encryption is not deterministic");
        assert!(!sealed.windows(8).any(|window| window == b"password"));
        assert_eq!(key.open("db.conf", sealed.clone()).unwrap(), b"password=x");
        assert!(key.open("other.conf", sealed.clone()).is_err());
        assert!(other.open("db.conf", sealed.clone()).is_err());
        assert!(key.open("db.conf", b"password=x".to_vec()).is_err());
        for at in 0..sealed.len() {
            let mut bad = sealed.clone();
            bad[at] ^= 1;
            assert!(key.open("db.conf", bad).is_err(), "byte {at}");
            assert!(key.open("db.conf", sealed[..at].to_vec()).is_err(), "cut at {at}");
        }
        let both = Keys::new([key.clone(), other.clone()]);
        assert_eq!(both.open(&other.fingerprint(), "db.conf", sealed.clone()).unwrap(), b"password=x", "it came back");
        assert!(both.open(&other.fingerprint(), "other.conf", sealed.clone()).is_err());
        let keys = Keys::new([other]);
        let reason = keys.open(&key.fingerprint(), "db.conf", sealed).unwrap_err().to_string();
        assert!(reason.contains(&key.fingerprint()) && reason.contains("not on this machine"), "{reason}");
        assert!(!format!("{key:?}").contains(std::fs::read_to_string(&first_path).unwrap().trim()));
    }

    #[test]
    fn key_readable_by_others_is_refused() {
        use std::os::unix::fs::PermissionsExt as _;
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("k");
        Key::create(&path).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o644)).unwrap();
        assert!(Key::read(&path).unwrap_err().to_string().contains("chmod 600"));
    }
}
