//! The `[standby_check]` and `[preference_check]` tables of a server spec, and their defaults.

use leaseward_state::standby::{CheckKind, StandbyCheck};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::model::{Duration, Problem};
use crate::problem::invalid;

/// A command that runs on candidate machines, and shows whether they suit the server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, expecting = "a check as { command = [\"/usr/local/bin/ready\"] }")]
pub(crate) struct StandbyCheckFile {
    /// The absolute path of a program, and its arguments. It must exit with 0.
    command: Vec<String>,
    /// The user to run as. Default: the agent's user.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    user: Option<String>,
    /// Time between runs; 100ms to 1h. Default: `2s`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    interval: Option<Duration>,
    /// Timeout of one run; at most 1h. Default: `5s`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    timeout: Option<Duration>,
    /// Consecutive successes after which a failing check passes. Default: `2`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    rise: Option<u32>,
    /// Consecutive failures after which a passing check fails. Default: `3`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    fall: Option<u32>,
}

impl StandbyCheckFile {
    pub(super) fn to_check(&self, kind: CheckKind) -> Result<StandbyCheck, Box<Problem>> {
        let check = StandbyCheck {
            command: self.command.clone(),
            user: self.user.clone(),
            interval_ms: self.interval.map_or(2_000, Duration::millis),
            timeout_ms: self.timeout.map_or(5_000, Duration::millis),
            rise: self.rise.unwrap_or(2),
            fall: self.fall.unwrap_or(3),
        };
        check.broken_rule(kind).map_or(Ok(check), |rule| Err(invalid(rule)))
    }

    pub(super) fn from_check(check: &StandbyCheck) -> Self {
        Self {
            command: check.command.clone(),
            user: check.user.clone(),
            interval: Some(Duration::from_millis(check.interval_ms)),
            timeout: Some(Duration::from_millis(check.timeout_ms)),
            rise: Some(check.rise),
            fall: Some(check.fall),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::ServerFile;

    fn spec(keys: &str) -> String {
        format!("command = ['serve']\n[standby_check]\n{keys}")
    }

    #[test]
    fn standby_check_round_trips() {
        let file = ServerFile::from_toml(&spec("command = ['/bin/true']\nuser = 'web'\nrise = 7")).unwrap();
        let stored = file.to_stored().unwrap();
        assert_eq!(stored.standby_check.as_ref().map(|check| (check.rise, check.fall)), Some((7, 3)));
        let shown = ServerFile::from_spec("web", &stored).to_toml().unwrap();
        assert_eq!(ServerFile::from_toml(&shown).unwrap().to_stored().unwrap(), stored);
    }

    #[test]
    fn preference_check_is_stored_beside_the_standby_check_and_names_its_own_keys() {
        let both = |keys: &str| ServerFile::from_toml(&spec(&format!("command = ['/a']\n[preference_check]\n{keys}")));
        let stored = both("command = ['/b']").unwrap().to_stored().unwrap();
        let commands = [&stored.standby_check, &stored.preference_check].map(|it| &it.as_ref().unwrap().command);
        assert_eq!(commands, [&["/a"], &["/b"]]);
        let shown = ServerFile::from_spec("web", &stored).to_toml().unwrap();
        assert_eq!(ServerFile::from_toml(&shown).unwrap().to_stored().unwrap(), stored);
        assert!(both("command = ['b']").unwrap_err().detail.contains("`preference_check.command`"));
    }

    #[test]
    fn invalid_standby_check_names_its_key() {
        for bad in ["command = []", "command = ['true']", "interval = '0s'", "timeout = '2h'", "rise = 0", "fall = 0"] {
            let (key, _) = bad.split_once(' ').unwrap();
            let rest = if key == "command" { "" } else { "command = ['/bin/true']" };
            let problem = ServerFile::from_toml(&spec(&format!("{bad}\n{rest}"))).unwrap_err();
            assert!(problem.detail.contains(&format!("`standby_check.{key}`")), "{problem:?}");
        }
    }
}
