//! Tracks the config versions whose content has no durable copy.
//!
//! Invariant: a version counts as lost only after a quorum of voters, or the database, has confirmed that it lacks a
//! blob. A lost version is still retried, but does not keep this node from voting.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use leaseward_state::SetName;
use leaseward_state::config::{Digest, Version};
use tokio::time::Instant;

use super::QuorumContent;

/// How often the content of a lost version is requested again.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A version by its set, number and manifest.
pub(super) type VersionKey = (SetName, u64, Digest);

/// The lost versions, each with the time of its next retry.
#[derive(Default)]
pub(super) struct LostVersions(Mutex<BTreeMap<VersionKey, Instant>>);

impl LostVersions {
    pub(super) fn insert(&self, key: VersionKey) {
        self.lock().insert(key, Instant::now() + RETRY_INTERVAL);
    }

    pub(super) fn retain(&self, mut keep: impl FnMut(&VersionKey) -> bool) {
        self.lock().retain(|key, _| keep(key));
    }

    /// Returns whether a version is lost, and its retry is not due.
    pub(super) fn is_backing_off(&self, key: &VersionKey) -> bool {
        self.lock().get(key).is_some_and(|retry| Instant::now() < *retry)
    }

    /// Returns `None` if no version is lost.
    pub(super) fn next_retry(&self) -> Option<Instant> {
        self.lock().values().min().copied()
    }

    pub(super) fn has_manifest(&self, digest: Digest) -> bool {
        self.lock().keys().any(|(.., manifest)| *manifest == digest)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<VersionKey, Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl QuorumContent {
    /// Returns the retained versions whose content is lost, by set and number.
    #[must_use]
    pub fn lost_versions(&self) -> Vec<(SetName, u64)> {
        self.lost.lock().keys().map(|(set, number, _)| (set.clone(), *number)).collect()
    }

    /// Returns whether a version that this node has just failed to fetch is lost.
    pub(super) async fn is_lost(&self, version: &Version) -> bool {
        let mut missing = self.lacking(&[version.manifest]).await;
        if missing.is_empty() {
            let Ok(tree) = self.manifest_now(version.manifest, None).await else { return false };
            missing = self.lacking(&tree.chunk_names().into_iter().collect::<Vec<_>>()).await;
        }
        match missing.first() {
            Some(first) => self.quorum_lacks(*first).await,
            None => false,
        }
    }
}
