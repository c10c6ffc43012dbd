//! Builds committed versions from deltas or fetches them from other voters, and garbage-collects unreferenced blobs.
//!
//! Invariants:
//! - A lagging voter serves only what it has. It reports its content complete only once that content is durable,
//!   or lost (`lost.rs`).
//! - A blob is removed only after a linearizable read of the state and a read of every retained manifest, and only if
//!   it is neither referenced nor pinned.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use leaseward_raft::consensus::wakeups::Subscription;
use leaseward_raft::net::wire::{Purpose, RpcRequest, RpcResponse};
use leaseward_raft::{Blobs as _, NodeId};
use leaseward_state::config::delta::InlineDelta;
use leaseward_state::config::{Digest, Version};
use leaseward_state::state::ConfigSet;
use leaseward_state::{Code, SetName, State};
use leaseward_sync::BlobStore;
use leaseward_sync::format::{delta, manifest};
use tokio::time::{Instant, sleep, sleep_until};
use tracing::{debug, info, warn};

use super::QuorumContent;
use super::gc_pins::GcPins;
use super::lost::VersionKey;
use super::ready::apply_delta;
use crate::error::Result;
use crate::limits::{COLLECT_INTERVAL, DELTA_APPLY_DELAY, DELTA_APPLY_DELAY_MAX, DELTA_WITHIN, SETTLE_AFTER};

/// The pause after content could not be completed or synced.
const FAILURE_PAUSE: Duration = Duration::from_secs(1);

type VersionKeys = BTreeSet<VersionKey>;

impl QuorumContent {
    /// Builds or fetches the content of committed versions, and collects unreferenced blobs, until cancelled.
    pub(crate) async fn catch_up(self) {
        let mut objects = self.replica.objects();
        let mut seen = VersionKeys::new();
        let (mut sync_at, mut losses) = (None, 0);
        let started = Instant::now();
        let mut collect_at = started + self.retention;

        loop {
            match self.with_store(|store| Ok(store.losses())).await {
                Ok(current_losses) if current_losses != losses => {
                    // The store has lost blobs, so every version must be checked again.
                    seen.clear();
                    losses = current_losses;
                }
                Ok(_) | Err(_) => {}
            }

            if self.votes() {
                self.wait_for_members(&mut objects, &seen).await;
            }
            let state = objects.state();
            let before = seen.clone();
            if !self.complete(&state, &mut seen).await {
                // Do not retry at every state change: on a full disk that would only add load and log lines.
                sleep(FAILURE_PAUSE).await;
                self.pins.rotate(self.retention, Instant::now());
                if collect_at <= Instant::now() {
                    collect_at = Instant::now() + COLLECT_INTERVAL.min(self.retention / 2);
                    // On a full disk, collecting unreferenced blobs may free enough space.
                    self.collect_and_log().await;
                }
                continue;
            }

            // The sync is delayed: members on this disk are syncing their trees now, and one sync covers several
            // versions.
            if !seen.is_subset(&before) || sync_at.is_some() {
                sync_at.get_or_insert_with(|| Instant::now() + SETTLE_AFTER);
            } else {
                self.replica.has_content_of(state.revision());
            }

            let due = sync_at.unwrap_or(collect_at);
            tokio::select! {
                changed = objects.changed() => if !changed { return },
                () = sleep_until(self.lost.next_retry().map_or(due, |retry| retry.min(due))) => {}
            }

            // Content is reported complete only once it is durable, and only if no blob was lost meanwhile.
            if sync_at.is_some_and(|at| at <= Instant::now()) {
                match self.with_store(|store| store.settle().map(|()| store.losses())).await {
                    Ok(current_losses) if current_losses != losses => continue,
                    Ok(_) => {
                        sync_at = None;
                        self.replica.has_content_of(state.revision());
                    }
                    Err(error) => {
                        warn!(%error, "failed to sync config content to disk");
                        sleep(FAILURE_PAUSE).await;
                    }
                }
            }

            self.pins.rotate(self.retention, Instant::now());
            if sync_at.is_none() && collect_at <= Instant::now() {
                collect_at = Instant::now() + COLLECT_INTERVAL.min(self.retention / 2);
                self.collect_and_log().await;
            }
        }
    }

    /// Returns whether this node votes. A non-voter may be promoted soon, so it catches up without delay.
    fn votes(&self) -> bool {
        let status = self.replica.status();
        status.membership.voters.iter().any(|voters| voters.contains(&status.node))
    }

    async fn collect_and_log(&self) {
        match self.collect().await {
            Ok(0) => {}
            Ok(removed) => info!(removed, "removed unreferenced blobs"),
            Err(error) => warn!(%error, "blob garbage collection failed"),
        }
    }

    /// Waits briefly while every new version can be built from local content. A request for a blob ends the wait.
    async fn wait_for_members(&self, objects: &mut Subscription, seen: &VersionKeys) {
        let mut until = Instant::now() + DELTA_APPLY_DELAY;
        let latest = until + DELTA_APPLY_DELAY_MAX;
        while can_wait(&objects.state(), seen) {
            tokio::select! {
                changed = objects.changed() => if !changed { return },
                () = self.demand.notified() => return,
                () = sleep_until(until) => {
                    if until >= latest || !members_are_busy(&objects.state(), seen) {
                        return;
                    }
                    until = latest.min(until + DELTA_APPLY_DELAY / 2);
                }
            }
        }
    }

    /// Builds or fetches the content of the retained versions. Returns whether all of it is here, except for lost
    /// versions. It may not be durable yet.
    async fn complete(&self, state: &State, seen: &mut VersionKeys) -> bool {
        let mut complete = true;
        let (mut present, mut sources) = (VersionKeys::new(), self.durable_peers());
        let mut lost = VersionKeys::new();

        for (name, set) in state.sets() {
            // Ascending, so that a delta's base is complete before the delta is applied.
            for version in set.versions.values() {
                let key = (name.clone(), version.number, version.manifest);
                if !seen.contains(&key) {
                    if self.lost.is_backing_off(&key) {
                        lost.insert(key);
                        continue;
                    }
                    if self.waits_for_space(version.manifest).await {
                        complete = false;
                        continue;
                    }

                    // The log has no delta for this version, but a peer may compute one from the previous version.
                    if let Some((.., before)) =
                        present.last().filter(|(set_name, ..)| set_name == name && version.delta.is_none())
                    {
                        self.request_delta(&mut sources, name, *before, version.manifest).await;
                    }

                    let base = version.delta.as_ref().and_then(|delta| set.versions.get(&delta.base));
                    let base = base.map(|base| (name.clone(), base.number, base.manifest));
                    let base = base.filter(|base| present.contains(base)).map(|(_, _, manifest)| manifest);
                    match self.version(version, base).await {
                        Ok(0) => {}
                        Ok(blobs) => {
                            debug!(set = %name, version = version.number, blobs, "config version content is complete");
                        }
                        Err(error) => {
                            if error.code() == Code::ContentMissing && self.is_lost(version).await {
                                self.lost.insert(key.clone());
                                lost.insert(key);
                            } else {
                                complete = false;
                            }
                            if error.code() == Code::DiskFull
                                && let Ok(free_bytes) = self.with_store(BlobStore::spare).await
                            {
                                self.disk_full.record_failure(version.manifest, free_bytes);
                            }
                            if self.logged_missing().insert((version.manifest, error.code().to_owned())) {
                                warn!(
                                    set = %name, version = version.number, %error,
                                    "config version content is missing; retrying"
                                );
                            }
                            continue;
                        }
                    }
                }
                present.insert(key);
            }
        }

        *seen = present;
        self.lost.retain(|key| lost.contains(key));
        if complete && lost.is_empty() && !std::mem::take(&mut *self.logged_missing()).is_empty() {
            info!("all config content is present again");
        }
        self.built_up_to.fetch_max(state.revision().0, Ordering::Release);
        self.examine_versions(state, seen).await;
        complete
    }

    fn logged_missing(&self) -> MutexGuard<'_, BTreeSet<(Digest, String)>> {
        self.logged_missing.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether a version recently did not fit on the disk, and the free space has not grown since.
    async fn waits_for_space(&self, manifest: Digest) -> bool {
        let Some(bytes) = self.disk_full.retry_threshold(manifest) else { return false };
        self.with_store(BlobStore::spare).await.is_ok_and(|free_bytes| free_bytes < bytes)
    }

    /// Requests the delta from `base`, which is complete here, to a version that was committed without this voter, and
    /// applies it. If that fails, the caller fetches the blobs. An unresponsive voter is removed from `sources`, so
    /// that it costs one timeout even if many versions were missed.
    async fn request_delta(&self, sources: &mut Vec<NodeId>, set: &SetName, base: Digest, next: Digest) {
        let _claim = self.arrivals.claim_planned(&[next]);
        let _request = self.arrivals.claim_requested(&self.arrivals.wait_for_pushes(vec![next]).await);
        // Wait for a pushed delta that may be being applied.
        drop(self.deltas.permit().await);
        if self.lacking(&[next]).await.is_empty() {
            return;
        }
        let request = RpcRequest::Delta { set: set.clone(), base, next };
        while let Some(&id) = sources.last() {
            let Ok(RpcResponse::Delta(response)) = self.replica.ask(id, Purpose::Bulk, &request, DELTA_WITHIN).await
            else {
                sources.pop();
                continue;
            };
            if let Some(delta) = response
                && let Err((code, why)) = self.local().put_delta(None, delta).await
            {
                info!(%set, node = id, code, why, "failed to apply a delta; fetching blobs instead");
            }
            // If one voter has no delta, the next one would fail to compute it too.
            return;
        }
    }

    /// Completes one version in the local store, and returns the number of blobs added. `base` is the manifest of the
    /// delta's base, if that version is complete.
    pub(crate) async fn version(&self, version: &Version, base: Option<Digest>) -> Result<usize> {
        let mut added = 0;
        if let Some(delta) = &version.delta
            && !self.lacking(&[version.manifest]).await.is_empty()
        {
            let (bytes, next) = (delta.bytes.clone(), version.manifest);
            let _permit = self.deltas.permit().await;
            match self.with_store(move |store| apply_delta(store, bytes.as_slice(), next)).await {
                Ok(built) if base.is_some() => return Ok(built),
                // The delta supplied the new blobs, but the base may lack some of the others.
                Ok(built) => added = built,
                Err(error) => {
                    info!(version = version.number, %error, "failed to apply a delta; fetching blobs instead");
                }
            }
        }

        if version.delta.is_none() {
            // The commit may have overtaken a pushed delta that is still being applied. Wait, or all of its blobs would
            // be fetched too.
            drop(self.deltas.permit().await);
        }

        let had_manifest = self.lacking(&[version.manifest]).await.is_empty();
        if !had_manifest {
            self.fetch_unless_pushed(vec![version.manifest]).await?;
            // The manifest must be in the store, and not only in the cache.
            self.get_now(version.manifest).await?;
            added += 1;
        }

        let tree = self.manifest_now(version.manifest, None).await?;
        let referenced: Vec<Digest> = match base {
            // The base is complete, so only the chunks that differ from it need a check.
            Some(base) => {
                let base = self.manifest_now(base, Some(&tree)).await?;
                delta::only_in(&tree, &base).iter().map(|chunk| chunk.digest).collect()
            }
            None => tree.chunk_names().into_iter().collect(),
        };

        let to_fetch = self.lacking(&referenced).await;
        let fetched = to_fetch.len();
        added += fetched;
        // Blobs that no node supplies may still be built from the delta, even if the manifest was already here.
        let missing = self.fetch_unless_pushed(to_fetch).await?;
        if let Some(first) = missing.first() {
            let Some(delta) = &version.delta else { return Err(super::missing_everywhere(&missing, fetched, *first)) };
            let (bytes, next) = (delta.bytes.clone(), version.manifest);
            self.with_store(move |store| apply_delta(store, bytes.as_slice(), next)).await?;
            // The delta has supplied this version's new blobs, but those of its base may still be missing.
            let missing = self.lacking(&missing).await;
            if let Some(first) = missing.first() {
                return Err(super::missing_everywhere(&missing, fetched, *first));
            }
        }
        Ok(added)
    }

    /// Removes the blobs that no retained version references. Returns their number.
    async fn collect(&self) -> Result<usize> {
        let read = self.replica.read().await;
        let state = read.map_err(crate::error::Error::from)?.state;
        let mut referenced = manifests(&state);
        let digests: Vec<Digest> = referenced.iter().copied().collect();
        let mut needed = HashSet::new();
        for digest in self.lacking(&digests).await {
            // The manifest is missing here, but its chunks may be present and must be kept.
            if !self.lost.has_manifest(digest) {
                needed.extend(self.manifest_from_peers(digest).await?.chunk_names());
            }
            referenced.remove(&digest);
        }
        for state in self.states_of_backups() {
            // A backup reads missing content from other nodes.
            let backup_manifests: Vec<Digest> = manifests(&state).into_iter().collect();
            let missing = self.lacking(&backup_manifests).await;
            referenced.extend(backup_manifests.into_iter().filter(|digest| !missing.contains(digest)));
        }

        let pins = Arc::clone(&self.pins);
        self.with_store(move |store| sweep(store, &referenced, needed, &pins)).await
    }

    /// Protects the blobs that this state references from garbage collection, until the state is dropped.
    pub(crate) fn keep_for_backup(&self, state: &Arc<State>) {
        self.backups.lock().unwrap_or_else(PoisonError::into_inner).push(Arc::downgrade(state));
    }

    fn states_of_backups(&self) -> Vec<Arc<State>> {
        let mut backups = self.backups.lock().unwrap_or_else(PoisonError::into_inner);
        backups.retain(|state| state.strong_count() > 0);
        backups.iter().filter_map(Weak::upgrade).collect()
    }
}

pub(super) fn manifests(state: &State) -> BTreeSet<Digest> {
    state.sets().flat_map(|(_, set)| set.versions.values().map(|version| version.manifest)).collect()
}

/// Returns whether a member that was up to date has yet to apply a version that is new here. Members on any other
/// version, such as those that are offline, cause no wait.
fn members_are_busy(state: &State, seen: &VersionKeys) -> bool {
    let updated_sets = |(name, set): (&SetName, &ConfigSet)| {
        let is_seen = |version: &&Arc<Version>| seen.contains(&(name.clone(), version.number, version.manifest));
        let complete = set.versions.values().rev().find(is_seen).map_or(0, |version| version.number);
        (set.versions.get_max()?.0 > complete).then(|| (name.clone(), complete))
    };
    let updated_sets: BTreeMap<SetName, u64> = state.sets().filter_map(updated_sets).collect();
    state.syncs().any(|((name, _), member)| updated_sets.get(name).is_some_and(|complete| member.applied == *complete))
}

/// Returns whether there are new versions, and all of them can be built later from local content and the deltas in the
/// log. The state drops old versions with their deltas, so at most half of a set's retained versions may wait.
fn can_wait(state: &State, seen: &VersionKeys) -> bool {
    let mut has_new = false;
    for (name, set) in state.sets() {
        let (mut base, mut waiting) = (None, 0);
        for version in set.versions.values() {
            if !seen.contains(&(name.clone(), version.number, version.manifest)) {
                let is_buildable = |delta: &InlineDelta| delta.base == 0 || base == Some(delta.base);
                if !version.delta.as_ref().is_some_and(is_buildable) {
                    return false;
                }
                waiting += 1;
            }
            base = Some(version.number);
        }
        if waiting * 2 > set.spec.keep_versions {
            return false;
        }
        has_new |= waiting > 0;
    }
    has_new
}

/// Removes every blob that is not one of the `referenced` manifests, one of their chunks, `needed` or pinned. Returns
/// the number removed. Fails before any removal if a manifest is missing or unreadable.
///
/// Then compacts the store. Corrupt data that was set aside is deleted once every needed blob is present.
fn sweep(
    store: &BlobStore,
    referenced: &BTreeSet<Digest>,
    mut needed: HashSet<Digest>,
    pins: &GcPins,
) -> leaseward_sync::Result<usize> {
    needed.extend(referenced);
    for digest in referenced {
        needed.extend(manifest::decode(&store.get(*digest)?)?.chunk_names());
    }
    let mut removed = 0;
    for digest in store.digests() {
        if !needed.contains(&digest)
            && let Some(done) = pins.unless_pinned(digest, || store.remove(digest))
        {
            done?;
            removed += 1;
        }
    }
    store.compact()?;
    if store.missing(&needed.into_iter().collect::<Vec<_>>()).is_empty() {
        store.drop_damaged()?;
    }
    Ok(removed)
}

#[cfg(test)]
#[path = "collect_tests.rs"]
mod collect_tests;

#[cfg(test)]
#[path = "deferred_build_tests.rs"]
mod deferred_build_tests;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::BLOB_PIN_DURATION;

    /// Publishes one file into a store. Returns the digests of the manifest and of its only chunk.
    pub(super) fn put(store: &BlobStore, text: &str) -> [Digest; 2] {
        let temp = tempfile::tempdir().unwrap();
        std::fs::write(temp.path().join("a"), text).unwrap();
        let scanned = leaseward_sync::scan(temp.path()).unwrap();
        let encoded = manifest::encode(scanned.manifest());
        let (tree, chunk) = (leaseward_sync::digest_of(&encoded), leaseward_sync::digest_of(text.as_bytes()));
        store.put_many(&[(tree, encoded), (chunk, text.as_bytes().to_vec())]).unwrap();
        [tree, chunk]
    }

    pub(super) fn has(store: &BlobStore, digests: [Digest; 2]) -> [bool; 2] {
        digests.map(|digest| store.get(digest).is_ok())
    }

    #[tokio::test(start_paused = true)]
    async fn sweep_keeps_only_referenced_and_pinned_blobs() {
        let temp = tempfile::tempdir().unwrap();
        let (store, pins, hour) = (BlobStore::open(temp.path()).unwrap(), GcPins::default(), BLOB_PIN_DURATION);
        let (retained, dropped, pinned) = (put(&store, "kept"), put(&store, "dropped"), put(&store, "pinned"));
        let referenced = BTreeSet::from([retained[0]]);
        pins.rotate(hour, Instant::now());
        pins.pin(&pinned);
        assert_eq!(sweep(&store, &referenced, HashSet::new(), &pins).unwrap(), 2);
        assert_eq!([retained, dropped, pinned].map(|names| has(&store, names)), [[true; 2], [false; 2], [true; 2]]);
        // A request just before the first pin expires keeps the blob for another hour.
        tokio::time::advance(hour * 9 / 10).await;
        pins.rotate(hour, Instant::now());
        pins.pin(&pinned[1..]);
        for _ in 0..9 {
            tokio::time::advance(hour / 10).await;
            pins.rotate(hour, Instant::now());
            sweep(&store, &referenced, HashSet::new(), &pins).unwrap();
            assert!(has(&store, pinned)[1]);
        }
        for _ in 0..2 {
            tokio::time::advance(hour + Duration::from_secs(1)).await;
            pins.rotate(hour, Instant::now());
        }
        sweep(&store, &referenced, HashSet::new(), &pins).unwrap();
        assert_eq!([retained, pinned].map(|names| has(&store, names)), [[true; 2], [false; 2]]);
        // The result is the same after the store is reopened.
        drop(store);
        let store = BlobStore::open(temp.path()).unwrap();
        assert_eq!(store.digests().len(), 2);
        assert_eq!(has(&store, retained), [true; 2]);
    }

    #[test]
    fn corrupt_pack_is_kept_until_all_needed_blobs_are_present() {
        let temp = tempfile::tempdir().unwrap();
        let pins = GcPins::default();
        let store = BlobStore::open(temp.path()).unwrap();
        let (retained, needed) = (put(&store, "kept"), put(&store, "needed, too"));
        let referenced = BTreeSet::from([retained[0], needed[0]]);
        // Each manifest is stored complete in a pack of its own.
        let manifests = referenced.iter().map(|digest| (*digest, store.get(*digest).unwrap())).collect::<Vec<_>>();
        drop(store);
        let pack = leaseward_sync::stored(temp.path()).unwrap()[&needed[1]].clone();
        let bytes = std::fs::read(&pack).unwrap();
        std::fs::write(&pack, &bytes[1..]).unwrap();
        let damaged = pack.with_extension("damaged");
        let store = BlobStore::open(temp.path()).unwrap();
        store.put_many(&manifests).unwrap();
        sweep(&store, &referenced, HashSet::new(), &pins).unwrap();
        assert!(damaged.exists(), "a needed blob is still missing");
        drop(store);
        let store = BlobStore::open(temp.path()).unwrap();
        assert!(damaged.exists(), "reopening the store keeps the damaged pack");
        store.put(needed[1], b"needed, too").unwrap();
        sweep(&store, &referenced, HashSet::new(), &pins).unwrap();
        assert!(!damaged.exists(), "the damaged pack was not deleted");
        assert_eq!(has(&store, needed), [true; 2]);
    }

    #[test]
    fn missing_or_corrupt_manifest_aborts_the_sweep() {
        let temp = tempfile::tempdir().unwrap();
        let (store, pins) = (BlobStore::open(temp.path()).unwrap(), GcPins::default());
        let (retained, other) = (put(&store, "kept"), put(&store, "other"));
        let missing = Digest([9; 32]);
        assert_eq!(
            sweep(&store, &BTreeSet::from([retained[0], missing]), HashSet::new(), &pins).unwrap_err().code(),
            "LW0801"
        );
        std::fs::write(&leaseward_sync::stored(temp.path()).unwrap()[&retained[0]], "damaged").unwrap();
        assert_eq!(sweep(&store, &BTreeSet::from([retained[0]]), HashSet::new(), &pins).unwrap_err().code(), "LW0802");
        assert_eq!(has(&store, other), [true; 2]);
    }
}

#[cfg(test)]
#[path = "ready_tests.rs"]
mod ready_tests;
