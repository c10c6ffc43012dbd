//! Decides whether a new version has harmed the servers that were reloaded for it. A reload by signal succeeds once the
//! signal is sent, so only what the server does next tells whether the version works.
//!
//! Invariants:
//! - Only a server that was healthy before the switch can fail a version. Otherwise a broken server would reject its fix.
//! - A missed check that the server's spec allows fails nothing, but there is no verdict until a check passes again.

use std::sync::Arc;

use leaseward_state::rules::SafetyRule;
use leaseward_state::{Failure, ServerName};
use tokio::time::{Instant, sleep};

use super::servers::{Health, Servers};
use crate::limits::{RECENT_FAILURE, TRIAL_MIN, TRIAL_POLL};

/// The servers that a version is tried on.
#[derive(Debug, Clone)]
pub struct Trial {
    servers: Arc<dyn Servers>,
    /// The servers whose failure counts.
    pub(super) watched: Vec<ServerName>,
    /// The time of the switch. `None` if an earlier agent made it.
    since: Option<Instant>,
}

impl Trial {
    /// Finds the healthy ones among `users`. Call it just before the switch. The servers in `proven` were healthy with
    /// the live files until another version failed, and count although they may not have recovered yet.
    pub async fn begin(servers: Arc<dyn Servers>, users: &[ServerName], proven: &[ServerName]) -> Self {
        let is_well = |health: &Health| health.is_ready && !health.is_in_doubt;
        let (mut watched, mut uncertain) = (Vec::new(), Vec::new());
        for user in users {
            let health = servers.health(user).await;
            let has_failed = health.last_failure.as_ref().is_some_and(|(at, _)| at.elapsed() < RECENT_FAILURE);
            if proven.contains(user) || is_well(&health) && !has_failed {
                watched.push(user.clone());
            } else if health.is_active {
                uncertain.push(user);
            }
        }

        // A server in a crash loop is ready between its crashes, and a healthy one may just be starting.
        if !uncertain.is_empty() {
            let began = Instant::now();
            sleep(TRIAL_MIN).await;
            for user in uncertain {
                let health = servers.health(user).await;
                if is_well(&health) && health.last_failure.is_none_or(|(at, _)| at < began) {
                    watched.push(user.clone());
                }
            }
        }
        Self { servers, watched, since: Some(Instant::now()) }
    }

    /// Continues the trial of an earlier agent, which has left no record of who was healthy.
    #[must_use]
    pub fn resume(servers: Arc<dyn Servers>, users: Vec<ServerName>) -> Self {
        Self { servers, watched: users, since: None }
    }

    /// Gives the servers time to load the version, and then checks them. Call it after the reload.
    ///
    /// # Errors
    /// The server that has failed, and why.
    pub async fn confirm(&self) -> Result<(), Failure> {
        if self.watched.is_empty() {
            return Ok(());
        }
        let until = Instant::now() + TRIAL_MIN;
        while Instant::now() < until {
            self.is_clear().await?;
            sleep(TRIAL_POLL).await;
        }
        for server in &self.watched {
            self.servers.check_now(server).await;
        }
        self.verdict().await
    }

    /// Waits until no server is in doubt. Cancel safe.
    ///
    /// # Errors
    /// The server that has failed, and why.
    pub async fn verdict(&self) -> Result<(), Failure> {
        while !self.is_clear().await? {
            sleep(TRIAL_POLL).await;
        }
        Ok(())
    }

    /// Waits until a server is in doubt or has failed. Cancel safe.
    pub async fn until_doubt(&self) {
        if self.watched.is_empty() {
            return std::future::pending().await;
        }
        while self.is_clear().await == Ok(true) {
            sleep(TRIAL_POLL).await;
        }
    }

    /// Returns whether no server is in doubt.
    pub(super) async fn is_clear(&self) -> Result<bool, Failure> {
        let mut is_clear = true;
        for server in self.watched.iter().filter(|_| !SafetyRule::VersionTrial.is_disabled()) {
            let health = self.servers.health(server).await;
            if let Some((_, why)) = health.last_failure.filter(|(at, _)| Some(*at) >= self.since) {
                // The server's output may quote an encrypted set, and its code would hide that of the rejection.
                return Err(format!("{server}: the server failed after the switch: {}", why.reason()).into());
            }
            is_clear &= !health.is_in_doubt;
        }
        Ok(is_clear)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::servers::ServersFuture;
    use super::*;

    /// A server that follows a script: at each millisecond, it is `ready`, `starting`, in `doubt` or has a `crash`.
    #[derive(Debug)]
    struct Scripted(Instant, &'static [(u64, &'static str)]);

    impl Servers for Scripted {
        fn health<'a>(&'a self, _: &'a ServerName) -> ServersFuture<'a, Health> {
            let steps = self.1.iter().map(|(ms, step)| (self.0 + Duration::from_millis(*ms), *step));
            let mut health = Health::default();
            for (at, step) in steps.filter(|(at, _)| *at <= Instant::now()) {
                (health.is_active, health.is_in_doubt) = (true, step == "doubt");
                health.is_ready = matches!(step, "ready" | "doubt");
                health.last_failure = (step == "crash").then(|| (at, "exited with 1".into())).or(health.last_failure);
            }
            Box::pin(async move { health })
        }
    }

    /// Switches after 100 ms. Returns whether the version passes, and after how many seconds that is known.
    async fn tried(script: &'static [(u64, &'static str)], is_proven: bool) -> (bool, u64) {
        let (start, users) = (Instant::now(), [ServerName::new("web").unwrap()]);
        sleep(Duration::from_millis(100)).await;
        let trial = Trial::begin(Arc::new(Scripted(start, script)), &users, &users[..usize::from(is_proven)]).await;
        let verdict = trial.confirm().await;
        if let Err(why) = verdict.clone() {
            let error = crate::member::fetch::AttemptError::from(crate::Error::ReloadFailed { why, stays: false });
            let shown = Failure::from(error.to_string()).public();
            assert_eq!(shown, "LW0812: reload failed: web: the server failed after the switch: exited with 1");
        }
        (verdict.is_ok(), start.elapsed().as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn healthy_server_fails_a_version_by_a_crash_or_by_its_last_check() {
        assert_eq!(tried(&[(0, "ready")], false).await, (true, 2));
        assert_eq!(tried(&[(0, "ready"), (300, "crash"), (301, "ready")], false).await, (false, 0));
        assert_eq!(tried(&[(0, "ready"), (1_900, "doubt"), (9_000, "crash")], false).await, (false, 9));
        assert_eq!(tried(&[(0, "ready"), (1_900, "doubt"), (5_000, "ready")], false).await, (true, 5));
    }

    #[tokio::test(start_paused = true)]
    async fn server_that_was_not_healthy_fails_no_version() {
        assert_eq!(tried(&[], false).await, (true, 0));
        assert_eq!(tried(&[(0, "starting"), (2_500, "crash")], false).await, (true, 2));
        assert_eq!(tried(&[(0, "doubt"), (2_500, "crash")], false).await, (true, 2));
        let crash_loop = &[(0, "crash"), (1, "ready"), (900, "crash"), (901, "ready"), (2_500, "crash")];
        assert_eq!(tried(crash_loop, false).await, (true, 2));
    }

    #[tokio::test(start_paused = true)]
    async fn server_that_has_recovered_or_is_proven_counts() {
        assert_eq!(tried(&[(0, "crash"), (1, "ready"), (2_500, "crash")], false).await, (false, 2));
        assert_eq!(tried(&[(0, "starting"), (500, "ready"), (2_500, "crash")], false).await, (false, 2));
        assert_eq!(tried(&[(0, "crash"), (1_000, "crash")], true).await, (false, 1));
    }
}
