//! The kinds of problem. Their names appear in the API, the metrics and notifications, so they cannot change.

use std::fmt::Display;

use leaseward_state::notify::{Problem, Urgency};

/// The properties that all problems with the same name share.
#[derive(Debug, Clone, Copy)]
pub struct Kind {
    /// The kind's name. A kind that is named like an event is announced as that event.
    pub name: &'static str,
    /// How urgent such a problem is.
    pub severity: Urgency,
    /// Whether the problem makes the cluster degraded.
    pub degrades: bool,
    /// How long the problem must last to be announced, in seconds. Ordinary work, such as a failover, must take less.
    pub announced_after_s: u64,
}

impl Kind {
    /// Returns a problem of an object. Unless [`Problem::then`] names a better command, `explain` is next.
    pub(crate) fn of(self, object_kind: &str, name: impl Display, text: impl Into<String>) -> Problem {
        Problem {
            kind: self.name.to_owned(),
            object_kind: object_kind.to_owned(),
            name: name.to_string(),
            severity: self.severity,
            degrades: self.degrades,
            announced_after_ms: self.announced_after_s * 1_000,
            text: text.into(),
            next: format!("leaseward explain {object_kind}/{name}"),
            ..Problem::default()
        }
    }

    /// Returns a problem of one part of the cluster itself, such as `voters`.
    pub(crate) fn of_cluster(self, part: &str, text: impl Into<String>, next: &str) -> Problem {
        self.of("cluster", part, text).then(next)
    }
}

macro_rules! kinds {
    ($($constant:ident = $name:literal, $severity:ident, degrades: $degrades:literal, after: $seconds:literal;)*) => {
        $(pub(crate) const $constant: Kind =
            Kind { name: $name, severity: Urgency::$severity, degrades: $degrades, announced_after_s: $seconds };)*

        /// Every kind.
        pub const KINDS: &[Kind] = &[$($constant),*];
    };
}

kinds! {
    NO_LEADER = "no_leader", Critical, degrades: true, after: 0;
    SERVER_DOWN = "server_down", Critical, degrades: true, after: 15;
    SERVER_FAILED = "server_failed", Critical, degrades: true, after: 2;
    SERVER_UNREACHABLE = "server_unreachable", Critical, degrades: true, after: 15;
    UNIT_WITHOUT_LEASE = "unit_without_lease", Critical, degrades: true, after: 15;
    MOUNT_WITHOUT_LEASE = "mount_without_lease", Critical, degrades: true, after: 15;
    DISK_CONFLICT = "disk_conflict", Critical, degrades: true, after: 2;
    SERVICE_DOWN = "service_down", Critical, degrades: true, after: 15;
    SERVICE_HALTED = "service_halted", Critical, degrades: true, after: 2;
    SPEC_UNUSABLE = "spec_unusable", Warning, degrades: true, after: 2;
    SERVER_FLAPPING = "server_flapping", Warning, degrades: false, after: 15;
    SERVER_MISPLACED = "server_misplaced", Warning, degrades: true, after: 300;
    SERVER_STUCK = "server_stuck", Warning, degrades: true, after: 60;
    SERVER_SUSPENDED = "server_suspended", Warning, degrades: true, after: 3_600;
    SERVER_UNFENCED = "server_unfenced", Warning, degrades: true, after: 60;
    SERVER_UNHEALTHY = "server_unhealthy", Warning, degrades: true, after: 60;
    MOVE_FAILED = "move_failed", Warning, degrades: false, after: 2;
    PREFERENCE_FAILING = "preference_failing", Warning, degrades: true, after: 15;
    INSTANCE_MISSING = "instance_missing", Warning, degrades: true, after: 60;
    NO_FIT_STANDBY = "no_fit_standby", Warning, degrades: true, after: 15;
    FENCE_MISSING = "fence_missing", Warning, degrades: true, after: 60;
    FENCE_HOOK_FAILING = "fence_hook_failing", Warning, degrades: true, after: 30;
    UNIT_UNUSABLE = "unit_unusable", Warning, degrades: true, after: 60;
    UNIT_UNSAFE = "unit_unsafe", Warning, degrades: true, after: 60;
    ROLLOUT_BLOCKED = "rollout_blocked", Warning, degrades: true, after: 300;
    ROLLOUT_HALTED = "rollout_halted", Warning, degrades: true, after: 2;
    REPLICA_FAILING = "replica_failing", Warning, degrades: true, after: 15;
    REPLICA_LAGGING = "replica_lagging", Warning, degrades: true, after: 60;
    NO_FOLLOWER = "no_follower", Warning, degrades: true, after: 15;
    VOTER_LOST = "voter_lost", Warning, degrades: true, after: 5;
    NODE_UNREACHABLE = "node_unreachable", Warning, degrades: true, after: 60;
    EARLIER_GENERATION = "earlier_generation", Warning, degrades: true, after: 15;
    VOTER_STARTING = "voter_starting", Warning, degrades: true, after: 300;
    VOTER_BEHIND = "voter_behind", Warning, degrades: true, after: 15;
    VOTERS_APART = "voters_apart", Warning, degrades: true, after: 60;
    VOTERS_MISSING = "voters_missing", Warning, degrades: true, after: 300;
    VOTES_NOT_SPREAD = "votes_not_spread", Warning, degrades: true, after: 300;
    TTL_TOO_SHORT = "ttl_too_short", Warning, degrades: false, after: 300;
    SINGLE_VOTER = "single_voter", Warning, degrades: true, after: 60;
    DATABASE_UNUSABLE = "database_unusable", Warning, degrades: true, after: 15;
    DATABASE_AT_RISK = "database_at_risk", Warning, degrades: false, after: 60;
    DISK_FULL = "disk_full", Warning, degrades: true, after: 15;
    DISK_LOW = "disk_low", Warning, degrades: true, after: 15;
    DISK_SLOW = "disk_slow", Warning, degrades: true, after: 15;
    CONTENT_MISSING = "content_missing", Warning, degrades: true, after: 300;
    CLOCK_OFFSET = "clock_offset", Warning, degrades: false, after: 60;
    MACHINE_LOST = "machine_lost", Warning, degrades: true, after: 60;
    MACHINE_CLAIMED = "machine_claimed", Warning, degrades: true, after: 15;
    MACHINE_QUARANTINED = "machine_quarantined", Warning, degrades: true, after: 2;
    MACHINE_STUCK = "machine_stuck", Warning, degrades: true, after: 2;
    MACHINE_DISK = "machine_disk", Warning, degrades: true, after: 15;
    MACHINE_NETWORK = "machine_network", Warning, degrades: true, after: 15;
    LABELS_IGNORED = "labels_ignored", Warning, degrades: false, after: 15;
    DRAIN_FAILED = "drain_failed", Warning, degrades: true, after: 2;
    MAINTENANCE = "maintenance", Warning, degrades: true, after: 3_600;
    CONFIG_REJECTED = "config_rejected", Warning, degrades: true, after: 15;
    CONFIG_DRIFTED = "config_drifted", Warning, degrades: true, after: 60;
    CONFIG_MISPLACED = "config_misplaced", Warning, degrades: false, after: 15;
    CONFIG_EXPOSED = "config_exposed", Warning, degrades: false, after: 15;
    CONFIG_LOST = "config_lost", Warning, degrades: true, after: 15;
    TIMER_FAILED = "timer_failed", Warning, degrades: true, after: 2;
    TIMER_NO_MACHINE = "timer_no_machine", Warning, degrades: true, after: 60;
    TIMER_OVERDUE = "timer_overdue", Warning, degrades: true, after: 60;
    KEYS_IMPORTING = "keys_importing", Warning, degrades: true, after: 300;
    KEYS_NEAR_QUOTA = "keys_near_quota", Warning, degrades: true, after: 15;
    CLIENTS_NEAR_LIMIT = "clients_near_limit", Warning, degrades: true, after: 15;
    KEY_LEASES_NEAR_LIMIT = "key_leases_near_limit", Warning, degrades: true, after: 15;
    ETCD_NEAR_LIMIT = "etcd_near_limit", Warning, degrades: true, after: 15;
    RESTORE_WAIT = "restore_wait", Warning, degrades: true, after: 60;
    UPGRADE_UNFINISHED = "upgrade_unfinished", Warning, degrades: false, after: 3_600;
    MEMBER_OUTDATED = "member_outdated", Warning, degrades: false, after: 3_600;
    BACKUP_MISSING = "backup_missing", Warning, degrades: false, after: 60;
    BACKUP_FAILED = "backup_failed", Warning, degrades: false, after: 300;
    BACKUP_NOT_COPIED = "backup_not_copied", Warning, degrades: false, after: 300;
    TOKEN_EXPIRING = "token_expiring", Warning, degrades: false, after: 2;
    CERTIFICATE_EXPIRING = "certificate_expiring", Warning, degrades: false, after: 2;
    RECEIVER_FAILING = "receiver_failing", Warning, degrades: false, after: 60;
    RECEIVER_UNUSABLE = "receiver_unusable", Warning, degrades: false, after: 15;
    NODE_CATCHING_UP = "node_catching_up", Info, degrades: false, after: 0;
    OPEN_ACCESS = "open_access", Info, degrades: false, after: 0;
    PLAINTEXT_ACCEPTED = "plaintext_accepted", Info, degrades: false, after: 0;
    CA_ROTATING = "ca_rotating", Info, degrades: false, after: 0;
    DEFAULT_CHANGES = "default_changes", Info, degrades: false, after: 0;
    RELOAD_UNREACHABLE = "reload_unreachable", Info, degrades: false, after: 0;
    UNIT_TIMEOUT = "unit_timeout", Info, degrades: false, after: 0;
    LINK_UNTESTED = "link_untested", Info, degrades: false, after: 0;
    MACHINE_TAKEN_OVER = "machine_taken_over", Info, degrades: false, after: 0;
}
