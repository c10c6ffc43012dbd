//! Config content in the leasing database, and copies between it and the store of a stopped node.
//!
//! Invariant: blobs belong to no generation, so the copies work whatever the `head` row says.

mod maintenance;
mod table;

use std::sync::Arc;

use leaseward_raft::Database;
use leaseward_state::config::{Digest, Version};
use leaseward_state::{Code, SetName, State};
use leaseward_sync::format::manifest;
use leaseward_sync::{BlobStore, DigestSet};
use tracing::debug;

pub(super) use self::maintenance::Maintenance;
pub(super) use self::table::BlobTable;
use super::{apply_delta, missing_everywhere, unreadable, with_store};
use crate::error::Result;

/// Stores the content of every kept version in the database, creating the tables if necessary. Returns the versions
/// whose content is in neither place. `cluster` is only logged.
///
/// # Errors
/// The database's or the store's.
pub async fn upload_all(
    database: &Database,
    cluster: u128,
    state: &State,
    store: &Arc<BlobStore>,
) -> Result<Vec<(SetName, u64)>> {
    let mut download = Download::new(database, store);
    download.table.create().await?;
    // A delta's base may be in the database alone.
    let lost = download.all_versions(state).await?;
    let missing = download.table.claim(&Vec::from_iter(download.readable)).await?;
    let failed = download.table.upload(store, &missing).await?;
    debug!(cluster = %format_args!("{cluster:032x}"), blobs = missing.len(), "uploaded config content");
    failed.first().map_or(Ok(lost), |first| Err(missing_everywhere(&failed, missing.len(), *first)))
}

/// Makes the content of every kept version durable in `store`. Returns the versions whose content is in neither place.
/// Connects only if the store lacks something. `cluster` is only logged.
///
/// # Errors
/// The database's or the store's.
pub async fn download_all(
    database: &Database,
    cluster: u128,
    state: &State,
    store: &Arc<BlobStore>,
) -> Result<Vec<(SetName, u64)>> {
    debug!(cluster = %format_args!("{cluster:032x}"), "downloading config content");
    Download::new(database, store).all_versions(state).await
}

struct Download<'a> {
    table: BlobTable,
    store: &'a Arc<BlobStore>,
    /// The blobs of kept versions that were verified in the store.
    readable: DigestSet,
}

impl<'a> Download<'a> {
    fn new(database: &Database, store: &'a Arc<BlobStore>) -> Self {
        Self { table: BlobTable::new(database), store, readable: DigestSet::default() }
    }

    async fn all_versions(&mut self, state: &State) -> Result<Vec<(SetName, u64)>> {
        let mut lost = Vec::new();
        for (manifest_digest, set) in state.sets() {
            // Ascending, so that a delta's base comes first.
            for version in set.versions.values() {
                if !self.version(version).await? {
                    lost.push((manifest_digest.clone(), version.number));
                }
            }
        }
        with_store(self.store, BlobStore::settle).await?;
        Ok(lost)
    }

    /// Returns whether the version is now complete in the store.
    async fn version(&mut self, version: &Version) -> Result<bool> {
        let manifest_digest = version.manifest;
        if let Some(delta) = version.delta.clone()
            && let Err(error) =
                with_store(self.store, move |store| apply_delta(store, delta.bytes.as_slice(), manifest_digest)).await
            && (error.code() == Code::DiskFull || error.code() == Code::Io)
        {
            return Err(error);
        }
        if !self.blobs(vec![manifest_digest]).await? {
            return Ok(false);
        }
        let chunks =
            with_store(self.store, move |store| Ok(manifest::decode(&store.get(manifest_digest)?)?.chunk_names()))
                .await?;
        self.blobs(Vec::from_iter(chunks)).await
    }

    async fn blobs(&mut self, mut digests: Vec<Digest>) -> Result<bool> {
        digests.retain(|digest| !self.readable.contains(digest));
        let unchecked = digests.clone();
        let missing = with_store(self.store, move |store| Ok(unreadable(store, unchecked))).await?;
        let mut left = missing.as_slice();
        while !left.is_empty() {
            let frames = self.table.read(&mut left).await?;
            with_store(self.store, move |store| store.put_checked(&frames)).await?;
        }
        let lost = DigestSet::from_iter(with_store(self.store, move |store| Ok(unreadable(store, missing))).await?);
        self.readable.extend(digests.into_iter().filter(|digest| !lost.contains(digest)));
        Ok(lost.is_empty())
    }
}
