//! The service spec as operators write it, and its conversion to and from the stored form.

use std::collections::BTreeMap;
use std::fmt;

use leaseward_state::ServerName;
use leaseward_state::service::{MigrationPolicy, ReplicaHook, ServiceCheck, ServiceExtension, ServiceSpec};
use serde::de::value::MapAccessDeserializer;
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use utoipa::ToSchema;

use crate::model::number::optional_size;
use crate::model::toml_file::read_spec;
use crate::model::{Duration, Problem};
use crate::problem::invalid;
use crate::server::spec::convert::{CHECK_INTERVAL, CHECK_MISSES, CHECK_TIMEOUT, START_TIMEOUT, STOP_GRACE};

const POSITION_TIMEOUT: Duration = Duration::from_millis(10_000);
const FOLLOW_TIMEOUT: Duration = Duration::from_millis(3_600_000);

/// A service's spec, as written in TOML or JSON.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ServiceFile {
    /// Up to 120 bytes. Default: from the file name or URL.
    pub name: Option<String>,
    /// 1 to 32 existing servers that may host the service, best first.
    pub candidates: Vec<String>,
    /// When the service moves by itself. Default: `exactly-once`.
    #[serde(default)]
    pub policy: ServicePolicy,
    /// The command that starts the service in its host server, and then exits.
    pub activate: Vec<String>,
    /// The time limit of `activate`. Default: `1m`.
    pub activate_timeout: Option<Duration>,
    /// The command that stops the service. It must also succeed if the service is inactive or partly active.
    pub deactivate: Vec<String>,
    /// The time limit of `deactivate`. Default: `30s`.
    pub deactivate_timeout: Option<Duration>,
    /// Variables that are added to the host server's.
    #[serde(default)]
    pub env: BTreeMap<String, String>,
    /// The health check.
    pub check: Option<ServiceCheckFile>,
    /// The command that prints how much data a candidate has, as one or two integers. The highest is promoted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub position: Option<Vec<String>>,
    /// The time limit of `position`. Default: `10s`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub position_timeout: Option<Duration>,
    /// The command that makes a candidate replicate from the primary.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub follow: Option<Vec<String>>,
    /// The time limit of `follow`. Default: `1h`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub follow_timeout: Option<Duration>,
    /// The number of missing positions that a promotion accepts after 10s. Default: `0`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub may_miss: Option<u32>,
    /// The check that runs in each follower, and may print its lag. After a failure, `follow` runs again.
    #[serde(default, deserialize_with = "check_table", skip_serializing_if = "Option::is_none")]
    pub follow_check: Option<ServiceCheckFile>,
    /// How far behind the primary's last reported offset a replica may be, and still be promoted. Default: 5 to
    /// 10 s of writes.
    #[serde(default, deserialize_with = "optional_size", skip_serializing_if = "Option::is_none")]
    pub max_lag: Option<u64>,
    /// The number of healthy followers that a drain must leave. Default: `1` with three or more candidates, else `0`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub min_followers: Option<u32>,
}

/// When a service moves by itself.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum ServicePolicy {
    /// Whenever its host stops or fails.
    #[default]
    ExactlyOnce,
    /// Only after a failure.
    FailureRecovery,
    /// Never.
    Manual,
}

/// A service's health check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ServiceCheckFile {
    /// A command that exits with 0 if the check passes.
    pub command: Vec<String>,
    /// The time before each check. Default: `2s`.
    pub interval: Option<Duration>,
    /// The time limit of a check. Default: `1s`.
    pub timeout: Option<Duration>,
    /// Consecutive failures after which the check has failed. Default: `3`.
    pub misses: Option<u32>,
}

/// Reads a check. `follow` next to it is a list, and serde would take a list for the fields in order.
fn check_table<'de, D: Deserializer<'de>>(from: D) -> Result<Option<ServiceCheckFile>, D::Error> {
    struct Table;

    impl<'de> Visitor<'de> for Table {
        type Value = Option<ServiceCheckFile>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a table, as in { command = [\"/bin/true\"] }")
        }

        fn visit_unit<E>(self) -> Result<Self::Value, E> {
            Ok(None)
        }

        fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Self::Value, A::Error> {
            ServiceCheckFile::deserialize(MapAccessDeserializer::new(map)).map(Some)
        }
    }

    from.deserialize_any(Table)
}

impl ServiceCheckFile {
    fn to_stored(&self) -> ServiceCheck {
        ServiceCheck {
            command: self.command.clone(),
            interval_ms: self.interval.unwrap_or(CHECK_INTERVAL).millis(),
            timeout_ms: self.timeout.unwrap_or(CHECK_TIMEOUT).millis(),
            misses: self.misses.unwrap_or(CHECK_MISSES),
        }
    }

    fn from_stored(check: &ServiceCheck) -> Self {
        Self {
            command: check.command.clone(),
            interval: Some(Duration::from_millis(check.interval_ms)),
            timeout: Some(Duration::from_millis(check.timeout_ms)),
            misses: Some(check.misses),
        }
    }
}

impl ServiceFile {
    /// Reads and validates the TOML form.
    ///
    /// # Errors
    /// LW0103 for an unknown key, or LW0101 for a wrong value.
    pub fn from_toml(text: &str) -> Result<Self, Box<Problem>> {
        read_spec(text, Self::to_stored)
    }

    /// Returns the stored spec and its extension. Convert a new key here and in `from_stored`.
    ///
    /// # Errors
    /// As [`Self::to_spec`].
    pub fn to_stored(&self) -> Result<(ServiceSpec, ServiceExtension), Box<Problem>> {
        let hook = |key: &str, command: &Option<Vec<String>>, timeout: Option<Duration>, default: Duration| {
            if command.is_none() && timeout.is_some() {
                return Err(invalid(format!("`{key}_timeout` needs `{key}`: add that, or remove the time limit")));
            }
            Ok(command.clone().map(|command| ReplicaHook { command, timeout_ms: timeout.unwrap_or(default).millis() }))
        };
        let spec = self.to_spec()?;
        let mut extension = ServiceExtension::default();
        extension.position = hook("position", &self.position, self.position_timeout, POSITION_TIMEOUT)?;
        extension.follow = hook("follow", &self.follow, self.follow_timeout, FOLLOW_TIMEOUT)?;
        extension.may_miss = self.may_miss.unwrap_or(0);
        extension.follow_check = self.follow_check.as_ref().map(ServiceCheckFile::to_stored);
        (extension.max_lag, extension.min_followers) = (self.max_lag, self.min_followers);
        extension.validate(&spec).map_err(invalid)?;
        Ok((spec, extension))
    }

    /// Returns the stored spec without its extension, with every default filled in.
    ///
    /// # Errors
    /// LW0101, with the key.
    pub fn to_spec(&self) -> Result<ServiceSpec, Box<Problem>> {
        let candidates = self.candidates.iter().map(ServerName::new).collect::<Result<_, _>>();
        let spec = ServiceSpec {
            candidates: candidates.map_err(|error| invalid(format!("`candidates`: {error}")))?,
            policy: match self.policy {
                ServicePolicy::ExactlyOnce => MigrationPolicy::ExactlyOnce,
                ServicePolicy::FailureRecovery => MigrationPolicy::FailureRecovery,
                ServicePolicy::Manual => MigrationPolicy::Manual,
            },
            activate: self.activate.clone(),
            activate_timeout_ms: self.activate_timeout.unwrap_or(START_TIMEOUT).millis(),
            deactivate: self.deactivate.clone(),
            deactivate_timeout_ms: self.deactivate_timeout.unwrap_or(STOP_GRACE).millis(),
            environment: self.env.clone(),
            check: self.check.as_ref().map(ServiceCheckFile::to_stored),
        };
        spec.validate().map_err(invalid)?;
        Ok(spec)
    }

    /// Returns the written form of a stored spec and its extension.
    pub(crate) fn from_stored(name: &str, spec: &ServiceSpec, extension: Option<&ServiceExtension>) -> Self {
        let written = |hook: &ReplicaHook| (hook.command.clone(), Duration::from_millis(hook.timeout_ms));
        let (position, position_timeout) =
            extension.and_then(|extension| extension.position.as_ref()).map(written).unzip();
        let (follow, follow_timeout) = extension.and_then(|extension| extension.follow.as_ref()).map(written).unzip();
        Self {
            may_miss: extension.filter(|_| position.is_some()).map(|extension| extension.may_miss),
            position,
            position_timeout,
            follow,
            follow_timeout,
            follow_check: extension
                .and_then(|extension| extension.follow_check.as_ref())
                .map(ServiceCheckFile::from_stored),
            max_lag: extension.and_then(|extension| extension.max_lag),
            min_followers: extension.and_then(|extension| extension.min_followers),
            name: Some(name.to_owned()),
            candidates: spec.candidates.iter().map(ToString::to_string).collect(),
            policy: match spec.policy {
                MigrationPolicy::ExactlyOnce => ServicePolicy::ExactlyOnce,
                MigrationPolicy::FailureRecovery => ServicePolicy::FailureRecovery,
                MigrationPolicy::Manual => ServicePolicy::Manual,
            },
            activate: spec.activate.clone(),
            activate_timeout: Some(Duration::from_millis(spec.activate_timeout_ms)),
            deactivate: spec.deactivate.clone(),
            deactivate_timeout: Some(Duration::from_millis(spec.deactivate_timeout_ms)),
            env: spec.environment.clone(),
            check: spec.check.as_ref().map(ServiceCheckFile::from_stored),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::ServiceFile;

    fn read(keys: &str) -> Result<ServiceFile, String> {
        let text = format!("candidates = ['a']\nactivate = ['/a']\ndeactivate = ['/a']\n{keys}");
        ServiceFile::from_toml(&text).map_err(|problem| problem.detail)
    }

    #[test]
    fn lag_limit_is_a_number_or_a_size() {
        for (written, offset) in [("0", 0), ("1000", 1_000), ("'16MiB'", 16 << 20)] {
            let spec = read(&format!("position = ['/a']\nmax_lag = {written}")).expect(written);
            assert_eq!(spec.max_lag, Some(offset));
        }
    }

    #[test]
    fn wrong_keys_of_replicas_are_explained() {
        for (keys, cause) in [
            ("max_lag = 5", "`max_lag` needs `position`"),
            ("position = ['/a']\nmax_lag = '5s'", "a size"),
            ("min_followers = 1", "`min_followers` needs `follow`"),
            ("follow_check = { command = ['/a'] }", "`follow_check` needs `follow`"),
            ("follow = ['/a']\nfollow_check = ['/a']", "expected a table, as in"),
            ("follow = ['/a']\nfollow_check = { command = ['/a'], mises = 1 }", "did you mean `misses`"),
            ("follow = ['/a']\nfollow_check = { command = ['/a'], misses = 0 }", "`follow_check.misses` must be"),
            ("follow = ['/a']\nfollow_check = { command = [] }", "`follow_check.command` must begin"),
        ] {
            let error = read(keys).expect_err(keys);
            assert!(error.contains(cause), "{keys}: {error}");
        }
    }
}
