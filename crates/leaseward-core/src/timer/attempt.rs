//! Decides for how long a worker may continue an attempt.
//!
//! An attempt needs no renewal of its own to start. A renewal that was answered before the grant runs out before the
//! delay that follows a revocation, and every later renewal lists the session's leases.

use std::time::Duration;

use leaseward_state::limits::TIMER_OUTPUT_BYTES_MAX;
use leaseward_state::timer::{AttemptResult, Outcome, Run, TimerExtension};
use leaseward_state::{SessionId, TimerName};
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::stops::StoppedAttempts;
use crate::client::keepalive::SessionStatus;
use crate::client::recheck::until_recheck;

/// How long an attempt may take to end when its worker stops.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// An attempt that the leader has assigned to this worker.
#[derive(Debug, Clone)]
pub(crate) struct Assignment {
    pub(crate) timer: TimerName,
    pub(crate) run: Run,
    #[cfg_attr(not(feature = "server"), allow(dead_code, reason = "only commands have files"))]
    pub(crate) extension: TimerExtension,
    #[cfg_attr(not(feature = "server"), allow(dead_code, reason = "only agents keep records"))]
    pub(crate) session: SessionId,
    /// Whether the session is an earlier agent's, which may have started the attempt. This worker never starts it.
    pub(crate) is_inherited: bool,
    pub(crate) status: watch::Receiver<SessionStatus>,
    /// How long before the lease expires the attempt is told to stop.
    pub(crate) stop_budget: Duration,
    /// Cancelled when the worker stops.
    pub(crate) stopping: CancellationToken,
    /// Cancelled after the last renewal of an agent that exits.
    #[cfg_attr(not(feature = "server"), allow(dead_code, reason = "only agents leave attempts behind"))]
    pub(crate) detach: CancellationToken,
    pub(crate) stops: watch::Receiver<StoppedAttempts>,
}

/// How a worker is done with an attempt.
pub(crate) enum AttemptEnd {
    /// It has stopped, and may have done some of its work.
    Ended(AttemptResult),
    /// None of its code ran, and none will, so it uses no retry. The text says why, if that was an error.
    NotStarted(String),
    /// It goes on, for the next agent to adopt.
    #[cfg_attr(not(feature = "server"), allow(dead_code, reason = "only agents leave attempts behind"))]
    Detached,
}

impl Assignment {
    /// Returns how long the attempt's lease is valid, or `None` if it has ended for good.
    pub(crate) fn remaining(&self) -> Option<Duration> {
        let is_renewed = self.status.has_changed().is_ok();
        let (status, token) = (self.status.borrow(), self.run.attempt.token);
        let is_revoked =
            status.held_revision >= token.revision() && status.held.get(&self.timer.lease()) != Some(&token);
        (is_renewed && !status.over && !is_revoked).then(|| status.remaining())
    }

    /// Waits for a renewal if the session has too little time left, and returns whether the attempt may start.
    pub(super) async fn may_start(&self) -> bool {
        let mut status = self.status.clone();
        while let Some(left) = self.remaining().filter(|_| !self.stopping.is_cancelled() && !self.is_stopped()) {
            if left > self.stop_budget * 2 && !status.borrow().is_in_doubt() {
                return true;
            }
            self.stopping.run_until_cancelled(status.changed()).await;
        }
        false
    }

    /// Waits until the lease has ended, or only the stop budget remains.
    pub(crate) async fn lost(&self) {
        let mut status = self.status.clone();
        let spare = || self.remaining()?.checked_sub(self.stop_budget).filter(|left| !left.is_zero());
        while let Some(left) = spare() {
            tokio::select! {
                () = until_recheck(left, || spare().is_none()) => {}
                _ = status.changed() => {}
            }
        }
    }

    fn is_stopped(&self) -> bool {
        self.stops.borrow().get(&self.timer) == Some(&self.run.attempt.token)
    }

    /// Waits until an operator has stopped the run, or the worker has ended.
    pub(crate) async fn stopped(&self) {
        let mut stops = self.stops.clone();
        while !self.is_stopped() && stops.changed().await.is_ok() {}
    }

    pub(super) fn timeout(&self) -> Duration {
        Duration::from_millis(self.run.spec.timeout_ms)
    }

    /// Waits until the attempt must be stopped, and returns why. It has run for `elapsed` so far.
    pub(crate) async fn must_stop(&self, elapsed: Duration) -> Outcome {
        tokio::select! {
            () = sleep(self.timeout().saturating_sub(elapsed)) => Outcome::TimedOut,
            () = self.stopped() => Outcome::Interrupted,
            () = self.lost() => Outcome::Interrupted,
            () = self.stopping.cancelled() => Outcome::Interrupted,
        }
    }
}

/// Returns the end of an output, short enough for the history.
pub(super) fn tail(output: &str) -> String {
    const CUT: &str = "[truncated] ";
    if output.len() <= TIMER_OUTPUT_BYTES_MAX {
        return output.to_owned();
    }
    format!("{CUT}{}", &output[output.ceil_char_boundary(output.len() - TIMER_OUTPUT_BYTES_MAX + CUT.len())..])
}
