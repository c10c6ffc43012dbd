//! Keeps the `blob` table complete and bounded. Every node repairs it, and the leader collects it.
//!
//! Invariants:
//! - A blob is deleted only if it has had one mark for `content_kept` on this node's monotonic clock, and a
//!   linearizable read after that time finds no version that uses it. A publish leaves its blobs unmarked, so it has
//!   `content_kept` to commit, on whichever node it runs.
//! - Between audits a node looks up one row, whatever the size of the table.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use leaseward_os::Backoff;
use leaseward_raft::postgres::Leadership;
use leaseward_state::config::Digest;
use leaseward_sync::DigestSet;
use leaseward_sync::format::manifest;
use tokio::time::{Instant, sleep};
use tracing::{debug, info, warn};

use super::BlobTable;
use crate::content::catch_up::manifests;
use crate::content::{QuorumContent, missing_everywhere};
use crate::error::{Error, Result};
use crate::limits::COLLECT_INTERVAL;

/// How often a node checks whether the table was emptied or set back.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// The longest wait between audits during an outage, which may have cost the table rows.
const OUTAGE_BACKOFF_MAX: Duration = Duration::from_secs(30);

/// How many reads of about 1 MiB an audit spends on finding damaged rows.
const SCRUB_READS: usize = 16;

/// One node's maintenance of the table.
pub(in crate::content) struct Maintenance {
    content: QuorumContent,
    table: Arc<BlobTable>,
    /// When this node first saw each mark. Followers track them too, so a takeover does not delay collection.
    marks: BTreeMap<u64, Instant>,
    /// Where the next scrub starts.
    scrub_from: Option<Digest>,
}

impl Maintenance {
    pub(in crate::content) fn new(content: QuorumContent, table: Arc<BlobTable>) -> Self {
        Self { content, table, marks: BTreeMap::new(), scrub_from: None }
    }

    pub(in crate::content) async fn run(mut self) {
        self.content.replica.ready().await;
        let period = COLLECT_INTERVAL.min(self.content.retention / 2);
        let probe = PROBE_INTERVAL.min(period);
        let mut backoff = Backoff::new(probe, period);
        loop {
            if let Err(error) = self.audit().await {
                let is_outage = matches!(error, Error::Unavailable(_) | Error::Unknown);
                // The log reports outages, and at the first failure this node may still be building its versions.
                if backoff.delay() == probe || is_outage {
                    debug!(%error, "cannot check the config content in the database; retrying");
                } else {
                    warn!(%error, "cannot repair or collect the config content in the database; retrying");
                }
                let delay = backoff.fail();
                sleep(if is_outage { delay.min(OUTAGE_BACKOFF_MAX) } else { delay }).await;
                continue;
            }
            backoff.reset();
            let due = Instant::now() + period;
            loop {
                sleep(probe).await;
                if self.table.take_discarded() || due <= Instant::now() || self.lacks_newest().await {
                    break;
                }
            }
        }
    }

    /// Returns whether the manifest of the last publish is missing.
    async fn lacks_newest(&self) -> bool {
        let state = Arc::clone(&self.content.replica.published().borrow().state);
        let newest = state.sets().filter_map(|(_, set)| set.newest()).max_by_key(|version| version.revision);
        let Some(newest) = newest else { return false };
        self.table.claim(&[newest.manifest]).await.is_ok_and(|missing| !missing.is_empty())
    }

    async fn audit(&mut self) -> Result<()> {
        let rows = self.table.list().await?;
        let listed = Instant::now();
        let marks = rows.iter().filter_map(|(_, mark)| *mark);
        self.marks = marks.map(|mark| (mark, self.marks.get(&mark).copied().unwrap_or(listed))).collect();

        let state = self.content.replica.read().await?.state;
        if rows.is_empty() {
            // The table may have been dropped. The read above shows that the rest of the schema is in use.
            self.table.create().await?;
        }

        // After this loop, `used` holds only the referenced blobs that are missing from the table or marked.
        let (mut used, all_read) = self.blobs_of(manifests(&state)).await;
        let mut unused = BTreeMap::<Option<u64>, Vec<Digest>>::new();
        for (digest, mark) in &rows {
            if !used.contains(digest) {
                unused.entry(*mark).or_default().push(*digest);
            } else if mark.is_none() {
                used.remove(digest);
            }
        }

        let repaired = self.repair(&Vec::from_iter(used)).await;
        self.scrub(rows.into_iter().map(|(digest, _)| digest).collect()).await?;
        // An unreadable manifest may use any blob.
        all_read?;
        self.collect(unused, listed).await.and(repaired)
    }

    /// Returns these manifests and their chunks, and an error if one of them cannot be read.
    async fn blobs_of(&self, manifests: BTreeSet<Digest>) -> (DigestSet, Result<()>) {
        let (mut used, mut all_read) = (DigestSet::default(), Ok(()));
        for name in manifests {
            used.insert(name);
            let read = match self.content.with_store(move |store| manifest::decode(&store.get(name)?)).await {
                Err(_) => self.content.manifest_from_peers(name).await,
                read => read,
            };
            match read {
                Ok(manifest) => used.extend(manifest.chunk_names()),
                Err(error) => all_read = Err(error),
            }
        }
        (used, all_read)
    }

    /// Unmarks these blobs, and stores the missing ones from this node's copy.
    async fn repair(&self, digests: &[Digest]) -> Result<()> {
        let missing = self.table.claim(digests).await?;
        let lacking = self.table.upload(&self.content.store, &missing).await?;
        if lacking.len() < missing.len() {
            info!(blobs = missing.len() - lacking.len(), "stored config content that the database lacked");
        }
        lacking.first().map_or(Ok(()), |first| Err(missing_everywhere(&lacking, missing.len(), *first)))
    }

    /// Verifies the next few rows. A damaged one is discarded, which brings the next audit forward.
    async fn scrub(&mut self, digests: Vec<Digest>) -> Result<()> {
        let mut left = &digests[digests.partition_point(|digest| Some(*digest) < self.scrub_from)..];
        for _ in 0..SCRUB_READS {
            self.table.read(&mut left).await?;
        }
        self.scrub_from = left.first().copied();
        Ok(())
    }

    /// Marks or deletes the blobs, grouped by mark, that no version used at some time after `listed`.
    async fn collect(&mut self, unused: BTreeMap<Option<u64>, Vec<Digest>>, listed: Instant) -> Result<()> {
        let status = self.content.replica.status();
        if status.leader != Some(status.node) {
            return Ok(());
        }
        let leadership = Leadership { cluster: self.content.replica.cluster(), term: status.term, leader: status.node };
        let mut removed = 0;
        for (mark, digests) in unused {
            let Some(mark) = mark else {
                let marks = self.table.mark(leadership, &digests).await?;
                self.marks.extend(marks.into_iter().map(|mark| (mark, Instant::now())));
                continue;
            };
            if self.marks.get(&mark).is_some_and(|seen| listed.duration_since(*seen) >= self.content.retention) {
                removed += self.table.sweep(leadership, &digests, mark).await?;
            }
        }
        if removed > 0 {
            info!(removed, "removed unreferenced blobs from the database");
        }
        Ok(())
    }
}
