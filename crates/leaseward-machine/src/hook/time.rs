//! A hook's deadline: the earlier of its own timeout and the server's lease deadline, which may be extended meanwhile.

use std::future::pending;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;
use tracing::warn;

use super::guard::Guard;
use crate::limits::GUARDS_MAX;
use crate::os::clock::BootInstant;

/// A hook's deadline, and the guard that enforces it.
pub(super) struct HookDeadline {
    limit: BootInstant,
    until: Option<watch::Receiver<BootInstant>>,
    pub(super) guard: Option<Guard>,
    /// The number of guards that have died before the deadline.
    lost: u32,
}

impl HookDeadline {
    /// Returns the deadline of a program that starts now.
    pub(super) fn new(limit: Duration, until: Option<watch::Receiver<BootInstant>>) -> Self {
        Self { limit: BootInstant::now() + limit, until, guard: None, lost: 0 }
    }

    /// Returns the current deadline.
    pub(super) fn end(&self) -> BootInstant {
        self.until.as_ref().map_or(self.limit, |until| self.limit.min(*until.borrow()))
    }

    pub(super) fn has_expired(&self) -> bool {
        self.end() <= BootInstant::now()
    }

    /// Describes why a program was killed at its deadline.
    pub(super) fn kill_reason(&self) -> &'static str {
        match self.end() < self.limit {
            true => "killed: the server's deadline passed or the step was cancelled",
            false => "timed out and was killed",
        }
    }

    /// Kills the guard, after the program has ended.
    pub(super) fn kill_guard(&mut self) {
        if let Some(guard) = self.guard.take() {
            guard.kill();
        }
    }

    /// Replaces a guard that was killed. The replacements are limited, because a guard that cannot work, such as one of
    /// another release, would exit at once each time.
    fn replace_guard(&mut self) {
        let Some(guard) = self.guard.take().filter(|_| !self.has_expired()) else { return };
        self.lost += 1;
        if self.lost >= GUARDS_MAX {
            return warn!("the hook's timeout guard keeps exiting; continuing without a guard");
        }
        match guard.replace() {
            Ok(guard) => self.guard = Some(guard),
            Err(error) => warn!(%error, "failed to restart the hook's timeout guard"),
        }
    }

    /// Waits until the deadline has passed. Cancel safe.
    pub(super) async fn expired(&mut self) {
        loop {
            // Mark the deadline as seen before reading it, so that no later change is missed.
            if let Some(until) = &mut self.until {
                until.mark_unchanged();
            }
            let end = self.end();
            if let Some(guard) = &mut self.guard {
                guard.set_deadline(end);
            }
            let remaining = end.saturating_since(BootInstant::now());
            if remaining.is_zero() {
                return;
            }

            let Self { until, guard, .. } = self;
            let moved = async {
                match until {
                    Some(until) => until.changed().await.is_ok(),
                    None => pending().await,
                }
            };
            let unguarded = async {
                match guard {
                    Some(guard) => guard.exited().await,
                    None => pending().await,
                }
            };

            tokio::select! {
                () = sleep(remaining) => {}
                // The sender is gone, so the deadline can no longer be extended.
                is_open = moved => if !is_open { (self.limit, self.until) = (end, None) },
                () = unguarded => self.replace_guard(),
            }
        }
    }
}
