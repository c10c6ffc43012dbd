//! A cache of parsed manifests. The next version builds on one, and an export needs one for each file.
//!
//! Invariant: the two most recently used stay cached whatever their size, because a diff alternates between two
//! versions. The others hold at most [`RECENT_ENTRIES_MAX`] paths in total.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use leaseward_state::config::Digest;
use leaseward_sync::EncodedManifest;

use crate::limits::{RECENT_ENTRIES_MAX, RECENT_KEPT};

#[derive(Default)]
pub(super) struct ManifestCache {
    /// The most recently used manifest comes first.
    cached: Mutex<VecDeque<Arc<EncodedManifest>>>,
    /// Held while a manifest is parsed, because many callers request the same one at once.
    reading: Mutex<()>,
}

impl ManifestCache {
    /// Returns a cached manifest. Does not wait for one that is being parsed.
    pub(super) fn get(&self, digest: Digest) -> Option<Arc<EncodedManifest>> {
        let mut cached = self.cached();
        let at = cached.iter().position(|tree| tree.name() == digest)?;
        let tree = cached.remove(at)?;
        cached.push_front(Arc::clone(&tree));
        Some(tree)
    }

    /// As [`EncodedManifest::read_named`], and caches the result. Blocks.
    pub(super) fn read(
        &self,
        text: Vec<u8>,
        digest: Digest,
        other: Option<&EncodedManifest>,
    ) -> leaseward_sync::Result<Arc<EncodedManifest>> {
        let _guard = self.reading.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(tree) = self.get(digest) {
            return Ok(tree);
        }
        let tree = Arc::new(EncodedManifest::read_named(text, digest, other)?);
        let (mut cached, mut evicted) = (self.cached(), Vec::new());
        cached.push_front(Arc::clone(&tree));
        while cached.len() > RECENT_KEPT
            || cached.iter().skip(2).map(|tree| tree.entries.len()).sum::<usize>() > RECENT_ENTRIES_MAX
        {
            evicted.push(cached.pop_back());
        }
        // Release the lock before the evicted manifests are freed, which takes milliseconds.
        drop(cached);
        Ok(tree)
    }

    fn cached(&self) -> MutexGuard<'_, VecDeque<Arc<EncodedManifest>>> {
        self.cached.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use leaseward_state::config::{Manifest, ManifestEntry, ManifestNode};

    use super::*;

    /// Parses a manifest with this many paths through the cache, and returns its digest.
    fn read(recent: &ManifestCache, paths: usize) -> Digest {
        let entry = |i| ManifestEntry { path: format!("{i:06}"), node: ManifestNode::Directory { mode: 0o755 } };
        let tree = EncodedManifest::new(Manifest { entries: (0..paths).map(entry).collect(), xattrs: None });
        recent.read(tree.text().to_vec(), tree.name(), None).unwrap().name()
    }

    #[test]
    fn manifest_in_use_stays_cached() {
        let recent = ManifestCache::default();
        let (used, unused) = (read(&recent, 0), read(&recent, 1));
        for other in 0..RECENT_KEPT {
            read(&recent, 2 + other);
            assert!(recent.get(used).is_some());
        }
        assert!(recent.get(unused).is_none());
    }

    #[test]
    fn two_very_large_manifests_stay_cached() {
        let recent = ManifestCache::default();
        let digests = [1, 2, 3].map(|more| read(&recent, RECENT_ENTRIES_MAX + more));
        assert_eq!(digests.map(|digest| recent.get(digest).is_some()), [false, true, true]);
    }
}
