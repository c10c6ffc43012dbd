//! Builds the API's view of the store from the state.

use leaseward_state::State;
use leaseward_state::kv::KeyValue;

use super::model::{Base64, KvKey, KvStatus};
use crate::model::StringU64;

pub(super) fn wide(revision: i64) -> StringU64 {
    StringU64(revision.try_into().unwrap_or_default())
}

/// Returns a key as text, with `\xNN` for each byte that is not UTF-8. Control characters stay as they are.
#[must_use]
pub fn key_text(key: &[u8]) -> String {
    key.utf8_chunks().flat_map(|chunk| [chunk.valid().to_owned(), chunk.invalid().escape_ascii().to_string()]).collect()
}

pub(crate) fn status(state: &State) -> KvStatus {
    let (store, usage) = (state.kv(), state.kv().usage());
    KvStatus {
        revision: wide(store.revision()),
        compact_revision: wide(store.compacted()),
        keys: usage.keys,
        leases: usage.leases,
        bytes: usage.bytes,
        quota_bytes: usage.quota,
        history_bytes: usage.history_bytes,
        importing: store.check_ready().is_err(),
    }
}

pub(super) fn key(stored: &KeyValue) -> KvKey {
    KvKey {
        name: key_text(&stored.key),
        name_base64: std::str::from_utf8(&stored.key).is_err().then(|| Base64(stored.key.to_vec())),
        value: None,
        value_base64: None,
        size: stored.value.len() as u64,
        create_revision: wide(stored.create_revision),
        mod_revision: wide(stored.mod_revision),
        version: wide(stored.version).0,
        lease: (stored.lease != 0).then(|| format!("{:016x}", stored.lease)),
    }
}

pub(super) fn key_with_value(stored: &KeyValue) -> KvKey {
    match String::from_utf8(stored.value.to_vec()) {
        Ok(text) => KvKey { value: Some(text), ..key(stored) },
        Err(binary) => KvKey { value_base64: Some(Base64(binary.into_bytes())), ..key(stored) },
    }
}
