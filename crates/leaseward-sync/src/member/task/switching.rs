//! Makes the staged version live, runs the reload hook and rolls back if it fails.
//!
//! Invariants:
//! - A version whose reload fails is rolled back, unless it is the first or the previously loaded version. Then
//!   the reload is retried.
//! - A reload interrupted by a crash runs again.
//! - A rollback goes to the previously live version, never to an older one.

use std::sync::{Arc, OnceLock, PoisonError};
use std::time::Duration;

use leaseward_state::Failure;
use leaseward_state::config::rollout::Watch;
use leaseward_state::config::{Digest, SetStep};
use tokio::runtime::Handle;
use tokio::time::Instant;

use super::loading::{Loader, restart_of};
use super::reload_marker::ReloadMarker;
use super::{FailedReload, OpenSet, Outcome, SetTask};
use crate::EncodedManifest;
use crate::error::{Error, Result};
use crate::install::tree::{ChunkBytes, Live};
use crate::limits::ROLLBACK_FETCH_TIMEOUT;
use crate::member::backoff::RetryPace;
use crate::member::cache::Cache;
use crate::member::disk::Disk;
use crate::member::fetch::{AttemptError, blocking, fetch_now};
use crate::member::prepare::PreparedVersion;
use crate::member::servers::Switch;
use crate::member::trial::Trial;
use crate::member::{WantedSet, WantedVersion};

impl SetTask {
    /// Like [`Self::switch`]. If the live tree was edited since staging, stages the version once more, checking every
    /// file and fetching the content of those that changed.
    pub(super) async fn switch_or_restage(
        &mut self,
        want: &WantedSet,
        (goal, prepared): (WantedVersion, &PreparedVersion),
        opened: &OpenSet,
    ) -> Result<Outcome, AttemptError> {
        // Check again: programs kept writing during the check hook and the drain.
        self.refuse_to_lose(want, Some(Arc::clone(&prepared.manifest)), opened).await?;
        match self.switch(want, goal, opened).await {
            Err(AttemptError::Local(Error::Changed { .. })) => {}
            done => return done.map(|()| Outcome::Settled),
        }

        // The edited file may have been the only local copy of its content.
        let Some(prepared) = self.fetch(want, goal, opened).await? else { return Ok(Outcome::Superseded) };
        if !self.stage(want, &prepared, opened).await? {
            return Ok(Outcome::Superseded);
        }
        self.refuse_to_lose(want, Some(prepared.manifest), opened).await?;
        self.switch(want, goal, opened).await?;
        Ok(Outcome::Settled)
    }

    /// Switches to a staged version whose files equal the loaded ones, without a reload. Local edits stay. If the
    /// directory was replaced in the meantime, the attempt starts over.
    pub(super) async fn renumber(&mut self, opened: &OpenSet) -> Result<Outcome, AttemptError> {
        let done = opened.with_disk(Disk::renumber).await;
        self.state.live = opened.with_disk(|disk| Ok(disk.live())).await?;
        match done {
            Err(Error::Changed { .. }) => {
                self.state.may_have_drifted = true;
                Ok(Outcome::Superseded)
            }
            done => Ok(done.map(|()| Outcome::Settled)?),
        }
    }

    /// Makes the staged version live and reloads it. Rolls back if the reload fails.
    async fn switch(&mut self, want: &WantedSet, goal: WantedVersion, opened: &OpenSet) -> Result<(), AttemptError> {
        self.load(want, goal, opened, true).await
    }

    /// Runs the reload hook, and rolls back if it fails. With `switches`, first makes the staged version live.
    pub(super) async fn load(
        &mut self,
        want: &WantedSet,
        goal: WantedVersion,
        opened: &OpenSet,
        switches: bool,
    ) -> Result<(), AttemptError> {
        let loader = self.loader(want);
        let open_set = opened.clone();
        let marker = ReloadMarker::new(&self.dirs);
        let (running, restarted) = (loader.member.running.clone(), Arc::clone(&loader.restarted));
        let before = self.state.live.map_or(0, |live| live.version);
        let fallback_source = self.fallback_source(want);

        // Find the healthy servers before the switch, because a program may notice the files without a reload.
        let switch = match switches && goal.number != before {
            false => Switch::SameVersion,
            true if want.live == Some(goal) && want.watch != Watch::Never => Switch::NewVersion,
            true => Switch::WayBack,
        };
        let users = self.users(want).await;
        let reloads = want.spec.reload.is_some() || !users.is_empty();
        let tried = if switch == Switch::NewVersion { &users[..] } else { &[] };
        let mut trial = Trial::begin(Arc::clone(&self.servers), tried, &self.state.proven).await;

        // Mark a drained reload before it starts, so that the machine stays out if the agent crashes during it.
        let is_drained = self.state.drain_started.is_some() && want.spec.reload.is_some();
        if is_drained {
            marker.set_drained(true).await;
        }

        // The switch, the reload and any rollback run as one blocking job under the disk lock, so cancelling this
        // future cannot separate them.
        let done = blocking(move || {
            let mut disk = open_set.disk.lock().unwrap_or_else(PoisonError::into_inner);

            // The marker must be durable before the switch, or a crash after the switch would skip the reload.
            let previous = if switches { rollback_target(&disk, &marker) } else { previously_loaded(&disk, &marker) };
            if switches {
                if reloads {
                    marker.write(previous.as_ref().map(|(live, _)| *live))?;
                }
                disk.switch()?;
            }

            let (why, has_harmed) = match loader.load(&disk.target(), (goal.number, before), switch) {
                Ok(concerned) => {
                    trial.watched.retain(|server| concerned.contains(server));
                    match confirm(&loader, &trial) {
                        Ok(()) if reloads => return marker.remove().map(|()| (trial, Ok(()))),
                        Ok(()) => return Ok((trial, Ok(()))),
                        Err(why) => (why, true),
                    }
                }
                Err(why) => (why, false),
            };

            // The reload failed. The marker stays unless the previous version is loaded again, so that a reload is
            // retried.
            let files = disk.live().map(|live| live.manifest);
            let stays = previous.as_ref().is_none_or(|(live, _)| disk.live() == Some(*live));
            let rollback = previous.filter(|_| !stays);
            if rollback.is_some_and(|rollback| {
                roll_back(&loader, &mut disk, (&open_set.cache, &fallback_source), goal.number, rollback)
            }) {
                marker.remove()?;
            }
            Ok((trial, Err((Error::ReloadFailed { why, stays: stays && !has_harmed }, files, has_harmed))))
        });
        let done = self.with_progress(&running, goal.number, done).await;

        if std::mem::take(&mut self.state.was_reload_interrupted) || is_drained {
            ReloadMarker::new(&self.dirs).set_drained(false).await;
        }
        match &done {
            // Back off only if the reload is still pending, not after a successful rollback.
            Ok((_, Err(_))) if is_drained && ReloadMarker::new(&self.dirs).is_pending() => {
                self.state.failed_drains.done();
                // Count the failure now. After a long pause, the backoff would take the action to have held.
                self.state.failed_drains.undone(Duration::ZERO);
            }
            _ => self.state.failed_drains = RetryPace::default(),
        }

        // After a failure, only the disk knows which version is live.
        let live = opened.with_disk(|disk| Ok(disk.live())).await?;
        self.state.live = live;
        self.state.restarted = restarted.get().cloned();
        let (trial, loaded) = done?;
        let Err((error, files, has_harmed)) = loaded else {
            if switch != Switch::SameVersion {
                (self.state.trial, self.state.proven) = (Some(trial), Vec::new());
            }
            return Ok(());
        };
        if switch == Switch::NewVersion {
            self.state.proven = trial.watched;
            self.end_trial();
        }

        // A version that stays live is reloaded again. One that was rolled back is retried only on request.
        if let Error::ReloadFailed { why, stays: false } = &error {
            let (terms, reload) = (self.terms.clone(), want.spec.reload.clone());
            // A server's failure changes the inputs of templates, which must not cause another try.
            let files = files.filter(|_| self.inputs.follows(goal) && !has_harmed);
            self.state.refused =
                Some(FailedReload { version: goal, terms, reload, files, why: why.clone(), has_harmed });
        }
        self.state.settled = None;
        self.finish(opened, None).await;
        Err(AttemptError::Local(error))
    }

    /// Returns a blocking source for the chunks that a rollback needs and this disk no longer has.
    pub(super) fn fallback_source(&self, want: &WantedSet) -> impl Fn(Digest) -> Result<ChunkBytes> + Send + 'static {
        let (source, handle, is_secret) = (Arc::clone(&self.source), Handle::current(), want.spec.key.is_some());
        let (until, generated) = (OnceLock::new(), Arc::clone(&self.state.following.generated));
        move |digest| {
            if let Some(bytes) = generated.get(&digest) {
                return Ok(ChunkBytes::Verified(Arc::clone(bytes)));
            }
            // The digests of decrypted content must not leave this machine.
            if is_secret {
                return Err(Error::BlobMissing { digest });
            }
            let until = *until.get_or_init(|| Instant::now() + ROLLBACK_FETCH_TIMEOUT);
            fetch_now(&*source, &handle, digest, until, &|| true)
        }
    }

    /// Accepts the live version as the wanted one, after running any reload that a crash or a failure left pending.
    pub(super) async fn settle(
        &mut self,
        want: &WantedSet,
        goal: WantedVersion,
        opened: &OpenSet,
    ) -> Result<Outcome, AttemptError> {
        if ReloadMarker::new(&self.dirs).is_pending() && self.reloads(want).await {
            tracing::info!(set = %self.set, version = goal.number,
                "the last reload did not complete; running it again");
            if self.drains(want) && !self.drain_for(goal, want).await {
                return Ok(Outcome::Superseded);
            }
            self.load(want, goal, opened, false).await?;
        }
        self.state.settled = Some(goal);
        // Edits made while another version was wanted may have gone unnoticed, so scan.
        self.state.may_have_drifted = true;
        self.restart_watch(opened).await;
        Ok(Outcome::Settled)
    }
}

/// Waits until the reloaded servers have passed or failed the start of their trial. Blocks.
fn confirm(loader: &Loader, trial: &Trial) -> Result<(), Failure> {
    let Some(first) = trial.watched.first() else { return Ok(()) };
    let hook = loader.member.spec.reload.clone().unwrap_or_else(|| restart_of(first));
    let _running = loader.member.running.begin(SetStep::Reload, &hook);
    Handle::current().block_on(async {
        tokio::select! {
            verdict = trial.confirm() => verdict,
            () = loader.patience.clone().ended() => Err(format!("{first}: another version arrived before its check passed").into()),
        }
    })
}

/// Returns the rollback target for a switch. After an incomplete switch, prefers the version in the marker, because the
/// last complete version may be the one that was being rolled back.
fn rollback_target(disk: &Disk, marker: &ReloadMarker) -> Option<(Live, Arc<EncodedManifest>)> {
    let after_interruption =
        || marked_version(disk, marker).or_else(|| disk.last_complete()).or_else(|| disk.previous_manifest());
    disk.live_with_manifest().or_else(after_interruption)
}

/// Returns the version that was loaded before the pending reload.
fn previously_loaded(disk: &Disk, marker: &ReloadMarker) -> Option<(Live, Arc<EncodedManifest>)> {
    if marker.before().is_some() { marked_version(disk, marker) } else { disk.previous_manifest() }
}

/// Returns the version that the marker names, if its manifest is on this machine.
fn marked_version(disk: &Disk, marker: &ReloadMarker) -> Option<(Live, Arc<EncodedManifest>)> {
    let before = marker.before()?;
    disk.last_complete().into_iter().chain(disk.previous_manifest()).find(|(live, _)| *live == before)
}

/// Stages a version that is or was live.
pub(super) fn stage_again(
    disk: &mut Disk,
    (cache, fallback_source): (&Cache, &dyn Fn(Digest) -> Result<ChunkBytes>),
    (version, manifest): &(Live, Arc<EncodedManifest>),
) -> Result<()> {
    // The published content of drifted files is no longer on this disk, and must be fetched.
    let mut source = |digest| match cache.get(digest) {
        Ok(cached) => Ok(ChunkBytes::Verified(cached)),
        Err(_) => fallback_source(digest),
    };
    disk.stage(*version, manifest, &mut source, cache)
}

/// Rolls back to the previous version and reloads it. Returns whether that succeeded. A failure is only logged, because
/// the report gives the reason for the rollback.
fn roll_back(
    loader: &Loader,
    disk: &mut Disk,
    (cache, fallback_source): (&Cache, &dyn Fn(Digest) -> Result<ChunkBytes>),
    failed: u64,
    (before, manifest): (Live, Arc<EncodedManifest>),
) -> bool {
    disk.set_rolling_back(true);
    let rollback = stage_again(disk, (cache, fallback_source), &(before, manifest))
        .and_then(|()| disk.switch())
        .map_err(|error| Failure::from(error.to_string()));
    disk.set_rolling_back(false);
    let member = &loader.member;
    match rollback.and_then(|_| loader.load(&disk.target(), (before.version, failed), Switch::WayBack)) {
        Ok(_) => {
            tracing::warn!(set = %member.set, version = failed, back_to = before.version, "reload failed; rolled back");
            true
        }
        Err(why) => {
            tracing::error!(set = %member.set, version = failed, why = why.public(), "reload failed, and the rollback also failed");
            false
        }
    }
}

#[cfg(test)]
#[path = "switching_tests.rs"]
mod tests;
