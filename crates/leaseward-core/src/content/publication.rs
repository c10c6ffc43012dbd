//! Validates every publication before it is proposed, whether it comes from the API, a client, or this process.
//!
//! Invariant: a version passes only with the result of [`QuorumContent::ready`]. A caller that has just obtained that
//! result does not pay for it twice.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};

use leaseward_raft::{BoxedFuture, PublishCheck};
use leaseward_state::command::PublishSet;
use leaseward_state::config::delta::InlineDelta;
use leaseward_state::config::exposure::Exposure;
use leaseward_state::config::links::Links;
use leaseward_state::config::{Digest, Manifest};
use leaseward_state::state::ConfigSet;
use leaseward_state::{Command, SetName, State};
use leaseward_sync::format::delta::Delta;
use leaseward_sync::publication::{check_encrypted, check_overlays};
use tokio::time::Instant;

use super::ready::apply_delta;
use super::{PreparedVersion, QuorumContent};
use crate::error::{Error, Result};
use crate::limits::{PREPARED_FOR, PREPARED_MAX};

/// The recent results of [`QuorumContent::ready`], oldest first.
#[derive(Default)]
pub(super) struct Prepared(Mutex<VecDeque<(Instant, Digest, PreparedVersion)>>);

impl Prepared {
    fn recent(&self) -> MutexGuard<'_, VecDeque<(Instant, Digest, PreparedVersion)>> {
        let mut recent = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        while recent.len() > PREPARED_MAX || recent.front().is_some_and(|(at, ..)| at.elapsed() > PREPARED_FOR) {
            recent.pop_front();
        }
        recent
    }

    pub(super) fn insert(&self, manifest: Digest, ready: PreparedVersion) {
        self.recent().push_back((Instant::now(), manifest, ready));
    }

    fn take(&self, publish: &PublishSet) -> Option<PreparedVersion> {
        let mut recent = self.recent();
        let at = recent
            .iter()
            .position(|(_, manifest, ready)| *manifest == publish.manifest && ready.delta == publish.delta)?;
        recent.remove(at).map(|(.., ready)| ready)
    }
}

impl PublishCheck for QuorumContent {
    fn has_private_files(&self, manifest: Digest) -> BoxedFuture<'_, Option<bool>> {
        Box::pin(async move { Some(self.manifest(manifest).await.ok()?.has_private_paths()) })
    }

    fn exposure(&self, manifest: Digest) -> Option<Exposure> {
        self.exposures.lock().get(&manifest).cloned()
    }

    fn check<'a>(&'a self, publish: &'a mut PublishSet) -> BoxedFuture<'a, Result<(), (String, String)>> {
        Box::pin(async move { self.validate(publish).await.map_err(coded) })
    }

    fn check_set_change<'a>(&'a self, change: &'a Command) -> BoxedFuture<'a, Result<(), (String, String)>> {
        Box::pin(async move { self.check_overlays_stay(change).await.map_err(coded) })
    }
}

fn coded(error: Error) -> (String, String) {
    match error {
        Error::Failed { code, why } => (code, why),
        other => (other.code().to_owned(), other.to_string()),
    }
}

impl QuorumContent {
    async fn validate(&self, publish: &mut PublishSet) -> Result<()> {
        let set = self.set_of(publish);
        let has_base = publish.delta.as_ref().is_none_or(|delta| builds_on(delta, set.as_ref()));
        let ready = match self.prepared.take(publish).filter(|_| has_base) {
            Some(ready) => ready,
            None => self.prepare_full(publish).await?,
        };
        (publish.files, publish.bytes, publish.delta) = (ready.files, ready.bytes, ready.delta);
        // Otherwise the preparation has checked the links.
        if allows_any_links(&self.replica.published().borrow().state, None) {
            self.check_links(&*self.manifest(publish.manifest).await?, Some(&publish.set)).await?;
        }
        self.refuse_overlay_files(publish).await?;
        self.check_encryption(publish).await
    }

    async fn refuse_overlay_files(&self, publish: &PublishSet) -> Result<()> {
        let version = self.manifest(publish.manifest).await?;
        if version.overlay_file().is_none() {
            return Ok(());
        }
        // The policy may have just changed through another node.
        let overlays = self.replica.read().await?.state.set(&publish.set).is_some_and(|set| set.spec.overlays);
        check_overlays(publish.set.as_str(), overlays, &version)
            .map_err(|rejection| Error::Failed { code: rejection.code.into(), why: rejection.what })
    }

    /// Puts all of a version on a quorum. A delta that the caller brought only supplies content.
    async fn prepare_full(&self, publish: &mut PublishSet) -> Result<PreparedVersion> {
        let state = self.replica.read().await?.state;
        if let Some(delta) = publish.delta.take() {
            publish.parent.get_or_insert(delta.base);
            if let Some(base) = state.set(&publish.set).and_then(|set| set.versions.get(&delta.base)) {
                self.version(base, None).await?;
            }
            let manifest = publish.manifest;
            let _permit = self.deltas.permit().await;
            self.with_store(move |store| apply_delta(store, delta.bytes.as_slice(), manifest)).await?;
        }
        // Before a plain file can reach the other voters.
        self.check_encryption(publish).await?;
        self.prepare(None, publish.manifest).await
    }

    /// Refuses links that leave the tree, unless the set allows them. While the set is unknown, any set counts.
    pub(super) async fn check_links(&self, tree: &Manifest, set: Option<&SetName>) -> Result<()> {
        let Err(refusal) = leaseward_sync::format::manifest::check_links(tree) else { return Ok(()) };
        if allows_any_links(&self.replica.read().await?.state, set) { Ok(()) } else { Err(super::failed(refusal)) }
    }

    async fn check_encryption(&self, publish: &PublishSet) -> Result<()> {
        let Some(set) = self.set_of(publish).filter(|set| set.spec.key.is_some()) else { return Ok(()) };
        let version = self.manifest(publish.manifest).await?;
        let blob = |digest| async move { self.get(digest).await.map(Some) };
        check_encrypted(&publish.set, &set.spec, &version, blob, |code, why| Error::Failed { code, why }).await
    }

    fn set_of(&self, publish: &PublishSet) -> Option<ConfigSet> {
        self.replica.published().borrow().state.set(&publish.set).cloned()
    }
}

fn allows_any_links(state: &State, only: Option<&SetName>) -> bool {
    state.sets().any(|(name, set)| only.is_none_or(|only| only == name) && set.spec.links == Links::Any)
}

/// Returns whether a delta was made for the version of this set that it names.
fn builds_on(delta: &InlineDelta, set: Option<&ConfigSet>) -> bool {
    let base = match delta.base {
        0 => Some(leaseward_sync::empty_tree()),
        number => set.and_then(|set| set.versions.get(&number)).map(|version| version.manifest),
    };
    Delta::open(delta.bytes.as_slice()).is_ok_and(|opened| Some(opened.base()) == base)
}
