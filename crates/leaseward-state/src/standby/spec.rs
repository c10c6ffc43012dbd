//! The stored form of `[standby_check]`.

use serde::{Deserialize, Serialize};

/// Each run starts a process on every candidate.
const INTERVAL_MS_MIN: u64 = 100;

/// Bounds how long a result can be out of date.
const DURATION_MS_MAX: u64 = 3_600_000;

/// A command that tells whether an idle machine could take a server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandbyCheck {
    /// The program and its arguments.
    pub command: Vec<String>,
    /// The user to run as, instead of the agent's.
    pub user: Option<String>,
    /// The time from the end of one run to the start of the next.
    pub interval_ms: u64,
    /// The time after which a run is killed, and fails.
    pub timeout_ms: u64,
    /// The consecutive successes that make an unfit machine fit.
    pub rise: u32,
    /// The consecutive failures that make a fit machine unfit.
    pub fall: u32,
}

impl StandbyCheck {
    /// Returns the first rule that the check breaks.
    #[must_use]
    pub fn broken_rule(&self) -> Option<&'static str> {
        let rules = [
            (
                self.command.first().is_some_and(|program| program.starts_with('/')),
                "`standby_check.command` must start with the absolute path of a program",
            ),
            (
                !self.command.iter().chain(&self.user).any(|text| text.contains('\0')),
                "`standby_check` must not contain a NUL byte",
            ),
            (self.user.as_deref() != Some(""), "`standby_check.user` is empty: name a user, or remove the key"),
            (
                (INTERVAL_MS_MIN..=DURATION_MS_MAX).contains(&self.interval_ms),
                "`standby_check.interval` must be from 100ms to 1h",
            ),
            ((1..=DURATION_MS_MAX).contains(&self.timeout_ms), "`standby_check.timeout` must be from 1ms to 1h"),
            (self.rise > 0, "`standby_check.rise` must be at least 1"),
            (self.fall > 0, "`standby_check.fall` must be at least 1"),
        ];
        rules.into_iter().find_map(|(holds, rule)| (!holds).then_some(rule))
    }
}
