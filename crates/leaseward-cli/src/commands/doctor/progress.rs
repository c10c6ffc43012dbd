//! Reports fence test progress on stderr: one updating line on a terminal, periodic lines otherwise.

use std::io::{IsTerminal, stderr};
use std::time::Duration;

use leaseward_state::text::counted;
use tokio::time::Instant;

use crate::output::printer::{self, note};

/// The time of one trial on an idle machine with two processors. Measured times replace it once there are some.
const TRIAL_ESTIMATE: Duration = Duration::from_millis(190);

/// Fewer trials finish too quickly to need an announcement.
const ANNOUNCED_TRIALS_MIN: usize = 100;

/// Without a terminal, a line is printed after each tenth of the trials.
const LINES: usize = 10;

/// The completed and the planned trials.
#[derive(Debug)]
pub(super) struct Progress {
    planned: usize,
    done: usize,
    started: Instant,
    is_terminal: bool,
}

impl Progress {
    /// Prints the plan and its estimated duration.
    pub(super) fn start(attacks: usize, trials: usize) -> Self {
        let planned = attacks * trials;
        let progress = Self { planned, done: 0, started: Instant::now(), is_terminal: stderr().is_terminal() };
        if progress.is_enabled() {
            let estimate = format_duration(TRIAL_ESTIMATE * u32::try_from(planned).unwrap_or(u32::MAX));
            let (attacks, trials) = (counted(attacks, "attack"), counted(trials, "trial"));
            note!("{attacks}, {trials} of each: about {estimate}; Ctrl-C stops and cleans up");
        }
        progress
    }

    /// Counts trials.
    pub(super) fn advance(&mut self, trials: usize) {
        let tenth = |done: usize| done * LINES / self.planned.max(1);
        let before = tenth(self.done);
        self.done += trials;
        if !self.is_enabled() || (!self.is_terminal && tenth(self.done) == before) {
            return;
        }
        let text = text(self.done, self.planned, self.started.elapsed());
        if !self.is_terminal {
            note!("{text}");
            return;
        }
        printer::overwrite(&text);
        if self.done >= self.planned {
            note!("");
        }
    }

    /// Plans for fewer trials.
    pub(super) fn skip(&mut self, trials: usize) {
        self.planned = self.planned.saturating_sub(trials);
    }

    /// Prints a message on a line of its own.
    pub(super) fn print_line(&self, line: &str) {
        if self.is_terminal && self.is_enabled() {
            printer::overwrite("");
        }
        note!("{line}");
    }

    fn is_enabled(&self) -> bool {
        !crate::output::flags().quiet && (self.is_terminal || self.planned >= ANNOUNCED_TRIALS_MIN)
    }
}

fn text(done: usize, planned: usize, elapsed: Duration) -> String {
    let left = elapsed.mul_f64(planned.saturating_sub(done) as f64 / done.max(1) as f64);
    format!("{done} of {planned} trials after {}, about {} left", format_duration(elapsed), format_duration(left))
}

/// Formats a duration for people.
fn format_duration(time: Duration) -> String {
    match time.as_secs() {
        seconds @ 0..100 => format!("{seconds} s"),
        seconds => format!("{} min", (seconds + 30) / 60),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remaining_time_is_estimated_from_elapsed_time() {
        let text = |done, seconds| text(done, 1_200, Duration::from_secs(seconds));
        assert_eq!(text(120, 30), "120 of 1200 trials after 30 s, about 5 min left");
        assert_eq!(text(1_200, 300), "1200 of 1200 trials after 5 min, about 0 s left");
    }
}
