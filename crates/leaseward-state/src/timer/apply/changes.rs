//! Records a pause, a resume or a new schedule until the leader has planned the timer again.
//!
//! Invariant: the change itself deletes the next due time, so no later entry starts a run of the old schedule. The
//! state cannot evaluate a cron expression, so it keeps the old schedule until the leader has counted the skipped runs.

use crate::feature::TEMPLATE_INPUTS;
use crate::limits::TIMER_HISTORY_MAX;
use crate::name::TimerName;
use crate::record::stored::DocRow;
use crate::rules::SafetyRule;
use crate::state::State;
use crate::timer::Timer;
use crate::timer::change::{EndedSchedule, ScheduleChange};
use crate::token::UnixMillis;

impl DocRow for ScheduleChange {
    const TABLE: &str = "timer_changes";
    type Key = TimerName;
}

/// Ends the timer's current schedule or pause at `until`. The caller then stores the changed timer.
pub(super) fn end_schedule(state: &mut State, name: &TimerName, timer: &mut Timer, until: UnixMillis) {
    if state.feature_level() < TEMPLATE_INPUTS || SafetyRule::TimerChange.is_disabled() {
        return;
    }
    let earlier = state.schedule_change(name);
    let mut ended = earlier.map(|change| change.ended.clone()).unwrap_or_default();
    let from = timer.next.take().or(earlier.map(|change| change.from)).filter(|from| !timer.paused && *from <= until);
    ended.extend(from.map(|from| EndedSchedule { schedule: timer.spec.schedule.clone(), from, until }));
    if ended.len() as u64 > TIMER_HISTORY_MAX {
        ended.remove(0);
    }
    // After the clock was set back, due times up to `planned_at` may have run already.
    let from = UnixMillis(until.max(timer.planned_at).0.saturating_add(1));
    state.timers.changes.set(name, ScheduleChange { from, ended });
}

/// Deletes what one step of the leader has processed: the oldest ended schedule, or else the change.
pub(super) fn advance_change(state: &mut State, name: &TimerName) {
    let Some(change) = state.schedule_change(name) else { return };
    let rest = change.ended.split_first().map(|(_, rest)| ScheduleChange { from: change.from, ended: rest.to_vec() });
    state.timers.changes.set(name, rest.unwrap_or_default());
}
