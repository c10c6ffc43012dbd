//! The rules for a new version, shared by the command line, the HTTP API and the library.
//!
//! Invariants:
//! - In an encrypted set every file is encrypted, and members can decrypt them all.
//! - Only a set with overlays gets files in overlay directories.

pub mod edit;
pub mod encrypt;

use leaseward_state::config::spec::SetSpec;
use leaseward_state::config::{Digest, Manifest, ManifestNode};
use leaseward_state::{Code, SetName};

use crate::format::secret::is_sealed;
use crate::{EncodedManifest, secrets_fit};

/// Why a version cannot be published.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{what}")]
pub struct Rejection {
    /// The stable error code.
    pub code: &'static str,
    /// The cause.
    pub what: String,
    /// The fix, for a user of the command line.
    pub hint: Option<String>,
}

impl Rejection {
    pub(crate) fn new(code: Code, what: impl Into<String>) -> Self {
        Self { code: code.as_str(), what: what.into(), hint: None }
    }

    fn hint(self, hint: impl Into<String>) -> Self {
        Self { hint: Some(hint.into()), ..self }
    }
}

impl From<crate::Error> for Rejection {
    fn from(error: crate::Error) -> Self {
        Self { code: error.code(), what: error.to_string(), hint: None }
    }
}

/// Checks a new version of a set whose policy has this value of `overlays`.
///
/// # Errors
/// `LW0101` if every member would get a file that is meant for some of them.
pub fn check_overlays(set: &str, overlays: bool, version: &Manifest) -> Result<(), Rejection> {
    let Some(path) = version.overlay_file().filter(|_| !overlays) else { return Ok(()) };
    let reason = format!(
        "config/{set} has no overlays, so every member would get {path}: run `leaseward config policy {set} \
         overlays=true` first, or leave that directory out"
    );
    Err(Rejection::new(Code::Invalid, reason))
}

/// Checks a version of a set that has a key. `blob` returns `None` for a blob that is missing. Its file passes, so the
/// check is final only once all content is there. `refuse` makes the caller's error from a code and a reason.
///
/// # Errors
/// Those of `blob` and `refuse`.
pub async fn check_encrypted<E, F: Future<Output = Result<Option<Vec<u8>>, E>>>(
    set: &SetName,
    spec: &SetSpec,
    version: &EncodedManifest,
    blob: impl Fn(Digest) -> F,
    refuse: fn(String, String) -> E,
) -> Result<(), E> {
    let Some(key) = &spec.key else { return Ok(()) };
    secrets_fit(version, spec).map_err(|error| refuse(error.code().to_owned(), error.to_string()))?;
    for entry in &version.entries {
        let ManifestNode::File { chunks, .. } = &entry.node else { continue };
        let first = match chunks.first() {
            Some(chunk) => blob(chunk.digest).await?,
            None => Some(Vec::new()),
        };
        if first.is_some_and(|bytes| !is_sealed(&bytes)) {
            return Err(refuse(Code::Invalid.into(), not_encrypted(set, key, &entry.path)));
        }
    }
    Ok(())
}

/// Returns the message for a plain file in an encrypted set.
#[must_use]
pub fn not_encrypted(set: &SetName, key: &str, path: &str) -> String {
    format!("config/{set} is encrypted with the key {key}, and {path} is not: publish it with that key (`--key FILE`)")
}
