//! Reads all keys and leases of an etcd into memory, at one revision.
//!
//! etcd's JSON omits default values, and writes 64-bit numbers as strings.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use leaseward_http::key_text;
use leaseward_http::model::{Base64, KvImportedKey, KvImportedLease, StringU64, number};
use leaseward_state::Code;
use leaseward_state::kv::{RECORD_OVERHEAD_BYTES, REQUEST_BYTES_MAX};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use serde_json::json;

use super::gateway::Gateway;
use crate::output::diagnostic::Diagnostic;

/// etcd limits a page only by its number of keys. That number adapts, so that a page has about this many bytes.
const PAGE_BYTES: usize = 4 << 20;
const PAGE_KEYS_MIN: usize = 8;
const PAGE_KEYS_MAX: usize = 1_024;

/// Keys in a page without values.
const NAMES_PER_PAGE: usize = 4_096;

/// The largest key with its value, as the quota counts it.
const KEY_BYTES_MAX: usize = REQUEST_BYTES_MAX + RECORD_OVERHEAD_BYTES as usize;

/// The content of an etcd.
#[derive(Default)]
pub(super) struct Snapshot {
    pub(super) revision: StringU64,
    pub(super) keys: Vec<KvImportedKey>,
    /// Longest first, so that the short TTLs start last.
    pub(super) leases: Vec<KvImportedLease>,
    /// The last change and the lease of each key that the etcd still has.
    live_keys: BTreeMap<Vec<u8>, (StringU64, i64)>,
}

#[derive(Deserialize)]
struct Page {
    header: Header,
    #[serde(default)]
    kvs: Vec<Key>,
    #[serde(default)]
    more: bool,
}

#[derive(Deserialize)]
struct Header {
    revision: StringU64,
}

#[derive(Deserialize)]
struct Key {
    key: Base64,
    #[serde(default)]
    value: Base64,
    create_revision: StringU64,
    mod_revision: StringU64,
    version: StringU64,
    #[serde(default, deserialize_with = "signed")]
    lease: i64,
}

#[derive(Deserialize)]
struct Leases {
    #[serde(default)]
    leases: Vec<Lease>,
}

#[derive(Deserialize)]
struct Lease {
    #[serde(rename = "ID", deserialize_with = "signed")]
    id: i64,
    /// 0 if the lease has ended.
    #[serde(default, rename = "grantedTTL", deserialize_with = "signed")]
    granted: i64,
}

fn signed<'de, D: Deserializer<'de>>(from: D) -> Result<i64, D::Error> {
    number::text(from)?.parse().map_err(D::Error::custom)
}

/// Returns how much a key counts towards the quota.
pub(super) fn size(key: &KvImportedKey) -> usize {
    RECORD_OVERHEAD_BYTES as usize + key.key.0.len() + key.value.0.len()
}

impl Snapshot {
    /// Reads an etcd. Stops as soon as its keys exceed `quota` bytes.
    pub(super) async fn read(etcd: &mut Gateway, quota: u64) -> Result<Self, Diagnostic> {
        let mut snapshot = Self { revision: revision(etcd).await?, ..Self::default() };
        snapshot.read_keys(etcd, quota).await?;
        snapshot.read_leases(etcd).await?;
        Ok(snapshot)
    }

    /// Moves to the etcd's current revision, and drops the leases that have ended. Fails after any other change.
    pub(super) async fn catch_up(&mut self, etcd: &mut Gateway) -> Result<(), Diagnostic> {
        let before = self.revision;
        let now = revision(etcd).await?;
        if now == before {
            return Ok(());
        }
        let changed = |key: &[u8], verb: &str| {
            let message = format!("etcd changed during the import: key `{:.200}` was {verb}", key_text(key));
            Diagnostic::new(Code::VersionConflict, message).hint("stop etcd's clients, and import again")
        };

        // Every key that is left must be unchanged.
        let (mut missing, mut first) = (std::mem::take(&mut self.live_keys), Base64(vec![0]));
        loop {
            let range = json!({
                "key": first, "range_end": Base64(vec![0]), "limit": NAMES_PER_PAGE, "revision": now, "keys_only": true
            });
            let page: Page = etcd.call("kv/range", &range).await?;
            let is_last = !page.more || page.kvs.is_empty();
            for Key { key, mod_revision, .. } in page.kvs {
                let cached = missing.remove(&key.0).filter(|(cached, _)| *cached == mod_revision);
                first = Base64([&key.0[..], &[0]].concat());
                self.live_keys.insert(key.0.clone(), cached.ok_or_else(|| changed(&key.0, "written"))?);
            }
            if is_last {
                break;
            }
        }

        // Every other key must have ended with its lease.
        let listed: Leases = etcd.call("lease/leases", &json!({})).await?;
        let alive: BTreeSet<i64> = listed.leases.iter().map(|lease| lease.id).collect();
        if let Some((key, _)) = missing.iter().find(|(_, (_, lease))| *lease == 0 || alive.contains(lease)) {
            return Err(changed(key, "deleted"));
        }
        self.leases.retain(|lease| alive.contains(&lease.id.0.cast_signed()));
        self.revision = now;
        Ok(())
    }

    async fn read_keys(&mut self, etcd: &mut Gateway, quota: u64) -> Result<(), Diagnostic> {
        let (mut limit, mut total) = (PAGE_KEYS_MIN, 0);
        loop {
            let mut first = self.keys.last().map(|last| last.key.clone()).unwrap_or_default();
            first.0.push(0);
            let range =
                json!({ "key": first, "range_end": Base64(vec![0]), "limit": limit, "revision": self.revision });
            let page: Page = etcd.call("kv/range", &range).await?;
            let bytes = self.add_keys(page.kvs)?;
            total += bytes as u64;
            if total > quota {
                let message = format!("cannot import: etcd's keys exceed the store's quota of {quota} bytes");
                return Err(Diagnostic::new(Code::LimitReached, message).hint("leaseward kv quota SIZE      raise it"));
            }
            if !page.more {
                return Ok(());
            }
            let empty = || Diagnostic::new(Code::MalformedMessage, "etcd sent an empty page that is not the last");
            let fitting = PAGE_BYTES.saturating_mul(limit).checked_div(bytes).ok_or_else(empty)?;
            limit = fitting.min(limit * 2).clamp(PAGE_KEYS_MIN, PAGE_KEYS_MAX);
        }
    }

    /// Returns how much the added keys count towards the quota.
    fn add_keys(&mut self, keys: Vec<Key>) -> Result<usize, Diagnostic> {
        let mut bytes = 0;
        for Key { key, value, create_revision, mod_revision, version, lease } in keys {
            let lease = StringU64(lease.cast_unsigned());
            let key = KvImportedKey { key, value, create_revision, mod_revision, version, lease };
            if size(&key) > KEY_BYTES_MAX {
                let message =
                    format!("cannot import key `{:.200}`: it exceeds the limit of 1.5 MiB", key_text(&key.key.0));
                return Err(Diagnostic::new(Code::LimitReached, message).hint("shrink or delete the key in etcd"));
            }
            bytes += size(&key);
            self.live_keys.insert(key.key.0.clone(), (mod_revision, lease.0.cast_signed()));
            self.keys.push(key);
        }
        Ok(bytes)
    }

    async fn read_leases(&mut self, etcd: &mut Gateway) -> Result<(), Diagnostic> {
        let listed: Leases = etcd.call("lease/leases", &json!({})).await?;
        let attached = self.keys.iter().map(|key| key.lease.0.cast_signed()).filter(|id| *id != 0);
        let ids: BTreeSet<i64> = listed.leases.iter().map(|lease| lease.id).chain(attached).collect();
        for id in ids {
            let lease: Lease = etcd.call("lease/timetolive", &json!({ "ID": id.to_string() })).await?;
            // The import deletes the keys of a lease that is left out.
            if lease.granted > 0 {
                self.leases.push(KvImportedLease { id: StringU64(id.cast_unsigned()), ttl_seconds: lease.granted });
            }
        }
        self.leases.sort_by_key(|lease| Reverse(lease.ttl_seconds));
        Ok(())
    }
}

/// Returns the etcd's revision, by a linearizable read.
async fn revision(etcd: &mut Gateway) -> Result<StringU64, Diagnostic> {
    etcd.sign_in().await?;
    let page: Page = etcd.call("kv/range", &json!({ "key": Base64(vec![0]), "count_only": true })).await?;
    Ok(page.header.revision)
}

/// Returns whether the text is a page of keys or a list of leases.
#[cfg(feature = "fuzzing")]
pub(crate) fn fuzz(text: &str) -> bool {
    let mut snapshot = Snapshot::default();
    let is_page = serde_json::from_str::<Page>(text).is_ok_and(|page| snapshot.add_keys(page.kvs).is_ok());
    for key in &snapshot.keys {
        let sent: KvImportedKey = serde_json::from_value(json!(key)).expect("the API reads an imported key");
        assert_eq!((&sent.key.0, &sent.value.0, sent.lease.0), (&key.key.0, &key.value.0, key.lease.0));
    }
    is_page || serde_json::from_str::<Leases>(text).is_ok_and(|listed| !listed.leases.is_empty())
}
