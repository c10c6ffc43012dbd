//! Keeps durations in cluster time, although records hold wall clock stamps.
//!
//! An entry whose stamp has advanced by more or less than its cluster time is a *step*. A clock was set, the new
//! leader's differs, or all nodes were down; the state cannot tell which.
//!
//! Invariants:
//! - [`State::now`] follows each step, so a wrong stamp does not outlast the wrong clock.
//! - Deadlines and recent failures move with it, before the entry's command runs.
//! - Other stamps never change. [`State::age_ms`] corrects for the steps after their revisions.

use super::{CAPABILITIES, State};
use crate::clock_step::ClockStep;
use crate::doc::document;
use crate::feature::{CLOCK_STEPS, RESTART_STAMPS};
use crate::limits::{CLOCK_STEP_MS_MIN, CLOCK_STEPS_KEPT_MAX, FAILURE_WINDOW_MS_MIN, STABLE_AFTER_MS};
use crate::record::stored::DocRow;
use crate::token::{ClusterMillis, Revision, UnixMillis};

document! {
    /// The steps of the wall clock.
    pub(super) struct ClockSteps {
        /// The first revision after each step, and its size in milliseconds, oldest first.
        steps: Vec<(Revision, i64)> = since CLOCK_STEPS,
    }
}

impl DocRow for ClockSteps {
    const TABLE: &str = "clock_steps";
    type Key = ();
}

impl State {
    pub(super) fn advance_clocks(&mut self, wall_time: UnixMillis, elapsed: ClusterMillis) {
        if self.feature_level >= CLOCK_STEPS {
            // An entry that was overtaken on its way to the log has an outdated stamp. But the cluster time of a
            // restarted leader also lags, until it has applied the end of its log, and its wall clock is right.
            let is_later =
                self.feature_level >= RESTART_STAMPS && wall_time.0.saturating_sub(self.now.0) > CLOCK_STEP_MS_MIN;
            let Some(delta_ms) = elapsed.0.checked_sub(self.elapsed.0).or(is_later.then_some(0)) else { return };
            let expected = UnixMillis(self.now.0.saturating_add(delta_ms));
            if wall_time.0.abs_diff(expected.0) > CLOCK_STEP_MS_MIN {
                self.step_clock(ClockStep { from: expected, to: wall_time, window_ms: self.failure_window_ms() });
            }
        }
        (self.now, self.elapsed) = (self.now.max(wall_time), self.elapsed.max(elapsed));
    }

    #[cold]
    fn step_clock(&mut self, step: ClockStep) {
        self.now = step.to;
        let steps = &mut self.clock.edit().steps;
        steps.push((self.revision, step.to.0.wrapping_sub(step.from.0).cast_signed()));
        if steps.len() > CLOCK_STEPS_KEPT_MAX {
            let (_, oldest) = steps.remove(0);
            steps[0].1 = steps[0].1.saturating_add(oldest);
        }
        for capability in CAPABILITIES {
            (capability.clock_stepped)(self, step);
        }
    }

    /// One window serves all servers and machines, because the planner matches their losses by time.
    fn failure_window_ms(&self) -> u64 {
        let windows = self.servers().flat_map(|(_, it)| [it.spec.restart.per_ms, it.spec.restart.cluster_per_ms]);
        windows.fold(self.policy().quarantine_window_ms.max(FAILURE_WINDOW_MS_MIN), u64::max)
    }

    /// Returns the deadline to store. A caller that writes back the one it read before the last step means `current`.
    pub(crate) fn rewritten_deadline(
        &self,
        requested: Option<UnixMillis>,
        current: Option<UnixMillis>,
    ) -> Option<UnixMillis> {
        let last_step = self.clock.steps.last().map_or(0, |(_, by)| *by);
        if requested.map(|until| UnixMillis(until.0.saturating_add_signed(last_step))) == current {
            current
        } else {
            requested
        }
    }

    /// Returns by how many milliseconds the stamps have outrun cluster time from one revision to a later one.
    #[must_use]
    pub fn stepped_ms(&self, from: Revision, to: Revision) -> i64 {
        let later = self.clock.steps.iter().rev().take_while(|(revision, _)| *revision > from);
        later.filter(|(revision, _)| *revision <= to).map(|(_, by)| *by).fold(0, i64::saturating_add)
    }

    /// Returns the cluster time from the entry with this stamp and revision to the last applied one.
    #[must_use]
    pub fn age_ms(&self, at: UnixMillis, revision: Revision) -> u64 {
        self.now.0.saturating_sub(at.0.saturating_add_signed(self.stepped_ms(revision, self.revision)))
    }

    /// Returns whether a deadline is pending, or a failure or a placement is recent enough to count.
    #[must_use]
    pub fn has_running_periods(&self) -> bool {
        let (policy, since) = (self.policy(), self.now.0.saturating_sub(self.failure_window_ms()));
        policy.maintenance.as_ref().is_some_and(|pause| pause.until.is_some())
            || self.machines().any(|(_, machine)| {
                machine.cordoned.as_ref().is_some_and(|cordon| cordon.until.is_some())
                    || machine.losses.iter().any(|at| at.0 >= since)
            })
            || self.servers().any(|(name, server)| {
                let recent_ms = server.spec.start_timeout_ms.max(policy.poison_within_ms).max(STABLE_AFTER_MS);
                server.paused.as_ref().is_some_and(|pause| pause.until.is_some())
                    || self.has_failed_move(name)
                    || server.failures.iter().any(|failure| failure.at.0 >= since)
                    || server
                        .assignment()
                        .is_some_and(|assignment| self.age_ms(assignment.at, assignment.token.revision()) <= recent_ms)
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_entry_after_an_outage_has_its_own_date_although_its_cluster_time_lags() {
        let after = |level: u32, wall_ms: u64| {
            let mut state = State { feature_level: level, ..State::default() };
            state.advance_clocks(UnixMillis(50_000), ClusterMillis(900));
            state.advance_clocks(UnixMillis(wall_ms), ClusterMillis(700));
            (state.now.0, state.elapsed.0)
        };
        assert_eq!(after(RESTART_STAMPS, 70_000), (70_000, 900));
        assert_eq!(after(RESTART_STAMPS, 40_000), (50_000, 900), "it was overtaken");
        assert_eq!(after(RESTART_STAMPS - 1, 70_000), (50_000, 900));
    }
}
