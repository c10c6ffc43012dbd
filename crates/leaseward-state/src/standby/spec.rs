//! The stored form of `[standby_check]` and `[preference_check]`.

use serde::{Deserialize, Serialize};

/// Each run starts a process on every candidate.
const INTERVAL_MS_MIN: u64 = 100;

/// Bounds how long a result can be out of date.
const DURATION_MS_MAX: u64 = 3_600_000;

/// What the result of a check means.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum CheckKind {
    /// An idle machine gets the server only if the check passes there.
    #[default]
    Standby,
    /// The server runs where the check passes, if there is such a machine.
    Preference,
}

impl CheckKind {
    pub(crate) const ALL: [Self; 2] = [Self::Standby, Self::Preference];

    /// Returns the key of the check in a spec.
    #[must_use]
    pub fn key(self) -> &'static str {
        match self {
            Self::Standby => "standby_check",
            Self::Preference => "preference_check",
        }
    }

    /// Returns the word that precedes "check" in messages.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Standby => "standby",
            Self::Preference => "preference",
        }
    }
}

/// A command that tells whether a machine suits a server.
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
    pub fn broken_rule(&self, kind: CheckKind) -> Option<String> {
        let rules = [
            (
                self.command.first().is_some_and(|program| program.starts_with('/')),
                ".command` must start with the absolute path of a program",
            ),
            (!self.command.iter().chain(&self.user).any(|text| text.contains('\0')), "` must not contain a NUL byte"),
            (self.user.as_deref() != Some(""), ".user` is empty: name a user, or remove the key"),
            ((INTERVAL_MS_MIN..=DURATION_MS_MAX).contains(&self.interval_ms), ".interval` must be from 100ms to 1h"),
            ((1..=DURATION_MS_MAX).contains(&self.timeout_ms), ".timeout` must be from 1ms to 1h"),
            (self.rise > 0, ".rise` must be at least 1"),
            (self.fall > 0, ".fall` must be at least 1"),
        ];
        rules.into_iter().find_map(|(holds, rule)| (!holds).then(|| format!("`{}{rule}", kind.key())))
    }
}
