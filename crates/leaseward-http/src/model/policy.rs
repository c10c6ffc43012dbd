//! Types for the cluster policy and for pauses.

use leaseward_state::policy::{KeyHistory, history_limits, key_history};
use leaseward_state::{MachineName, State, policy};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{Duration, Problem, Time};
use crate::problem::invalid;

/// A pause, during which servers are not moved or restarted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Pause {
    /// The reason for the pause.
    pub reason: String,
    /// Expiry time. Null: the pause lasts until an operator ends it.
    #[serde(default)]
    pub until: Option<Time>,
}

/// A request to pause a server or start maintenance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BeginPause {
    /// The reason, shown to other operators.
    pub reason: String,
    /// Time until the pause expires. Default: no expiry.
    #[serde(default, rename = "for", skip_serializing_if = "Option::is_none")]
    pub lasting: Option<Duration>,
}

/// The cluster's failover policy, voter counts and storage limit. Fields omitted from a request take their defaults.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Policy {
    /// The policy's version, or 0 if no policy was ever set. Ignored in requests; use `If-Match`.
    pub version: u64,
    /// Default candidate machines, best first, for servers that list none. Empty: every machine, ordered by load.
    pub candidates: Vec<String>,
    /// Maximum concurrent server starts in the cluster. 0: unlimited.
    pub concurrent_starts: u32,
    /// The leader delays failover if more than this percentage of the machines, and more than two, are lost at once.
    pub brake_percent: u32,
    /// The failover delay when `brake_percent` is exceeded.
    pub brake: Duration,
    /// Number of unplanned losses within `quarantine_window` that quarantines a machine. 0: never.
    pub quarantine_losses: u32,
    /// The time window for `quarantine_losses`.
    pub quarantine_window: Duration,
    /// How long a quarantine keeps new servers off a machine.
    pub quarantine: Duration,
    /// A server is marked as failed (poison) after this many consecutive machines were lost within `poison_within` of
    /// receiving it. 0: never.
    pub poison_after: u32,
    /// The time window for `poison_after`.
    pub poison_within: Duration,
    /// Maximum number of voters. Must be odd.
    pub voters_max: u32,
    /// Minimum number of voters, counting lost voters that cannot be replaced. Must be odd. With 1, the cluster can
    /// shrink to one node, whose disk may hold the only copy of acknowledged writes. With 3, it stops before that.
    /// Omitted or 0: 3, or `voters_max` if that is lower.
    #[serde(default)]
    pub voters_min: u32,
    /// Time without contact after which a voter counts as lost.
    pub voter_silence: Duration,
    /// Maximum total size of all retained versions of all config sets, in bytes, before deduplication. 0: limited only
    /// by disk space.
    #[serde(deserialize_with = "super::number::size")]
    pub config_bytes_max: u64,
    /// Set during maintenance, when no server is moved or restarted.
    pub maintenance: Option<Pause>,
}

impl From<&policy::Pause> for Pause {
    fn from(pause: &policy::Pause) -> Self {
        Self { reason: pause.why.clone(), until: pause.until.map(Into::into) }
    }
}

impl From<&policy::Policy> for Policy {
    fn from(policy: &policy::Policy) -> Self {
        Self {
            version: policy.version,
            candidates: policy.candidates.iter().map(ToString::to_string).collect(),
            concurrent_starts: policy.concurrent_starts,
            brake_percent: policy.brake_percent,
            brake: Duration::from_millis(policy.brake_ms),
            quarantine_losses: policy.quarantine_losses,
            quarantine_window: Duration::from_millis(policy.quarantine_window_ms),
            quarantine: Duration::from_millis(policy.quarantine_ms),
            poison_after: policy.poison_after,
            poison_within: Duration::from_millis(policy.poison_within_ms),
            voters_max: policy.voters_max,
            voters_min: policy.voters_min,
            voter_silence: Duration::from_millis(policy.voter_silence_ms),
            config_bytes_max: policy.config_bytes_max,
            maintenance: policy.maintenance.as_ref().map(Into::into),
        }
    }
}

impl Policy {
    /// Returns the stored form. The caller resolves a `voters_min` of 0.
    pub(crate) fn into_stored(self) -> Result<policy::Policy, Box<Problem>> {
        if self.brake_percent > 100 {
            return Err(invalid("`brake_percent` must be at most 100"));
        }
        let candidates: Result<_, _> = self.candidates.iter().map(MachineName::new).collect();
        Ok(policy::Policy {
            version: 0,
            candidates: candidates.map_err(|error| invalid(format!("`candidates`: {error}")))?,
            concurrent_starts: self.concurrent_starts,
            brake_percent: self.brake_percent,
            brake_ms: self.brake.millis(),
            quarantine_losses: self.quarantine_losses,
            quarantine_window_ms: self.quarantine_window.millis(),
            quarantine_ms: self.quarantine.millis(),
            poison_after: self.poison_after,
            poison_within_ms: self.poison_within.millis(),
            voters_max: self.voters_max,
            voters_min: self.voters_min,
            voter_silence_ms: self.voter_silence.millis(),
            config_bytes_max: self.config_bytes_max,
            maintenance: self
                .maintenance
                .map(|pause| policy::Pause { why: pause.reason, until: pause.until.map(Into::into) }),
        })
    }
}

impl Default for Policy {
    fn default() -> Self {
        Self::from(&policy::Policy::default())
    }
}

/// The cluster's limits on leases.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LeasePolicy {
    /// The longest TTL and lock delay with which a client may acquire a lease. A restored cluster grants no lease for
    /// this long, plus the longest lock delay. Default and maximum: 1d.
    pub max_ttl: Duration,
}

/// The limits on the history of the key-value store, which every voter keeps in memory. The oldest revisions are
/// compacted when the history exceeds either.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct KeyPolicy {
    /// The number of revisions that are kept. 0: the cluster's default.
    pub key_history_revisions: u64,
    /// The size of the old versions and tombstones that are kept, in bytes. 0: the cluster's default.
    #[serde(deserialize_with = "super::number::size")]
    pub key_history_bytes: u64,
    /// The limit on revisions that is in force. Ignored in requests.
    pub effective_revisions: u64,
    /// The limit on bytes that is in force. Ignored in requests.
    pub effective_bytes: u64,
}

impl KeyPolicy {
    pub(crate) fn from_state(state: &State) -> Self {
        let (set, effective) = (key_history(state), history_limits(state));
        Self {
            key_history_revisions: set.revisions.unwrap_or(0),
            key_history_bytes: set.bytes.unwrap_or(0),
            effective_revisions: effective.revisions,
            effective_bytes: effective.bytes,
        }
    }

    /// Checks the ranges of the limits.
    ///
    /// # Errors
    /// LW0101, with the range.
    pub fn validate(&self) -> Result<(), Box<Problem>> {
        self.to_stored().map(drop)
    }

    pub(crate) fn to_stored(&self) -> Result<KeyHistory, Box<Problem>> {
        let nonzero = |limit| Some(limit).filter(|limit| *limit > 0);
        let stored = KeyHistory::new(nonzero(self.key_history_revisions), nonzero(self.key_history_bytes));
        stored.map_err(|refusal| invalid(refusal.to_string()))
    }
}
