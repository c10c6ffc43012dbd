//! Keeps a restore from repeating the runs of a timer without `retries`.
//!
//! A backup does not know the runs that started after it. They would look like missed runs, and start again.

use super::changes::end_schedule;
use super::stop::record_no_retry;
use super::store_timer;
use crate::feature::SAFE_DEFAULTS;
use crate::state::State;
use crate::token::UnixMillis;

impl State {
    /// Gives up the runs that may have started before `now`, and whose spec allows no second start. The leader records
    /// their due times as skipped, and reports their timers as failing. Call it before [`State::restored_as`] if commits
    /// may be lost.
    pub fn give_up_unknown_runs(&mut self, now: UnixMillis) {
        if self.feature_level() < SAFE_DEFAULTS {
            return;
        }
        for (name, timer) in self.clone().timers().filter(|(_, timer)| timer.spec.retries == 0) {
            let mut timer = timer.clone();
            let is_due = timer.next.is_some_and(|next| next <= now);
            if is_due || self.schedule_change(name).is_some() {
                end_schedule(self, name, &mut timer, now);
            }
            let waiting = timer.run.take_if(|run| run.ended.is_some());
            if let Some(run) = &waiting {
                record_no_retry(self, name, run.attempt.token);
            }
            let was_requested = timer.requested.take().is_some();
            timer.failing |= is_due || was_requested || waiting.is_some();
            store_timer(self, name, timer);
        }
    }
}
