//! Checks a key against a set and its versions, and encrypts file changes.

use std::collections::BTreeSet;
use std::path::Path;

use leaseward_http::model::{ConfigSet, FileChange, FileEntry, FileKind, SetPolicy};
use leaseward_state::Code;
use leaseward_sync::format::secret::{Key, is_sealed};
use leaseward_sync::publication::Rejection;
use leaseward_sync::publication::encrypt::{check_key, has_other_key, sealed_once};

use super::contents::file;
use super::query::listing;
use crate::api::not_found_as_none;
use crate::api::route::Route;
use crate::output::diagnostic::Diagnostic;
use crate::session::Session;

impl From<Rejection> for Diagnostic {
    fn from(rejection: Rejection) -> Self {
        rejection.hint.into_iter().fold(Self::new(rejection.code, rejection.what), Self::hint)
    }
}

/// Checks the key before any upload, so that voters get no plaintext and members can decrypt the version.
pub(super) fn check_policy_key(set: &str, policy: &SetPolicy, key: Option<&Key>) -> Result<(), Diagnostic> {
    Ok(check_key(set, policy.key.as_deref(), key)?)
}

/// Refuses changes that would leave files encrypted with an earlier key. No client could pull such a version, and
/// members would appear to need only the new key. Checking one file is enough, because a version has one key.
pub(super) async fn check_single_key(
    session: &Session,
    set: &str,
    key: &Key,
    changed: &[&str],
) -> Result<(), Diagnostic> {
    let config_set = not_found_as_none(session.api.get::<ConfigSet>(Route::set(set)?).await)?;
    let Some(version) = config_set.map(|config_set| config_set.version).filter(|version| *version > 0) else {
        return Ok(());
    };
    let changed: BTreeSet<&Path> = changed.iter().map(Path::new).collect();
    let is_retained = |entry: &FileEntry| {
        entry.kind == FileKind::File && !Path::new(&entry.path).ancestors().any(|path| changed.contains(path))
    };
    let entries = listing(session, set, version).await?.entries;
    let Some(entry) = entries.into_iter().filter(is_retained).min_by_key(|entry| entry.size) else { return Ok(()) };
    let bytes = file(session, set, version, &entry).await?;
    if !has_other_key(key, &entry.path, bytes) {
        return Ok(());
    }
    Err(Diagnostic::new(Code::Invalid, format!("{} of {set} v{version} is encrypted with another key", entry.path))
        .hint(format!("leaseward config pull {set} --to DIR --key OLD           then re-encrypt all files:"))
        .hint(format!("leaseward config publish {set} --from DIR --key NEW")))
}

/// Refuses a key that does not decrypt these entries, regardless of the set's current key.
pub(super) async fn check_version_key(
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

/// Encrypts the new content in a change.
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
