//! Pure logic for wall clock faults, and for checking that the agent observed them.
//!
//! A fault that the agent does not observe tests nothing, so it fails the run.

use super::nemesis::Fault;
use crate::hosts::clock::machine_seconds;

/// An agent reports whole seconds, and its response takes a moment to arrive.
const INEXACT_SECONDS: f64 = 3.0;

/// The metric in which a node reports its wall clock.
const GAUGE: &str = "leaseward_wall_clock_seconds ";

/// The change that a fault makes to a wall clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Step {
    /// So far the clock is ahead of the machine's from its beginning on.
    pub(super) seconds: i64,
    /// The drift after the step, in parts per million.
    pub(super) rate: i64,
    /// Whether the clock is corrected in the end, as time synchronisation would.
    pub(super) is_set_right: bool,
}

/// Returns what a fault does: two minutes to almost five hours, forwards or back; then it is set right, or stays so, or
/// goes up to five in a hundred faster or slower and is set right.
pub(super) fn step(fault: &Fault) -> Step {
    let strength = i64::from(fault.strength);
    let (direction, rate_sign) = if fault.order[0].is_multiple_of(2) { (1, -1) } else { (-1, 1) };
    let rate = if fault.strength % 3 == 2 { rate_sign * strength * 2_000 } else { 0 };
    Step { seconds: direction * strength * strength * 30, rate, is_set_right: fault.strength % 3 != 1 }
}

/// Returns by how many seconds a node is ahead of the machine, from its metrics. `None` for older nodes, which lack the
/// metric.
pub(super) fn ahead(metrics: &str) -> Option<f64> {
    let reported = metrics.lines().find_map(|line| line.strip_prefix(GAUGE))?;
    let reported: f64 = reported.trim().parse().ok()?;
    Some(reported + 0.5 - machine_seconds())
}

/// Returns whether the offset that a node reports matches that of its host's clock.
pub(super) fn matches_offset(reported: f64, ahead: f64) -> bool {
    (reported - ahead).abs() < INEXACT_SECONDS
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::chaos::nemesis::{Nemesis, schedule};

    #[test]
    fn steps_vary_in_direction_size_drift_and_correction() {
        let faults = schedule(7, &[Nemesis::WallClock], 5, Duration::from_secs(600), 1);
        let steps: Vec<Step> = faults.iter().map(step).collect();
        assert!(steps.iter().all(|step| (120..5 * 3_600).contains(&step.seconds.abs())), "{steps:?}");
        for (description, condition) in [
            ("an hour ahead", (|step| step.seconds > 3_600) as fn(&Step) -> bool),
            ("an hour behind", |step| step.seconds < -3_600),
            ("minutes ahead", |step| (0..1_800).contains(&step.seconds)),
            ("stays", |step| !step.is_set_right),
            ("is set right", |step| step.is_set_right && step.rate == 0),
            ("goes faster", |step| step.rate > 4_000),
            ("goes slower", |step| step.rate < -4_000),
        ] {
            assert!(steps.iter().any(condition), "{description}: never");
        }
    }

    #[test]
    fn wrong_reported_clock_offset_is_detected() {
        let now = machine_seconds();
        let page = |seconds: f64| format!("# TYPE x gauge\nx 1\n{GAUGE}{}\n", (now + seconds) as u64);
        let reported = |seconds| ahead(&page(seconds)).expect("the gauge exists");
        assert!(
            matches_offset(reported(3_600.0), 3_600.0)
                && matches_offset(reported(-120.0), -120.0)
                && matches_offset(reported(0.0), 0.0)
        );
        assert!(!matches_offset(reported(0.0), 120.0) && !matches_offset(reported(0.0), -120.0));
        assert_eq!(ahead("x 1\n"), None, "an older node");
    }
}
