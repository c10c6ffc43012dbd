//! Derives a machine's fence level from attack results. Pure.
//!
//! Invariant: a level is granted only if no process survived and no instruction ran after that level's grace period.

use leaseward_state::server::FenceLevel;
use serde::Serialize;

use super::Trial;

/// The results of one attack.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Cell {
    /// The attack's name, as reports show it.
    pub attack: String,
    /// The number of servers that were attacked.
    pub trials: usize,
    /// The number of their processes that survived the deadline.
    pub survivors: usize,
    /// The median time from the deadline to the last instruction, in milliseconds. A negative value means that the
    /// server was not running at the deadline.
    pub epsilon_p50_ms: f64,
    /// The same in the worst trial.
    pub epsilon_max_ms: f64,
}

impl Cell {
    /// Summarises the trials of one attack.
    #[must_use]
    pub fn of(attack: &str, trials: &[Trial]) -> Self {
        let mut epsilon: Vec<f64> = trials.iter().map(|trial| trial.epsilon_ms).collect();
        epsilon.sort_by(f64::total_cmp);
        let rounded = |ms: Option<&f64>| (ms.copied().unwrap_or_default() * 1e3).round() / 1e3;
        Self {
            attack: attack.to_owned(),
            trials: trials.len(),
            survivors: trials.iter().map(|trial| trial.survivors).sum(),
            epsilon_p50_ms: rounded(epsilon.get(epsilon.len() / 2)),
            epsilon_max_ms: rounded(epsilon.last()),
        }
    }
}

/// The level that is earned, and why it is not the next one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Verdict {
    /// The highest fence level that the results justify.
    pub level: FenceLevel,
    /// Why the machine does not reach the next higher level.
    pub why_not_next: String,
}

/// Returns the fence level that the results justify, up to the level `allowed` by the machine's privileges.
#[must_use]
pub fn verdict(allowed: FenceLevel, cells: &[Cell]) -> Verdict {
    let capped_at = |level, why_not_next: String| Verdict { level, why_not_next };
    if let Some(cell) = cells.iter().find(|cell| cell.survivors > 0) {
        return capped_at(
            FenceLevel::F0,
            format!("{} processes survived the attack `{}`", cell.survivors, cell.attack),
        );
    }

    let worst = cells.iter().max_by(|a, b| a.epsilon_max_ms.total_cmp(&b.epsilon_max_ms));
    let late = |level: FenceLevel| {
        let grace = level.grace_ms()?;
        let cell = worst.filter(|cell| cell.epsilon_max_ms > grace as f64)?;
        let (ms, attack) = (cell.epsilon_max_ms, &cell.attack);
        Some(format!("an instruction ran {ms:.0} ms after its deadline ({attack}), {level} allows {grace} ms"))
    };

    // Each level needs both its privileges and a worst case within its grace period.
    if allowed == FenceLevel::F0 {
        return capped_at(
            FenceLevel::F0,
            "this user cannot create a PID namespace, even inside a user namespace".into(),
        );
    }
    if let Some(reason) = late(FenceLevel::F1) {
        return capped_at(FenceLevel::F0, reason);
    }

    if allowed == FenceLevel::F1 {
        let reason = "F2 needs a privileged PID namespace, SCHED_FIFO and locked memory: run as root";
        return capped_at(FenceLevel::F1, reason.into());
    }
    match late(FenceLevel::F2) {
        Some(reason) => capped_at(FenceLevel::F1, reason),
        None => capped_at(FenceLevel::F2, "F3 needs a network fence, which was not measured".into()),
    }
}

impl Verdict {
    /// Adds the result of the attack on the network fence, or the reason why it was not run.
    #[must_use]
    pub fn with_packets(self, packets: Result<&Cell, &str>) -> Self {
        if self.level != FenceLevel::F2 {
            return self;
        }
        let capped_at_f2 = |why_not_next| Self { level: FenceLevel::F2, why_not_next };
        let allowed = FenceLevel::F3.grace_ms().unwrap_or_default();
        match packets {
            Err(reason) => capped_at_f2(format!("the network fence of F3 was not measured: {reason}")),
            Ok(cell) if cell.trials == 0 => {
                capped_at_f2("the network fence of F3 was not measured: no trial ran".into())
            }
            Ok(cell) if cell.survivors > 0 => {
                capped_at_f2(format!("{} paths through the network fence stayed open", cell.survivors))
            }
            Ok(cell) if cell.epsilon_max_ms > allowed as f64 => capped_at_f2(format!(
                "a packet crossed the network fence {:.0} ms after its deadline, F3 allows {allowed} ms",
                cell.epsilon_max_ms
            )),
            Ok(_) => Self { level: FenceLevel::F3, why_not_next: "F4 needs a watchdog, which was not measured".into() },
        }
    }

    /// Adds what is known of the watchdog for F4, which no attack can test.
    #[must_use]
    pub fn with_watchdog(mut self, fact: &str) -> Self {
        if self.level == FenceLevel::F3 {
            self.why_not_next = format!("F4 was not measured: {fact}");
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cell(survivors: usize, epsilon_max_ms: f64) -> Cell {
        Cell { attack: "x".into(), trials: 1, survivors, epsilon_p50_ms: 0.0, epsilon_max_ms }
    }

    #[test]
    fn level_depends_on_privileges_and_measurements() {
        use FenceLevel::{F0, F1, F2};
        let level = |allowed, cells: &[Cell]| verdict(allowed, cells).level;
        assert_eq!(level(F2, &[cell(0, 0.6), cell(0, -3.0)]), F2);
        assert_eq!(level(F2, &[cell(0, 0.6), cell(0, 100.5)]), F1, "too late for F2");
        assert_eq!(level(F1, &[cell(0, 0.6)]), F1);
        assert_eq!(level(F1, &[cell(0, 2_000.1)]), F0, "too late for any grace");
        assert_eq!(level(F2, &[cell(0, 0.6), cell(1, 0.0)]), F0, "a survivor");
        assert_eq!(level(F0, &[]), F0);
    }

    #[test]
    fn packet_attack_raises_the_level_but_watchdog_does_not() {
        use FenceLevel::{F1, F2, F3};
        let measured = |allowed, packets: Result<&Cell, &str>| {
            verdict(allowed, &[cell(0, 0.6)]).with_packets(packets).with_watchdog("a look")
        };
        assert_eq!(measured(F2, Ok(&cell(0, 99.0))).level, F3);
        assert_eq!(measured(F2, Ok(&cell(0, 99.0))).why_not_next, "F4 was not measured: a look");
        for packets in [Ok(&cell(1, 0.0)), Ok(&cell(0, 100.5)), Ok(&Cell::of("x", &[])), Err("no nft")] {
            let verdict = measured(F2, packets);
            assert_eq!(verdict.level, F2, "{verdict:?}");
        }
        assert!(measured(F2, Err("no nft")).why_not_next.ends_with("no nft"));
        assert_eq!(measured(F1, Ok(&cell(0, 0.0))).level, F1, "F3 requires F2 as well as the network fence");
    }

    #[test]
    fn cell_aggregates_its_trials() {
        let trial = |survivors, epsilon_ms| Trial { survivors, epsilon_ms, real_time: true };
        let cell = Cell::of("x", &[trial(0, 3.0), trial(2, -1.0), trial(0, 0.5)]);
        assert_eq!((cell.trials, cell.survivors), (3, 2));
        assert_eq!((cell.epsilon_p50_ms, cell.epsilon_max_ms), (0.5, 3.0));
    }
}
