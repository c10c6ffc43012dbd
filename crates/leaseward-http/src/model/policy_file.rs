//! The cluster policy as operators write it in `policy.toml`.

use leaseward_state::Code;
use leaseward_state::limits::TTL_MS_MAX;
use leaseward_state::policy::VOTERS_MIN_DEFAULT;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::policy::KeyPolicy;
use super::{Duration, Policy, Problem, toml_file};

/// The cluster's failover policy and limits. An omitted key takes its default.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct PolicyFile {
    /// Candidate machines, best first, for servers that list none. Default: all, least total weight first.
    pub candidates: Vec<String>,
    /// Maximum concurrent server starts in the cluster. 0: unlimited.
    pub concurrent_starts: u32,
    /// Delay failover and fence hooks if more than this percentage of machines, and more than two, are lost at once.
    pub brake_percent: u32,
    /// The failover delay when `brake_percent` is exceeded.
    pub brake: Duration,
    /// Number of unplanned losses within `quarantine_window` that quarantines a machine. 0: never.
    pub quarantine_losses: u32,
    /// The time window for `quarantine_losses`.
    pub quarantine_window: Duration,
    /// How long a quarantine keeps new servers off a machine.
    pub quarantine: Duration,
    /// Hold a server back after this many consecutive machines were lost soon after receiving it. 0: never.
    pub poison_after: u32,
    /// The time window for `poison_after`.
    pub poison_within: Duration,
    /// Maximum number of voters. Must be odd.
    pub voters_max: u32,
    /// The autopilot keeps at least this many voters. Must be odd; 0 selects the default. Default: 3, or `voters_max`
    /// if lower.
    pub voters_min: u32,
    /// Time without contact after which a voter counts as lost.
    pub voter_silence: Duration,
    /// Maximum total size of all retained config versions. 0: unlimited.
    #[serde(deserialize_with = "super::number::size")]
    pub config_bytes_max: u64,
    /// The longest TTL and lock delay that a client may request, except for etcd leases. It bounds the wait after a restore.
    pub max_ttl: Duration,
    /// The revisions of keys that are kept for watchers; 0 selects the default. Default: 32000, or 100000 in a cluster
    /// that was created below feature level 28.
    #[serde(skip_serializing_if = "is_zero")]
    pub key_history_revisions: u64,
    /// The size of the old values of keys that are kept; 0 selects the default. Default: 32 MiB, or 64 MiB in a cluster
    /// that was created below feature level 28.
    #[serde(deserialize_with = "super::number::size", skip_serializing_if = "is_zero")]
    pub key_history_bytes: u64,
}

fn is_zero<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Default for PolicyFile {
    fn default() -> Self {
        let defaults = Self::new(&Policy::default(), None);
        Self { voters_min: 0, ..defaults }
    }
}

impl PolicyFile {
    /// Returns the written form of a cluster's policy.
    #[must_use]
    pub fn new(policy: &Policy, max_ttl: Option<Duration>) -> Self {
        Self {
            candidates: policy.candidates.clone(),
            concurrent_starts: policy.concurrent_starts,
            brake_percent: policy.brake_percent,
            brake: policy.brake,
            quarantine_losses: policy.quarantine_losses,
            quarantine_window: policy.quarantine_window,
            quarantine: policy.quarantine,
            poison_after: policy.poison_after,
            poison_within: policy.poison_within,
            voters_max: policy.voters_max,
            voters_min: policy.voters_min,
            voter_silence: policy.voter_silence,
            config_bytes_max: policy.config_bytes_max,
            max_ttl: max_ttl.unwrap_or(Duration::from_millis(TTL_MS_MAX)),
            key_history_revisions: 0,
            key_history_bytes: 0,
        }
    }

    /// Sets the limits on the history of keys.
    #[must_use]
    pub fn with_keys(self, keys: &KeyPolicy) -> Self {
        Self { key_history_revisions: keys.key_history_revisions, key_history_bytes: keys.key_history_bytes, ..self }
    }

    pub(crate) fn keys(&self) -> KeyPolicy {
        let Self { key_history_revisions, key_history_bytes, .. } = *self;
        KeyPolicy { key_history_revisions, key_history_bytes, ..KeyPolicy::default() }
    }

    /// Parses the TOML form.
    ///
    /// # Errors
    /// LW0103 for an unknown key, or LW0101 for a value of the wrong type. The detail names the line.
    pub fn from_toml(text: &str) -> Result<Self, Box<Problem>> {
        toml_file::read(text, Code::Invalid)
    }

    /// Returns the policy that replaces `live`. It keeps the version and the maintenance mode.
    #[must_use]
    pub fn to_policy(&self, live: &Policy) -> Policy {
        Policy {
            version: live.version,
            candidates: self.candidates.clone(),
            concurrent_starts: self.concurrent_starts,
            brake_percent: self.brake_percent,
            brake: self.brake,
            quarantine_losses: self.quarantine_losses,
            quarantine_window: self.quarantine_window,
            quarantine: self.quarantine,
            poison_after: self.poison_after,
            poison_within: self.poison_within,
            voters_max: self.voters_max,
            voters_min: if self.voters_min == 0 { VOTERS_MIN_DEFAULT.min(self.voters_max) } else { self.voters_min },
            voter_silence: self.voter_silence,
            config_bytes_max: self.config_bytes_max,
            maintenance: live.maintenance.clone(),
        }
    }
}
