//! The timer spec as operators write it, and its conversion to and from the stored form.

use std::collections::BTreeMap;

use leaseward_core::internal::schedule_warnings;
use leaseward_core::timer::Calendar;
use leaseward_raft::runtime::clock::wall_millis;
use leaseward_state::timer::{Misfire, Schedule, TimerExtension, TimerSpec};
use leaseward_state::{MachineName, Refusal, SetName, UnixMillis};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::model::toml_file::read_spec;
use crate::model::{Duration, Fence, Problem};
use crate::problem::invalid;

/// A timer spec.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TimerFile {
    /// Up to 122 bytes. In a URL, write a slash as `%2F`. Default: from the file name or URL.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// A cron expression: `minute hour day month weekday`, optionally preceded by seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cron: Option<String>,
    /// The IANA time zone of `cron`; not a name that differs by machine, such as `localtime`. Default: `UTC`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_zone: Option<String>,
    /// Instead of `cron`; at least 100ms. Due at its multiples since 1970, so `1h` runs on the UTC hour.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub every: Option<Duration>,
    /// Delays each scheduled run by a random time below this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub random_delay: Option<Duration>,
    /// The program and its arguments. Without it, programs that use the library run the timer.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub command: Vec<String>,
    /// Variables added to a clean environment.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub env: BTreeMap<String, String>,
    /// Absolute path of a file of `NAME=value` lines on the machine. With a leading `-`, it may be missing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub env_file: Option<String>,
    /// Config sets that must be on a machine before it runs the command.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub config: Vec<String>,
    /// The working directory. Default: the root directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cwd: Option<String>,
    /// The user to run as. Default: the agent's user.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The machines, or without `command` the embedded nodes, that may run it. Default: all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub candidates: Vec<String>,
    /// Labels that a machine must have.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// The policy for missed runs. Default: `run-once`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub misfire: Option<MisfirePolicy>,
    /// The time limit of an attempt. Default: `1h`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout: Option<Duration>,
    /// The time from SIGTERM to SIGKILL, if the lease lasts that long. Default: `10s`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop_grace: Option<Duration>,
    /// Further attempts of a run that has started, whatever ended the last one. Default: `0`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retries: Option<u32>,
    /// The wait before a retry after a failure or a timeout. Default: `1s`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry_delay: Option<Duration>,
    /// The minimum fence level of a machine, up to F2. Default: `F1`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requires_fence: Option<Fence>,
    /// The wait after a worker has expired; at most 1m. Required for F0. Default: by fence level.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grace: Option<Duration>,
}

/// What happens to runs that could not start on time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum MisfirePolicy {
    /// Skip them.
    Skip,
    /// Start the latest one.
    RunOnce,
    /// Start the latest 100 in order.
    RunAll,
}

impl TimerFile {
    /// Parses the TOML form.
    ///
    /// # Errors
    /// A [`Problem`] that names the line.
    pub fn from_toml(text: &str) -> Result<Self, Box<Problem>> {
        read_spec(text, |file: &Self| match file.to_stored() {
            Err(Refusal::Invalid(reason)) => Err(invalid(reason)),
            _ => Ok(()),
        })
    }

    /// Returns the stored spec and its extension. Convert a new key here and in `from_stored`.
    pub(crate) fn to_stored(&self) -> Result<(TimerSpec, TimerExtension), Refusal> {
        let mut extension = TimerExtension::default();
        extension.random_delay_ms = self.random_delay.map_or(0, Duration::millis);
        extension.env_file.clone_from(&self.env_file);
        let sets: Result<_, _> = self.config.iter().map(SetName::new).collect();
        extension.needs_sets = sets.map_err(|bad| Refusal::Invalid(format!("`config`: {bad}")))?;

        let spec = self.clone().into_spec()?;
        spec.check_runnable().and_then(|()| extension.check(&spec)).map_err(Refusal::Invalid)?;
        Ok((spec, extension))
    }

    /// Returns the written form of a stored spec and its extension.
    pub(crate) fn from_stored(spec: &TimerSpec, extension: Option<&TimerExtension>) -> Self {
        let added = extension.cloned().unwrap_or_default();
        Self {
            random_delay: (added.random_delay_ms > 0).then(|| Duration::from_millis(added.random_delay_ms)),
            env_file: added.env_file,
            config: added.needs_sets.iter().map(ToString::to_string).collect(),
            ..spec.clone().into()
        }
    }

    /// Returns the spec, with every default filled in. A [`TimerSpec`] has no `random_delay`, `env_file` or `config`.
    ///
    /// # Errors
    /// [`Refusal::Invalid`] with the rule that the file breaks.
    pub fn into_spec(self) -> Result<TimerSpec, Refusal> {
        let mut spec =
            TimerSpec::new(Schedule::from_keys(self.cron, self.time_zone, self.every.map(Duration::millis))?);
        let candidates: Result<_, _> = self.candidates.into_iter().map(MachineName::new).collect();
        spec.candidates = candidates.map_err(|bad| Refusal::Invalid(format!("`candidates`: {bad}")))?;
        (spec.command, spec.environment, spec.labels) = (self.command, self.env, self.labels);
        (spec.directory, spec.user) = (self.cwd, self.user);
        spec.misfire = match self.misfire {
            Some(MisfirePolicy::Skip) => Misfire::Skip,
            Some(MisfirePolicy::RunOnce) | None => Misfire::RunOnce,
            Some(MisfirePolicy::RunAll) => Misfire::RunAll,
        };
        spec.timeout_ms = self.timeout.map_or(spec.timeout_ms, Duration::millis);
        spec.stop_grace_ms = self.stop_grace.map_or(spec.stop_grace_ms, Duration::millis);
        spec.retries = self.retries.unwrap_or(spec.retries);
        spec.retry_delay_ms = self.retry_delay.map_or(spec.retry_delay_ms, Duration::millis);
        spec.requires_fence = self.requires_fence.map_or(spec.requires_fence, Into::into);
        spec.grace_ms = self.grace.map(Duration::millis);

        spec.check().map_err(Refusal::Invalid)?;
        // Built only to validate the schedule.
        Calendar::new(&spec.schedule)?;
        Ok(spec)
    }
}

/// Returns the reasons why a timer may not run when its author expects.
#[must_use]
pub fn timer_warnings(schedule: &Schedule, random_delay: Option<Duration>) -> Vec<String> {
    /// The number of due times that are compared with the delay.
    const DUE_TIMES_COMPARED: usize = 10;
    let mut warnings = schedule_warnings(schedule);
    if let Some(delay) = random_delay
        && let Ok(calendar) = Calendar::new(schedule)
    {
        let times: Vec<_> = calendar.after(UnixMillis(wall_millis())).take(DUE_TIMES_COMPARED).collect();
        let gap = times.windows(2).map(|pair| pair[1].0 - pair[0].0).min().filter(|gap| *gap < delay.millis());
        warnings.extend(gap.map(Duration::from_millis).map(|gap| {
            format!("`random_delay` {delay} exceeds the time between runs, so runs can be missed: use at most {gap}")
        }));
    }
    warnings
}

/// Returns the parts of a timer that work in a crontab, but not here.
#[must_use]
pub fn crontab_warnings(file: &TimerFile) -> Vec<String> {
    let mut warnings = Vec::new();
    for (variable, advice) in [
        ("MAILTO", "Leaseward sends no mail: see `leaseward timer history`, or add a notification receiver"),
        ("CRON_TZ", "it does not change the schedule: set `time_zone`"),
    ] {
        if file.env.contains_key(variable) {
            warnings.push(format!("`env.{variable}` is only passed to the command; {advice}"));
        }
    }
    if file.env.contains_key("TZ") && file.cron.is_some() && file.time_zone.is_none() {
        warnings.push("`env.TZ` is only passed to the command, and `cron` is in UTC: set `time_zone`".to_owned());
    }

    // `;` is left out, because it ends the command of `find -exec`.
    let is_syntax = |word: &&String| {
        let redirection =
            word.trim_start_matches(['1', '2', '&']).strip_prefix('>').map(|to| to.trim_start_matches('>'));
        matches!(word.as_str(), "<" | "|" | "||" | "&&" | "&")
            || redirection.is_some_and(|to| to.is_empty() || to.starts_with(['/', '&']))
    };
    if let Some(word) = file.command.iter().find(is_syntax) {
        warnings.push(format!(
            "`command` runs without a shell, so {word:?} is only an argument: write [\"sh\", \"-c\", \"…\"]"
        ));
    }
    warnings
}

impl From<TimerSpec> for TimerFile {
    fn from(spec: TimerSpec) -> Self {
        let (cron, time_zone, every) = match spec.schedule {
            Schedule::Cron { expression, time_zone } => (Some(expression), Some(time_zone), None),
            Schedule::Every(interval) => (None, None, Some(Duration::from_millis(interval))),
        };
        Self {
            name: None,
            cron,
            time_zone,
            every,
            random_delay: None,
            command: spec.command,
            env: spec.environment,
            env_file: None,
            config: Vec::new(),
            cwd: spec.directory,
            user: spec.user,
            candidates: spec.candidates.iter().map(ToString::to_string).collect(),
            labels: spec.labels,
            misfire: Some(match spec.misfire {
                Misfire::Skip => MisfirePolicy::Skip,
                Misfire::RunOnce => MisfirePolicy::RunOnce,
                Misfire::RunAll => MisfirePolicy::RunAll,
            }),
            timeout: Some(Duration::from_millis(spec.timeout_ms)),
            stop_grace: Some(Duration::from_millis(spec.stop_grace_ms)),
            retries: Some(spec.retries),
            retry_delay: Some(Duration::from_millis(spec.retry_delay_ms)),
            requires_fence: Some(spec.requires_fence.into()),
            grace: spec.grace_ms.map(Duration::from_millis),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn warnings_about(timer: &str) -> Vec<String> {
        crontab_warnings(&toml::from_str(&format!("cron = '0 3 * * *'\n{timer}")).unwrap())
    }

    #[test]
    fn crontab_features_that_have_no_effect_are_reported() {
        for (timer, expected) in [
            ("command = ['job']\nenv.MAILTO = 'root'", "sends no mail"),
            ("command = ['job']\nenv.CRON_TZ = 'Europe/Rome'", "set `time_zone`"),
            ("command = ['job']\nenv.TZ = 'Europe/Rome'", "`cron` is in UTC"),
            ("command = ['job', '>', '/var/log/job']", "without a shell"),
            ("command = ['job', '>>/var/log/job']", "without a shell"),
            ("command = ['job', '2>&1']", "without a shell"),
            ("command = ['job', '&&', 'next']", "without a shell"),
        ] {
            let warnings = warnings_about(timer);
            assert_matches!(&warnings[..], [warning] if warning.contains(expected), "{timer}: {warnings:?}");
        }
    }

    #[test]
    fn ordinary_commands_cause_no_warning() {
        for timer in [
            "command = ['sh', '-c', 'job > /var/log/job 2>&1']",
            "command = ['find', '/tmp', '-exec', 'rm', '{}', ';']",
            "command = ['job', '--size', '>10']",
            "command = ['job']\ntime_zone = 'Europe/Rome'\nenv.TZ = 'Europe/Rome'",
        ] {
            assert_eq!(warnings_about(timer), [""; 0], "{timer}");
        }
    }
}
