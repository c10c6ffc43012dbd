//! Backoff for an action that keeps being undone, such as repairing a file that a program rewrites on every reload.
//!
//! Invariants:
//! - After an action has held, the next one runs immediately.
//! - An action that never holds is retried at growing intervals, but never abandoned.

use std::time::Duration;

use tokio::time::Instant;

use crate::limits::{BACKOFF_RESET_AFTER, THROTTLE_BURST, UNDONE_AT_ONCE};

/// The backoff state of a repeated action.
#[derive(Debug, Default)]
pub struct RetryPace {
    /// When the action last ran, and whether it has been found undone since.
    last: Option<(Instant, bool)>,
    undone: u32,
}

impl RetryPace {
    /// Records that the action was performed.
    pub fn done(&mut self) {
        self.last = Some((Instant::now(), false));
    }

    /// Records that the action was undone. Returns the remaining delay, if any, up to `longest`.
    pub fn undone(&mut self, longest: Duration) -> Option<Duration> {
        let (last, is_counted) = self.last.as_mut()?;
        let since = last.elapsed();
        if !std::mem::replace(is_counted, true) {
            self.undone = if since < BACKOFF_RESET_AFTER { self.undone.saturating_add(1) } else { 0 };
        }
        let doubled = self.undone.checked_sub(UNDONE_AT_ONCE)?;
        let pause = Duration::from_secs(1).saturating_mul(2_u32.saturating_pow(doubled)).min(longest);
        pause.checked_sub(since).filter(|remaining| !remaining.is_zero())
    }

    /// Returns how many consecutive times the action was quickly undone.
    #[must_use]
    pub fn times(&self) -> u32 {
        self.undone
    }
}

/// A rate limit that lets a short burst through without delay.
#[derive(Debug, Default)]
pub(crate) struct Throttle {
    /// When all actions so far are paid for.
    paid_at: Option<Instant>,
}

impl Throttle {
    /// Records an action that may, in the long run, happen once per `interval`.
    pub(crate) fn spend(&mut self, interval: Duration) {
        let now = Instant::now();
        self.paid_at = Some(self.paid_at.map_or(now, |at| at.max(now)) + interval);
    }

    /// Returns when the next action is allowed, unless that is now.
    pub(crate) fn closed_until(&self) -> Option<Instant> {
        self.paid_at?.checked_sub(THROTTLE_BURST).filter(|until| *until > Instant::now())
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const LONGEST: Duration = Duration::from_secs(60);

    /// Performs the action and undoes it at once. Returns the seconds until it may run again.
    async fn again(pace: &mut RetryPace) -> u64 {
        pace.done();
        advance(Duration::from_millis(100)).await;
        let mut waited = Duration::from_millis(100);
        while let Some(remaining) = pace.undone(LONGEST) {
            waited += remaining;
            advance(remaining).await;
        }
        waited.as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn backoff_grows_while_undone_and_resets_once_an_action_holds() {
        let mut pace = RetryPace::default();
        assert_eq!(pace.undone(LONGEST), None, "it was never done");
        let mut waited = Vec::new();
        for _ in 0..14 {
            waited.push(again(&mut pace).await);
        }
        assert_eq!(waited, [0, 0, 0, 0, 1, 2, 4, 8, 16, 32, 60, 60, 60, 60]);
        pace.done();
        advance(BACKOFF_RESET_AFTER).await;
        assert_eq!((pace.undone(LONGEST), pace.times()), (None, 0));
        assert_eq!(again(&mut pace).await, 0);
    }
}
