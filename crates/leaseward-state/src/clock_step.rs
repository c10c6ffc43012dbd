//! Moves stored times across a step of the wall clock, so that their distance from the present stays the same.

use crate::token::UnixMillis;

/// Two readings of one moment: by the clock of the earlier entries, and by that of the current one.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClockStep {
    pub(crate) from: UnixMillis,
    pub(crate) to: UnixMillis,
    /// The age beyond which a failure counts for nothing.
    pub(crate) window_ms: u64,
}

impl ClockStep {
    pub(crate) fn move_time(self, time: &mut UnixMillis) {
        time.0 = time.0.saturating_add(self.to.0).saturating_sub(self.from.0);
    }

    /// Moves the time of a failure that still counts; an older one keeps its date. Returns false if that date would
    /// make it count again, so that it must be deleted.
    pub(crate) fn move_failure(self, time: &mut UnixMillis) -> bool {
        if self.from.0.saturating_sub(time.0) > self.window_ms {
            return self.to.0.saturating_sub(time.0) > self.window_ms;
        }
        self.move_time(time);
        true
    }
}
