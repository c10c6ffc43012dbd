//! Keeps watching the reloaded servers until the version's rollout ends.
//!
//! Invariants:
//! - The member does not report the version as applied while a server is in doubt, so the rollout waits.
//! - A server that fails has the effect of a failed reload: the member returns to the earlier version, and rejects this one.

use std::sync::Arc;

use leaseward_state::config::rollout::Watch;
use leaseward_state::config::{SetStep, SyncState};

use super::{FailedReload, OpenSet, Outcome, SetTask};
use crate::error::Error;
use crate::member::fetch::AttemptError;
use crate::member::trial::Trial;
use crate::member::{WantedSet, WantedVersion};

impl SetTask {
    /// Returns a wait that ends when a watched server is in doubt or has failed.
    pub(super) fn doubt(&self, want: Option<&WantedSet>) -> impl Future<Output = ()> + use<> {
        let is_watched = want.is_some_and(|want| {
            matches!(want.watch, Watch::UntilRolloutEnds { .. })
                && want.live.is_some()
                && self.state.settled == want.live
        });
        let trial = self.state.trial.clone().filter(|_| is_watched && !self.state.has_failed);
        async move {
            match trial {
                Some(trial) => trial.until_doubt().await,
                None => std::future::pending().await,
            }
        }
    }

    /// Waits while a watched server is in doubt, and gives up the live version `goal` if one has failed.
    pub(super) async fn follow_trial(
        &mut self,
        want: &WantedSet,
        goal: WantedVersion,
        opened: &OpenSet,
    ) -> Result<Outcome, AttemptError> {
        let Watch::UntilRolloutEnds { fallback } = want.watch else {
            self.end_trial();
            return Ok(Outcome::Settled);
        };
        let trial = match self.state.trial.clone() {
            Some(trial) => trial,
            None => Trial::resume(Arc::clone(&self.servers), self.users(want).await),
        };
        self.state.trial = Some(trial.clone());
        if trial.is_clear().await == Ok(true) {
            return Ok(Outcome::Settled);
        }

        let (version, step, command) = (goal.number, SetStep::Reload, "health check of the reloaded server".to_owned());
        let timeout_ms = want.spec.reload.as_ref().map_or(leaseward_state::limits::HOOK_MS_MAX, |hook| hook.timeout_ms);
        self.report(SyncState::Running { version, step, command, elapsed_ms: 0, timeout_ms }).await;
        let why = match self.unless_superseded(want, trial.verdict()).await {
            None => return Ok(Outcome::Superseded),
            Some(Ok(())) => return Ok(Outcome::Settled),
            Some(Err(why)) => why,
        };

        if let Some((number, manifest)) = fallback
            && let Err(failure) = self.return_to(want, WantedVersion { number, manifest }, opened).await
        {
            tracing::error!(set = %self.set, version, %failure, "a server failed, and the rollback also failed");
        }
        let (terms, reload) = (self.terms.clone(), want.spec.reload.clone());
        self.state.refused =
            Some(FailedReload { version: goal, terms, reload, files: None, why: why.clone(), has_harmed: true });
        (self.state.settled, self.state.proven) = (None, trial.watched);
        self.end_trial();
        Err(Error::ReloadFailed { why, stays: false }.into())
    }

    pub(super) fn end_trial(&mut self) {
        self.state.trial = Some(Trial::resume(Arc::clone(&self.servers), Vec::new()));
    }

    /// Installs an earlier version. It is fetched, because the cleanup after the switch has removed its files.
    async fn return_to(&mut self, want: &WantedSet, goal: WantedVersion, opened: &OpenSet) -> Result<(), AttemptError> {
        let Some(prepared) = self.fetch(want, goal, opened).await? else { return Ok(()) };
        if !self.stage(want, &prepared, opened).await? || self.has_moved().await {
            return Ok(());
        }
        if let Outcome::Settled = self.switch_or_restage(want, (goal, &prepared), opened).await? {
            tracing::warn!(set = %self.set, back_to = goal.number, "a server failed; rolled back");
            self.record_rendered(goal, &prepared);
            let old_watch = self.state.watch.take();
            self.finish(opened, old_watch).await;
        }
        Ok(())
    }
}
