//! A service's spec, and its validation.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::doc::document;
use crate::feature::{REPLICAS, WATCHED_REPLICAS};
use crate::limits::{FOLLOW_MS_MAX, HOOK_MS_MAX, SERVICE_CANDIDATES_MAX, SERVICE_TIME_MS_MIN, SPEC_BYTES_MAX};
use crate::name::ServerName;

/// When a service moves without an operator. Stored by position.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum MigrationPolicy {
    /// It is active while any candidate runs.
    ExactlyOnce,
    /// It moves after a failure, but waits for a host that was stopped deliberately.
    FailureRecovery,
    /// It never moves by itself.
    Manual,
}

/// The definition of a service. Every command runs in the host server's context.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceSpec {
    /// The servers that may host it, in order of preference.
    pub candidates: Vec<ServerName>,
    /// When it moves.
    pub policy: MigrationPolicy,
    /// The command that starts it.
    pub activate: Vec<String>,
    /// The time limit of `activate`, in milliseconds.
    pub activate_timeout_ms: u64,
    /// The command that stops it. It must also succeed if the service is not active.
    pub deactivate: Vec<String>,
    /// The time limit of `deactivate`, in milliseconds.
    pub deactivate_timeout_ms: u64,
    /// Variables that are added to the host's.
    pub environment: BTreeMap<String, String>,
    /// The health check.
    pub check: Option<ServiceCheck>,
}

/// The health check of an active service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceCheck {
    /// A command that exits with 0 if the service is healthy.
    pub command: Vec<String>,
    /// The time before each check, in milliseconds.
    pub interval_ms: u64,
    /// The time limit of a check, in milliseconds.
    pub timeout_ms: u64,
    /// The number of consecutive failures after which the service has failed.
    pub misses: u32,
}

impl ServiceSpec {
    /// Returns whether an activation under this spec can continue under the other.
    #[must_use]
    pub fn activates_alike(&self, other: &Self) -> bool {
        self.activate == other.activate && self.environment == other.environment
    }

    /// Returns how long one run of each of its commands may take in total, in milliseconds.
    #[must_use]
    pub fn cycle_ms(&self) -> u64 {
        self.activate_timeout_ms + self.deactivate_timeout_ms + self.check.as_ref().map_or(0, |check| check.timeout_ms)
    }

    /// Validates the spec.
    ///
    /// # Errors
    /// A sentence that names the key and its rule.
    pub fn validate(&self) -> Result<(), String> {
        self.validate_with(&ServiceExtension::default())
    }

    fn validate_with(&self, added: &ServiceExtension) -> Result<(), String> {
        let distinct = self.candidates.iter().collect::<BTreeSet<_>>().len();
        if distinct != self.candidates.len() || !(1..=SERVICE_CANDIDATES_MAX).contains(&distinct) {
            return Err(format!("`candidates` must list 1 to {SERVICE_CANDIDATES_MAX} servers, each once"));
        }

        // Commands and durations are collected with their keys, so that the shared checks below can name the key.
        let mut commands = vec![("activate", &self.activate), ("deactivate", &self.deactivate)];
        let mut times =
            vec![("activate_timeout", self.activate_timeout_ms), ("deactivate_timeout", self.deactivate_timeout_ms)];
        let checks = [
            (&self.check, ["check.command", "check.interval", "check.timeout", "check.misses"]),
            (
                &added.follow_check,
                ["follow_check.command", "follow_check.interval", "follow_check.timeout", "follow_check.misses"],
            ),
        ];
        for (check, [command, interval, timeout, misses]) in checks {
            let Some(check) = check else { continue };
            commands.push((command, &check.command));
            times.extend([(interval, check.interval_ms), (timeout, check.timeout_ms)]);
            if check.misses == 0 {
                return Err(format!("`{misses}` must be at least 1"));
            }
        }

        if let Some(position) = &added.position {
            commands.push(("position", &position.command));
            times.push(("position_timeout", position.timeout_ms));
        }
        if let Some(follow) = &added.follow {
            commands.push(("follow", &follow.command));
            if !(SERVICE_TIME_MS_MIN..=FOLLOW_MS_MAX).contains(&follow.timeout_ms) {
                let hours = FOLLOW_MS_MAX / 3_600_000;
                return Err(format!("`follow_timeout` must be between {SERVICE_TIME_MS_MIN}ms and {hours}h"));
            }
        }

        if let Some((key, _)) = commands.iter().find(|(_, argv)| argv.first().is_none_or(String::is_empty)) {
            return Err(format!("`{key}` must begin with a program, as in [\"/bin/true\"]"));
        }
        if let Some((key, _)) = times.iter().find(|(_, ms)| !(SERVICE_TIME_MS_MIN..=HOOK_MS_MAX).contains(ms)) {
            return Err(format!("`{key}` must be between {SERVICE_TIME_MS_MIN}ms and {}m", HOOK_MS_MAX / 60_000));
        }
        if self.environment.keys().any(|name| name.is_empty() || name.contains('=')) {
            return Err("a name in `env` must not be empty or contain `=`".into());
        }

        let arguments = commands.iter().flat_map(|(_, argv)| *argv);
        let texts = arguments.chain(self.environment.keys()).chain(self.environment.values());
        if texts.clone().any(|text| text.contains('\0')) {
            return Err("commands and `env` must not contain a NUL byte".into());
        }
        if texts.map(|text| text.len() + 1).sum::<usize>() > SPEC_BYTES_MAX {
            return Err(format!("commands and `env` must be at most {SPEC_BYTES_MAX} bytes in total"));
        }
        Ok(())
    }
}

document! {
    /// The settings that [`ServiceSpec`] cannot gain, because its layout is released. Add new ones here.
    pub struct ServiceExtension {
        /// The command that prints how much data a candidate has.
        pub position: Option<ReplicaHook> = since REPLICAS,
        /// The command that makes a candidate replicate from the primary.
        pub follow: Option<ReplicaHook> = since REPLICAS,
        /// How many candidates' positions a round may do without.
        pub may_miss: u32 = since REPLICAS,
        /// The check that runs in each follower. It may print the follower's lag.
        pub follow_check: Option<ServiceCheck> = since WATCHED_REPLICAS,
        /// How far the winner of a round may be behind the last offset that the primary reported.
        pub max_lag: Option<u64> = since WATCHED_REPLICAS,
        /// How many followers a drain must leave. The default depends on the number of candidates.
        pub min_followers: Option<u32> = since WATCHED_REPLICAS,
        #[cfg(test)]
        pub(crate) example: bool = since crate::feature::FEATURE_LEVEL,
    }
}

impl ServiceExtension {
    /// Validates these settings together with their spec.
    ///
    /// # Errors
    /// A sentence that names the key and its rule.
    pub fn validate(&self, spec: &ServiceSpec) -> Result<(), String> {
        let (position, follow) = (("position", self.position.is_some()), ("follow", self.follow.is_some()));
        for (key, is_set, (needed, is_present)) in [
            ("may_miss", self.may_miss > 0, position),
            ("max_lag", self.max_lag.is_some(), position),
            ("follow_check", self.follow_check.is_some(), follow),
            ("min_followers", self.min_followers.is_some(), follow),
        ] {
            if is_set && !is_present {
                return Err(format!("`{key}` needs `{needed}`: add that, or remove `{key}`"));
            }
        }
        spec.validate_with(self)
    }
}

/// A command that runs in a candidate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaHook {
    /// The program and its arguments.
    pub command: Vec<String>,
    /// Its time limit, in milliseconds.
    pub timeout_ms: u64,
}
