//! Plans the log entries that let waits end in an idle cluster. Pure.

use std::time::Duration;

use leaseward_state::unit::unit_wait;
use leaseward_state::{Command, State, Term};

use super::Plan;
use crate::limits::{PERIOD_TICK, RESTORE_WAIT_TICK};

#[derive(Default)]
pub(crate) struct TickPlanner {
    /// When the wait after a restore next needs an entry, on the leader's clock.
    restore_due: Option<Duration>,
}

impl TickPlanner {
    /// Adds the ticks that are due, and a round for the next one. `idle` is the time since the last entry.
    pub(crate) fn extend(&mut self, plan: &mut Plan, state: &State, now: Duration, idle: Duration, term: Term) {
        let until_restore = state.restore_wait().map(|left| {
            let due = *self.restore_due.get_or_insert(now + left.min(RESTORE_WAIT_TICK));
            due.saturating_sub(now)
        });
        if until_restore.is_none_or(|left| left.is_zero()) {
            self.restore_due = None;
        }

        // The waits for the first results of standby and unit checks.
        let until_checks = state.standby_wait().into_iter().chain(unit_wait(state)).min();
        let until_checks = until_checks.map(|left| left.saturating_sub(idle));

        // An entry records the progress of windows and deadlines, so that a restart of all nodes repeats little of them.
        let until_progress = Some(PERIOD_TICK.saturating_sub(idle));
        let until_progress = until_progress.filter(|left| !left.is_zero() || state.has_running_periods());

        for left in [until_restore, until_checks, until_progress].into_iter().flatten() {
            if left.is_zero() {
                plan.commands.push(Command::tick(term));
            } else {
                plan.schedule_round(left);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use leaseward_state::{ClusterMillis, Entry, UnixMillis};

    use super::*;

    fn planned(ticks: &mut TickPlanner, state: &State, now: Duration, idle: Duration) -> (usize, Option<Duration>) {
        let mut plan = Plan::default();
        ticks.extend(&mut plan, state, now, idle, Term(1));
        (plan.commands.len(), plan.again)
    }

    #[test]
    fn idle_cluster_is_checked_once_and_gets_no_entry() {
        let (mut ticks, state, second) = (TickPlanner::default(), State::default(), Duration::from_secs(1));
        assert_eq!(planned(&mut ticks, &state, second, second), (0, Some(PERIOD_TICK - second)));
        assert_eq!(planned(&mut ticks, &state, second, PERIOD_TICK), (0, None));
    }

    #[test]
    fn wait_after_a_restore_gets_an_entry_at_each_interval() {
        let mut state = State::default();
        let request = Command::OpenSession { name: "job".into(), ttl_ms: 3_600_000 }.into();
        let (revision, at, elapsed) = (state.revision().next(), UnixMillis(0), ClusterMillis(0));
        state.apply(&Entry { revision, term: Term(1), at, elapsed, request });
        state.begin_restore_wait();
        let mut ticks = TickPlanner::default();

        let half = RESTORE_WAIT_TICK / 2;
        let rounds = [0, 1, 2, 3].map(|halves| planned(&mut ticks, &state, half * halves, Duration::ZERO));
        assert_eq!(rounds, [(0, Some(2 * half)), (0, Some(half)), (1, Some(PERIOD_TICK)), (0, Some(2 * half))]);
    }
}
