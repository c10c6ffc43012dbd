//! Fetches, builds and checks a version next to the live one.
//!
//! Invariant: staging is cancelled when the wanted state changes, and data that arrives later is discarded.

use std::sync::Arc;

use leaseward_state::config::SyncState;
use tokio::time::{Instant, interval_at};

use super::{OpenSet, Outcome, SetTask, wanted_manifests};
use crate::error::Error;
use crate::limits::{PROGRESS_AFTER, PROGRESS_BYTES_MIN, PROGRESS_REPORT_INTERVAL};
use crate::member::fetch::{AttemptError, CacheGate, Fetch, blocking};
use crate::member::prepare::{Member, PreparedVersion};
use crate::member::running::Running;
use crate::member::{WantedSet, WantedVersion};
use crate::progress::Progress;

impl SetTask {
    /// Stages a version without making it live.
    pub(super) async fn stage_only(
        &mut self,
        want: &WantedSet,
        staged: WantedVersion,
        opened: &OpenSet,
    ) -> Result<Outcome, AttemptError> {
        if opened.with_disk(|disk| Ok(disk.staged())).await? == Some(staged.number) {
            self.report(SyncState::OnDisk { version: staged.number }).await;
            return Ok(Outcome::Settled);
        }
        let Some(prepared) = self.fetch(want, staged, opened).await? else { return Ok(Outcome::Superseded) };
        match self.stage(want, &prepared, opened).await {
            Ok(true) => {}
            Ok(false) => return Ok(Outcome::Superseded),
            Err(failure) => return Ok(Outcome::Failed(failure)),
        }
        self.state.last_logged = None;
        self.report(SyncState::OnDisk { version: staged.number }).await;
        Ok(Outcome::Settled)
    }

    /// Fetches and renders a version, and reports progress. Returns `None` if the wanted state changes first.
    pub(super) async fn fetch(
        &mut self,
        want: &WantedSet,
        goal: WantedVersion,
        opened: &OpenSet,
    ) -> Result<Option<PreparedVersion>, AttemptError> {
        if !self.is_following(goal) {
            // This version's cached template inputs may be older than those of the live files.
            self.inputs.expire(goal);
        }

        let has_leftovers = self.state.cached_for.replace(goal.manifest).is_some_and(|other| other != goal.manifest);
        let progress = Arc::new(Progress::default());
        let fetch = Fetch {
            source: Arc::clone(&self.source),
            disk: Arc::clone(&opened.disk),
            cache: Arc::clone(&opened.cache),
            set: self.set.clone(),
            parallel: self.parallel,
            // A repair is small and is tried only once, so it must not fail because the local voter's copy is gone.
            uses_local_voter: !self.state.has_failed && self.state.live.is_none_or(|live| live.version != goal.number),
            retained_manifests: has_leftovers.then(|| wanted_manifests(want)),
            gate: CacheGate::default(),
            progress: Arc::clone(&progress),
        };

        let fetched = self.fetch_unless_superseded(want, goal, &fetch, &progress).await;
        // Blocking threads may still be working on a cancelled fetch.
        fetch.gate.close().await;
        if let Ok(Some(prepared)) = &fetched
            && prepared.is_all_local
        {
            self.state.content_missing = None;
        }
        fetched
    }

    async fn fetch_unless_superseded(
        &mut self,
        want: &WantedSet,
        goal: WantedVersion,
        fetch: &Fetch,
        progress: &Progress,
    ) -> Result<Option<PreparedVersion>, AttemptError> {
        let member = self.member(want);
        let started = Instant::now();
        let mut wanted_rx = self.wanted.clone();
        let set = self.set.clone();
        let mut fetching = std::pin::pin!(member.fetch(fetch, goal));
        // Drop the returned guard, which locks the channel.
        let mut superseded =
            std::pin::pin!(async { drop(wanted_rx.wait_for(|wanted| wanted.get(&set) != Some(want)).await) });
        let mut tick = interval_at(started + PROGRESS_AFTER, PROGRESS_REPORT_INTERVAL);
        let (mut counter, mut done) = (fetch.source.bytes_received(), 0);

        loop {
            tokio::select! {
                fetched = &mut fetching => return fetched.map(Some),
                () = &mut superseded => return Ok(None),
                _ = tick.tick() => {
                    // One response can take a minute on a slow link, so its bytes count before it is complete.
                    let before = std::mem::replace(&mut counter, fetch.source.bytes_received());
                    let more = Some(counter.saturating_sub(before)).filter(|more| *more >= PROGRESS_BYTES_MIN);
                    let (complete, needed) = progress.read();
                    done = complete.max(done + more.unwrap_or(0));
                    // A response from a slow voter may be requested again from another one.
                    let total = if needed > 0 && done > complete { needed.max(done + 1) } else { needed };
                    let elapsed_ms = started.elapsed().as_millis() as u64;
                    let state = SyncState::Fetching { version: goal.number, done, total, elapsed_ms };
                    self.progress(state, goal.number).await;
                    if self.state.drain_started.is_none_or(|(_, left_for)| left_for != goal) {
                        // The machine may have drained for an earlier version. It can serve during this slow fetch.
                        self.undrain_if_ready();
                    }
                }
            }
        }
    }

    pub(super) fn member(&self, want: &WantedSet) -> Member {
        Member {
            set: self.set.clone(),
            spec: Arc::clone(&want.spec),
            facts: Arc::clone(&self.facts),
            inputs: Arc::clone(&self.inputs),
            keys: Arc::clone(&self.keys),
            renderer: self.renderer.clone(),
            servers: Arc::clone(&self.servers),
            running: Running::default(),
            state_dir: self.dirs.state_dir.clone(),
        }
    }

    /// Stages a version and runs its check hook. Returns `false` if the check was cancelled because its result is no
    /// longer needed.
    pub(super) async fn stage(
        &mut self,
        want: &WantedSet,
        prepared: &PreparedVersion,
        opened: &OpenSet,
    ) -> Result<bool, AttemptError> {
        self.refuse_to_lose(want, Some(Arc::clone(&prepared.manifest)), opened).await?;

        let (member, prepared, opened) = (self.member(want), prepared.clone(), opened.clone());
        let (running, version) = (member.running.clone(), prepared.wanted.version);
        let (wanted_rx, set, want) = (self.wanted.clone(), self.set.clone(), want.clone());
        let PreparedVersion { is_all_local, uses_local_voter, .. } = prepared;
        let staged = blocking(move || {
            let now = || wanted_rx.has_changed().ok().and_then(|_| wanted_rx.borrow().get(&set).cloned());
            let is_awaited = || now().is_some_and(|now| awaits_check(&now, &want, version));
            prepared.stage(&opened, &member, &|| now().as_ref() == Some(&want), &is_awaited)
        });

        match self.with_progress(&running, version, staged).await {
            // No voter supplied a chunk that had not fit in the cache. That is not the version's fault, and is reported
            // only if it persists.
            Err(error @ Error::BlobMissing { .. }) if !is_all_local => {
                Err(AttemptError::Source { why: error.to_string(), is_answered: true })
            }
            // Nor is the local voter's bad copy, and a rejection could roll back every member. The next attempt uses
            // the other voters.
            Err(error @ (Error::BlobMissing { .. } | Error::BlobCorrupt { .. })) if uses_local_voter => {
                Err(AttemptError::Source { why: error.to_string(), is_answered: true })
            }
            staged => Ok(staged?),
        }
    }
}

/// Returns whether a check that began for the wanted state `original` is still needed. It is if the version has only
/// moved from staged to live.
fn awaits_check(now: &WantedSet, original: &WantedSet, number: u64) -> bool {
    let find_version =
        |want: &WantedSet| want.live.into_iter().chain(want.staged).find(|version| version.number == number);
    find_version(now) == find_version(original) && now.spec.check == original.spec.check
}
