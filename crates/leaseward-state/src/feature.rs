//! The feature level: the commands and behaviour that every node of the cluster supports.
//!
//! Invariants:
//! - A command is refused below the level that introduced it, both when it is proposed and when it is applied, so a
//!   node of an older release never receives an entry that it cannot decode.
//! - The level only rises, through an entry that the leader proposes after checking every node.
//!
//! Each constant is the level from which its rule applies. A node replays its log by the rules of each entry's level,
//! and the first release had level 15, so the state machine keeps all later rules. Other crates serve a running cluster,
//! which has at least [`PREVIOUS_LEVEL`], so they see only the newest constants.

/// The level that this build can read. A new cluster begins with it.
pub const FEATURE_LEVEL: u32 = 31;

/// The level of the previous release. A rolling upgrade starts from it, and older data is raised to it before any other
/// write.
pub const PREVIOUS_LEVEL: u32 = 30;

/// A new cluster keeps three voters, and does not trust every local user.
pub(crate) const SAFE_AT_CREATION: u32 = 16;

/// A hook may list its success codes.
pub(crate) const HOOK_SUCCESS_CODES: u32 = 16;

/// An unreadable boot ID does not prove a reboot.
pub(crate) const REBOOTS_NEED_BOOT_IDS: u32 = 16;

/// The state records principals and certificates, and tokens may have the `metrics` role.
pub(crate) const PRINCIPALS: u32 = 17;

/// Servers may have options, hooks may name a user or a server, and agents report their links.
pub(crate) const SERVER_OPTIONS: u32 = 18;

/// The state has timers and services.
pub(crate) const TIMERS_AND_SERVICES: u32 = 19;

/// A config set may have links that lead out of it.
pub(crate) const ANY_LINKS: u32 = 20;

/// A session that outlives its leases ends as idle, and not as expired.
pub(crate) const IDLE_SESSIONS: u32 = 21;

/// Operators may override the labels of a machine.
pub(crate) const LABEL_OVERRIDES: u32 = 21;

/// Credentials are checked when a command is applied, a restore waits for lease holders, and services can halt.
pub(crate) const SAFEGUARDS: u32 = 22;

/// Commands and records may be documents.
pub(crate) const DOCUMENTS: u32 = 22;

/// Polls are documents, drains have deadlines, and agents report their disks.
pub(crate) const QUERIES: u32 = 23;

/// Failure windows and deadlines elapse in cluster time.
pub(crate) const CLOCK_STEPS: u32 = 23;

/// Services may choose their host by position, servers may run on each machine, and placements are revised.
pub(crate) const REPLICAS: u32 = 24;

/// The state has a key-value store.
pub(crate) const KEYS: u32 = 25;

/// Templates may read the cluster, and timer runs can be stopped and delayed at random.
pub(crate) const TEMPLATE_INPUTS: u32 = 26;

/// The state has receivers and their notifications.
pub(crate) const NOTIFICATIONS: u32 = 27;

/// The state tells a rebooted machine from a clone, a session's TTL can change, and the key history has a policy.
pub(crate) const ENDURANCE: u32 = 28;

/// The state records every lasting problem, tolerated misses of health checks, and the stops of a prune.
pub(crate) const PROBLEMS: u32 = 28;

/// Followers are checked, a promotion has a lag limit, and a service that has worked is never halted.
pub(crate) const WATCHED_REPLICAS: u32 = 28;

/// A server may be a systemd unit.
pub(crate) const UNITS: u32 = 28;

/// Key writes through the HTTP API are audited, and a config version's key rights end with its publisher's token.
pub(crate) const AUDITED_KEYS: u32 = 28;

/// A key lease belongs to its token, tokens have reserves, and a role may only read keys.
pub(crate) const KEY_OWNERS: u32 = 28;

/// Agents report disks that are mounted without the lease, and a spec may leave its timeouts to its unit.
pub(crate) const SHARED_HOSTS: u32 = 29;

/// The state records each loss of the quorum.
pub(crate) const QUORUM_LOSSES: u32 = 29;

/// Programs may read the earlier versions of a config set.
pub(crate) const EARLIER_VERSIONS: u32 = 29;

/// A floating address may have a prefix, and two spellings of one address conflict.
pub(crate) const ADDRESS_PREFIXES: u32 = 29;

/// A server without a failure limit is reported as failed while it is retried.
pub(crate) const RETRIES: u32 = 30;

/// A server starts again on a machine that cannot release its mounts.
pub(crate) const HELD_MOUNTS: u32 = 30;

/// The state records each run of a fence hook, and assigns nothing to its machine meanwhile.
pub(crate) const FENCE_RUNS: u32 = 30;

/// A server may have a preference check.
pub(crate) const PREFERENCES: u32 = 30;

/// Agents report where they keep their config sets.
pub(crate) const SET_PLACES: u32 = 30;

/// A write of keys may be fenced by a lease.
pub(crate) const FENCED_KEYS: u32 = 30;

/// A node that is low on disk space has the history of keys swept without a write.
pub(crate) const KEY_SWEEPS: u32 = 30;

/// Every client leaves sessions and leases for machines, and a token leaves some for other tokens.
pub(crate) const CLIENT_SHARES: u32 = 30;

/// The state records who created a join token, and a CA rotation ends the unused ones.
pub(crate) const JOIN_TOKEN_CREATORS: u32 = 30;

/// The next machine of a companion probes its addresses while the service moves there.
pub(crate) const EARLY_PROBES: u32 = 30;

/// A disk has one user, only a proof frees what outlives its processes, and a machine with dead storage is reset.
pub const PROOFS: u32 = 31;

/// All clusters by default keep secrets private, count each attempt of a job, and keep what a recovery needs.
pub const SAFE_DEFAULTS: u32 = 31;

/// A running server gains and loses addresses without a restart, and its agent confirms each change.
pub(crate) const ADDRESS_CHANGES: u32 = 31;

/// Routes follow a server, a link-local address belongs to its interface, and agents test their links.
pub(crate) const GATEWAYS: u32 = 31;

/// A timer may have an `env_file`, and need config sets. Agents serve the logs of timers.
pub const TIMER_FILES: u32 = 31;

/// A client's session records the host that opened it.
pub(crate) const SESSION_HOSTS: u32 = 31;

/// A server's restarts are counted across machines, and failovers outlast the other events.
pub(crate) const CRASH_LOOPS: u32 = 31;

/// The first entries of a restarted leader set the state's date, even if their cluster time lags.
pub(crate) const RESTART_STAMPS: u32 = 31;

/// A config policy may name the directory of its set.
pub(crate) const SET_DIRECTORIES: u32 = 31;

/// A node holds an idle agent's `MachinePoll` for a minute. This depends on the node's level, not on the cluster's.
pub const IDLE_MACHINE_POLL: u32 = 31;

/// A follower that refuses an append tells the leader which entries it has.
pub const CONFLICT_HINTS: u32 = 31;

/// The only voter hands its vote to a standby. This depends on the levels of the two nodes, not on the cluster's.
pub const VOTE_HANDOVER: u32 = 31;
