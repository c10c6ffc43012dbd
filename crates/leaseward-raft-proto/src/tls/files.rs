//! The TLS directory of a machine. Every function here blocks on the disk.
//!
//! Invariants: each file is replaced atomically and durably, and a private key is never readable by other users.

use std::fs::{self};
use std::io;
use std::path::{Path, PathBuf};

use leaseward_os::{Durability, Replacement, read_text};
use leaseward_state::tls::{Authority, Trust};

use super::error::failed;
use super::{Key, Signer, TlsError, to_pem};
use crate::codec::{
    Kind, {self},
};
use crate::runtime::disk::sync_names;

const TRUST: Kind = Kind { name: "TLS policy", code: 0x12, version: 1, max: 1 << 20 };
const PUBLIC: u32 = 0o644;
const PRIVATE: u32 = 0o600;

/// Where a machine's credentials are.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct TlsFiles {
    /// The directory for the cluster's policy and, on nodes, the CA key.
    pub dir: PathBuf,
    /// The trusted CA certificates.
    pub ca: PathBuf,
    /// The machine's certificate, followed by its chain.
    pub cert: PathBuf,
    /// The machine's private key.
    pub key: PathBuf,
}

/// The contents of the files.
#[derive(PartialEq, Eq)]
pub(super) struct Source {
    pub(super) trust: Trust,
    pub(super) ca: Vec<u8>,
    pub(super) cert: Vec<u8>,
    pub(super) key: Vec<u8>,
}

impl TlsFiles {
    /// Returns the paths `ca.pem`, `cert.pem` and `key.pem` in a directory.
    pub fn in_dir(dir: impl Into<PathBuf>) -> Self {
        let dir = dir.into();
        Self { ca: dir.join("ca.pem"), cert: dir.join("cert.pem"), key: dir.join("key.pem"), dir }
    }

    pub(super) fn read(&self) -> Result<Option<Source>, TlsError> {
        let Some(cert) = read_if_present(&self.cert)? else { return Ok(None) };
        Ok(Some(Source { trust: self.trust()?, ca: read(&self.ca)?, cert, key: read(&self.key)? }))
    }

    /// Returns the saved policy of the cluster, or the default if there is none.
    ///
    /// # Errors
    /// If the file is unreadable or damaged.
    pub fn trust(&self) -> Result<Trust, TlsError> {
        let path = self.dir.join("trust");
        let Some(bytes) = if_present(&path, fs::read(&path))? else { return Ok(Trust::default()) };
        let decoded = codec::open(TRUST, &bytes).and_then(|payload| codec::decode(TRUST.name, payload));
        decoded.map_err(|error| TlsError::unusable(error).about(path.display()))
    }

    pub(super) fn save_trust(&self, trust: &Trust) -> Result<(), TlsError> {
        if trust.current.is_some() {
            write(&self.ca, to_pem(trust.authorities().map(|ca| &ca.certificate)).as_bytes(), PUBLIC)?;
        }
        write(&self.dir.join("trust"), &codec::seal(TRUST, &codec::encode(trust)), PUBLIC)
    }

    /// Replaces the certificate.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn save_certificate(&self, pem: &str) -> Result<(), TlsError> {
        write(&self.cert, pem.as_bytes(), PUBLIC)
    }

    /// Returns the key to enrol. It is saved first, so that an interrupted enrolment can be retried with the same key.
    ///
    /// # Errors
    /// If the file cannot be read or written.
    pub fn pending_key(&self) -> Result<Key, TlsError> {
        if let Some(text) = read_if_present(&self.pending_path())? {
            return Key::from_pem(&text);
        }
        let key = Key::generate()?;
        write(&self.pending_path(), key.to_pem().as_bytes(), PRIVATE).map(|()| key)
    }

    /// Returns whether an enrolment was started and not completed.
    #[must_use]
    pub fn has_pending_key(&self) -> bool {
        self.pending_path().exists()
    }

    /// Completes the enrolment of [`TlsFiles::pending_key`].
    ///
    /// # Errors
    /// If a file cannot be written.
    pub fn install(&self, trust: &Trust, certificate: &str) -> Result<(), TlsError> {
        self.save_trust(trust)?;
        write(&self.key, &read(&self.pending_path())?, PRIVATE)?;
        self.save_certificate(certificate)?;
        remove(&self.pending_path())
    }

    /// Returns a CA with its key, if this machine has the key.
    ///
    /// # Errors
    /// If the file is unreadable or holds another key.
    pub fn signer(&self, authority: &Authority) -> Result<Option<Signer>, TlsError> {
        read_if_present(&self.signer_path(authority))?.map(|key| Signer::new(authority.clone(), &key)).transpose()
    }

    #[doc(hidden)]
    pub fn save_signer(&self, signer: &Signer) -> Result<(), TlsError> {
        write(&self.signer_path(signer.authority()), signer.key.to_pem().as_bytes(), PRIVATE)
    }

    pub(super) fn remove_signer(&self, authority: &Authority) -> Result<(), TlsError> {
        remove(&self.signer_path(authority))
    }

    fn signer_path(&self, authority: &Authority) -> PathBuf {
        self.dir.join(format!("ca-key-{:.16}.pem", authority.id.to_string()))
    }

    fn pending_path(&self) -> PathBuf {
        self.dir.join("pending-key.pem")
    }
}

fn read(path: &Path) -> Result<Vec<u8>, TlsError> {
    read_text(path).map(String::into_bytes).map_err(|error| failed("read", path, &error))
}

fn read_if_present(path: &Path) -> Result<Option<Vec<u8>>, TlsError> {
    if_present(path, read_text(path).map(String::into_bytes))
}

fn if_present(path: &Path, read: io::Result<Vec<u8>>) -> Result<Option<Vec<u8>>, TlsError> {
    match read {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(None),
        other => other.map(Some).map_err(|error| failed("read", path, &error)),
    }
}

fn remove(path: &Path) -> Result<(), TlsError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(failed("remove", path, &error)),
        _ => Ok(()),
    }
}

fn write(path: &Path, bytes: &[u8], mode: u32) -> Result<(), TlsError> {
    let replace = || {
        let path = std::path::absolute(path)?;
        let dir = path.parent().unwrap_or(&path);
        let created = dir.ancestors().take_while(|dir| !dir.exists()).count();
        fs::create_dir_all(dir)?;
        Replacement::new(&path, Durability::Atomic)
            .temporary_path(path.with_extension("tmp"))
            .mode(mode)
            .write(bytes)?;
        dir.ancestors().take(created + 1).try_for_each(sync_names)
    };
    replace().map_err(|error| failed("write", path, &error))
}
