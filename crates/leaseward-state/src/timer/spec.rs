//! A timer's spec, its defaults and its validation.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::doc::document;
use crate::limits::{LOCK_DELAY_MS_MAX, SPEC_BYTES_MAX, TIMER_DURATION_MS_MAX, TIMER_INTERVAL_MS_MIN};
use crate::name::{MachineName, SetName};
use crate::process::{check_env_file, check_optional};
use crate::refusal::Refusal;
use crate::server::FenceLevel;

/// When a timer is due.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Schedule {
    /// At the times that match a cron expression.
    Cron {
        /// Five fields, or six with leading seconds.
        expression: String,
        /// An IANA time zone, such as `Europe/Berlin`.
        time_zone: String,
    },
    /// At each multiple of so many milliseconds since the Unix epoch.
    Every(u64),
}

impl Schedule {
    /// Returns the schedule for the keys `cron`, `time_zone` and `every`, the last in milliseconds.
    ///
    /// # Errors
    /// [`Refusal::Invalid`] unless the keys describe exactly one schedule.
    pub fn from_keys(cron: Option<String>, time_zone: Option<String>, every: Option<u64>) -> Result<Self, Refusal> {
        let rule = match (cron, time_zone, every) {
            (Some(expression), zone, None) => {
                return Ok(Self::Cron { expression, time_zone: zone.unwrap_or("UTC".into()) });
            }
            (None, None, Some(interval)) => return Ok(Self::Every(interval)),
            (None, Some(_), Some(_)) => {
                "`time_zone` applies only to `cron`: remove it, or use `cron` instead of `every`"
            }
            _ => "a timer needs exactly one of `cron` and `every`",
        };
        Err(Refusal::Invalid(rule.into()))
    }
}

/// What happens to runs that could not start on time: during an outage, without a worker, or behind a long run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Misfire {
    /// Skip a run that is late by more than a minute, or by more than half the time to the next run.
    Skip,
    /// Start the latest missed run and skip the others.
    #[default]
    RunOnce,
    /// Start the latest 100 missed runs in order.
    RunAll,
}

/// A timer's definition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TimerSpec {
    /// When it is due.
    pub schedule: Schedule,
    /// The program and its arguments. Empty if library workers run the timer.
    pub command: Vec<String>,
    /// Variables added to the command's clean environment.
    pub environment: BTreeMap<String, String>,
    /// The command's working directory.
    pub directory: Option<String>,
    /// The command's user.
    pub user: Option<String>,
    /// The machines, or embedded nodes, that may run it. Empty: any.
    pub candidates: Vec<MachineName>,
    /// Labels that a machine must have.
    pub labels: BTreeMap<String, String>,
    /// The policy for missed runs.
    pub misfire: Misfire,
    /// The time limit of an attempt, in milliseconds.
    pub timeout_ms: u64,
    /// The time from SIGTERM to SIGKILL, in milliseconds.
    pub stop_grace_ms: u64,
    /// Further attempts of a run that has started, whatever ended the last one.
    pub retries: u32,
    /// The wait before a retry after a failure or a timeout, in milliseconds.
    pub retry_delay_ms: u64,
    /// The minimum fence level of a machine.
    pub requires_fence: FenceLevel,
    /// The wait after a worker has expired, in milliseconds. Default: that of the machine's fence level.
    pub grace_ms: Option<u64>,
}

impl TimerSpec {
    /// Returns the default spec, which has no command.
    #[must_use]
    pub fn new(schedule: Schedule) -> Self {
        Self {
            schedule,
            command: Vec::new(),
            environment: BTreeMap::new(),
            directory: None,
            user: None,
            candidates: Vec::new(),
            labels: BTreeMap::new(),
            misfire: Misfire::default(),
            timeout_ms: 3_600_000,
            stop_grace_ms: 10_000,
            retries: 0,
            retry_delay_ms: 1_000,
            requires_fence: FenceLevel::F1,
            grace_ms: None,
        }
    }

    pub(crate) fn is_candidate(&self, name: &str) -> bool {
        self.candidates.is_empty() || self.candidates.iter().any(|candidate| candidate.as_str() == name)
    }

    /// Checks that an agent can run the spec, on a machine that has its program and its user.
    ///
    /// # Errors
    /// The first key that is wrong, and the fix.
    pub fn check_runnable(&self) -> Result<(), String> {
        self.check()?;
        check_optional("user", self.user.as_ref())
    }

    /// Checks the rules of the state machine, which cannot change: see [`Self::check_runnable`] for a new spec. Neither
    /// checks the meaning of a cron expression and its time zone.
    ///
    /// # Errors
    /// The rule that the spec breaks.
    pub fn check(&self) -> Result<(), String> {
        let mut texts: Vec<&str> =
            self.command.iter().chain(&self.directory).chain(&self.user).map(|text| &**text).collect();
        texts.extend(self.environment.iter().chain(&self.labels).flat_map(|(key, value)| [&**key, value]));
        let needs_command = !texts.is_empty();
        texts.extend(self.candidates.iter().map(MachineName::as_str));
        let interval = match &self.schedule {
            Schedule::Every(interval) => *interval,
            Schedule::Cron { expression, time_zone } => {
                texts.extend([&**expression, time_zone]);
                TIMER_INTERVAL_MS_MIN
            }
        };

        let longest = interval.max(self.timeout_ms).max(self.stop_grace_ms).max(self.retry_delay_ms);
        let rules = [
            (interval < TIMER_INTERVAL_MS_MIN, "`every` must be at least 100ms"),
            (self.timeout_ms == 0, "`timeout` must be at least 1ms"),
            (
                longest > TIMER_DURATION_MS_MAX,
                "`every`, `timeout`, `stop_grace` and `retry_delay` must be at most 366d",
            ),
            (self.grace_ms > Some(LOCK_DELAY_MS_MAX), "`grace` must be at most 1m"),
            (self.requires_fence > FenceLevel::F2, "`requires_fence` of a timer must be F0, F1 or F2"),
            (self.requires_fence == FenceLevel::F0 && self.grace_ms.is_none(), "`requires_fence` F0 needs `grace`"),
            (self.command.first().is_some_and(String::is_empty), "`command` must begin with a program"),
            (self.command.is_empty() && needs_command, "`env`, `cwd`, `user` and `labels` need a `command`"),
            (self.directory.as_ref().is_some_and(|path| !path.starts_with('/')), "`cwd` must be an absolute path"),
            (
                self.environment.keys().any(|key| key.is_empty() || key.contains('=')),
                "`env` names must not be empty or contain `=`",
            ),
            (texts.iter().any(|text| text.contains('\0')), "a timer spec must not contain a NUL character"),
            (
                texts.iter().map(|text| text.len() + size_of::<u64>()).sum::<usize>() > SPEC_BYTES_MAX,
                "a timer spec must be at most 64 KiB",
            ),
        ];
        rules.into_iter().find(|(is_broken, _)| *is_broken).map_or(Ok(()), |(_, rule)| Err(rule.to_owned()))
    }
}

document! {
    /// The settings that [`TimerSpec`] cannot gain, because its layout is released. Add new ones here.
    pub struct TimerExtension {
        /// The longest random delay of a scheduled run, in milliseconds.
        pub random_delay_ms: u64 = since crate::feature::TEMPLATE_INPUTS,
        /// A file of variables on the worker's machine. With a leading `-`, the file may be missing.
        pub env_file: Option<String> = since crate::feature::TIMER_FILES,
        /// Config sets that must be on the machine's disk before an attempt starts.
        pub needs_sets: Vec<SetName> = since crate::feature::TIMER_FILES,
        #[cfg(test)]
        pub(crate) example: bool = since crate::feature::FEATURE_LEVEL,
    }
}

impl TimerExtension {
    /// Checks the settings, together with their spec.
    ///
    /// # Errors
    /// The rule that they break.
    pub fn check(&self, spec: &TimerSpec) -> Result<(), String> {
        if self.random_delay_ms > TIMER_DURATION_MS_MAX {
            return Err("`random_delay` must be at most 366d".into());
        }
        if spec.command.is_empty() && (self.env_file.is_some() || !self.needs_sets.is_empty()) {
            return Err("`env_file` and `config` need a `command`".into());
        }
        // Decoding does not validate a name.
        for set in &self.needs_sets {
            SetName::new(set.as_str()).map_err(|error| format!("`config`: {error}"))?;
        }
        check_env_file(self.env_file.as_deref())
    }

    /// Returns the settings that a worker must obey. The leader applies the delay, so older workers can run the timer.
    pub(crate) fn for_agent(&self) -> Option<Self> {
        let mut needed = self.clone();
        needed.random_delay_ms = 0;
        (needed != Self::default()).then_some(needed)
    }
}
