//! The feature level: the commands and behaviour that every node of the cluster supports.
//!
//! Invariants:
//! - A command is refused below the level that introduced it, both when it is proposed and when it is applied, so a
//!   node of an older release never receives an entry that it cannot decode.
//! - The level only rises, through an entry that the leader proposes after checking every node.

/// The level that this build can read. A new cluster begins with it.
pub const FEATURE_LEVEL: u32 = 31;

/// The level of the previous release. A rolling upgrade starts from it, and older data is raised to it before any other
/// write.
pub const PREVIOUS_LEVEL: u32 = 30;

/// From this level on, only a successor of the last agent ([`crate::session::Incarnation::follows`]) supersedes its
/// session and has its sweep trusted. Earlier releases chose instance numbers at random.
pub(crate) const INCARNATIONS_COUNTED: u32 = 2;

/// From this level on, the oldest stored replies are evicted first when there are too many. Earlier releases evicted
/// those closest to expiry, so day-long `Idempotency-Key` replies displaced those for clients' automatic retries.
pub(crate) const EVICT_OLDEST_REPLIES: u32 = 2;

/// From this level on, a version that is live everywhere is the next version's rollback target, even during its
/// observation period ([`State::is_live_everywhere`]). Earlier releases rolled back to the version before both.
pub(crate) const ROLL_BACK_TO_LIVE_VERSION: u32 = 2;

/// From this level on, members are notified when their set is removed. In earlier releases, they kept repairing its
/// files until the next unrelated change.
pub(crate) const REMOVALS_ARE_NOTIFIED: u32 = 3;

/// From this level on, an agent that restarts within its session updates the machine's labels, capacity and fence
/// level. Earlier releases kept the profile from the session's first agent.
pub(crate) const PROFILE_UPDATES: u32 = 4;

/// From this level on, a failover target is notified when it is no longer needed, even if another machine got the
/// server. In earlier releases, it stayed prepared until the next unrelated change.
pub(crate) const TARGETS_ARE_NOTIFIED: u32 = 4;

/// From this level on, starting a stopped server clears its failures, as starting a failed server always did. Earlier
/// releases kept them, so an old crash could keep a server off its preferred machine.
pub(crate) const START_CLEARS_FAILURES: u32 = 5;

/// From this level on, a server whose last instance is proven dead can be given its next destination. Earlier releases
/// refused that while no machine could take the server.
pub(crate) const PROVEN_DEAD_MOVES: u32 = 5;

/// From this level on, a machine that no longer exists can be unpinned.
pub(crate) const UNPIN_REMOVED_MACHINES: u32 = 5;

/// From this level on, a refusal is stored only for as long as a request may be in flight, even under a caller's own
/// key. Earlier releases stored it for a day, so a caller that retried later with the same key was refused all day.
pub(crate) const SHORT_REFUSAL_RETENTION: u32 = 5;

/// From this level on, machines that drain from their load balancers for each version do so one after another, even
/// without a rollout order and during a rollback. Earlier releases drained all of them at once.
pub(crate) const SEQUENTIAL_DRAINS: u32 = 6;

/// From this level on, a machine that is managed by a control script is not a member of any config set, because it has
/// no agent to sync one. Earlier releases waited for it forever.
pub(crate) const SETS_REQUIRE_AGENT: u32 = 7;

/// From this level on, voters send each other a delta for a version that is too large for its entry. Earlier releases
/// cannot read the request.
pub const DELTAS_BETWEEN_VOTERS: u32 = 8;

/// A node that can read this level reports whether its disk is full, whatever the level of the cluster. Earlier
/// releases cannot read the request.
pub const NODES_SAY_FULL: u32 = 12;

/// From this level on, deltas are encoded in parts. Earlier releases cannot read those.
pub const DELTAS_IN_PARTS: u32 = 9;

/// From this level on, an out-of-band delta omits content that does not fit. Earlier releases would treat it as
/// corrupt.
pub const DELTAS_LEAVE_OUT: u32 = 10;

/// From this level on, a set's first version is rolled out like any other. Earlier releases gave it to all members at
/// once regardless of the policy, so all of them drained from their load balancers together.
pub(crate) const FIRST_VERSION_ROLLOUT: u32 = 11;

/// From this level on, a set that is created in a restored cluster is numbered above any version that a set of that
/// name may have reached after the backup. Earlier releases began with 1.
pub(crate) const RESTORE_OFFSETS_NEW_SETS: u32 = 11;

/// From this level on, a version does not count as good while pins hold back its rollout, and a member that is unpinned
/// meanwhile keeps its version until its step. Earlier releases considered a version good once all remaining members
/// were pinned, and then gave it to all of them at once.
pub(crate) const PINS_HOLD_ROLLOUT: u32 = 13;

/// From this level on, removing a machine removes its pins. In earlier releases, they withheld config from the next
/// machine of that name.
pub(crate) const MACHINE_REMOVAL_UNPINS: u32 = 13;

/// From this level on, members report their render inputs
/// ([`Command::ReportSyncUnder`](crate::Command::ReportSyncUnder)). Earlier releases cannot read that command.
pub const REPORTS_NAME_TERMS: u32 = 13;

/// From this level on, a version that every member rejects is not a rollback target ([`State::fallback_version`]).
/// Earlier releases rolled back to it: members rejected it again, and those with the failed version kept that one.
pub(crate) const ROLLBACK_SKIPS_REJECTED: u32 = 14;

/// From this level on, a set that reuses a removed set's name continues above its version numbers. Earlier releases
/// began with 1, so a client that waited for a version, or built on one, could get another version of that number.
pub(crate) const NO_VERSION_REUSE: u32 = 15;

/// A cluster that is created at this level or above keeps three voters and does not trust every local user
/// ([`State::has_safe_defaults`](crate::State::has_safe_defaults)). Older ones follow at [`SAFE_DEFAULTS`].
pub const SAFE_AT_CREATION: u32 = 16;

/// From this level on, nodes compare digests of their states. Earlier releases cannot read the request.
pub const STATE_DIGESTS: u32 = 16;

/// From this level on, a hook may list its success codes. A leader of an earlier release would ignore the list.
pub(crate) const HOOK_SUCCESS_CODES: u32 = 16;

/// From this level on, a boot ID that could not be read does not prove a reboot.
pub(crate) const REBOOTS_NEED_BOOT_IDS: u32 = 16;

/// From this level on, the state records principals and certificates, and tokens may have the `metrics` role.
pub const PRINCIPALS: u32 = 17;

/// A node that can read this level understands a peer's change of address, whatever the level of the cluster.
pub const ADDRESS_CHANGES: u32 = 17;

/// From this level on, servers may have options, hooks may name a user or a server, and agents report their links.
pub const SERVER_OPTIONS: u32 = 18;

/// From this level on, the state has timers and services, and every node serves requests to watch a lease.
pub const TIMERS_AND_SERVICES: u32 = 19;

/// From this level on, followers ask the leader for the remaining time of sessions.
pub const REMAINING_TIME: u32 = 21;

/// A node that can read this level reports its clock and disk sync time, whatever the level of the cluster.
pub const NODE_STATS: u32 = 21;

/// From this level on, a session that outlives its leases ends as idle, and not as expired.
pub(crate) const IDLE_SESSIONS: u32 = 21;

/// From this level on, a config set may have links that lead out of it.
pub const ANY_LINKS: u32 = 20;

/// From this level on, operators may override the labels of a machine.
pub const LABEL_OVERRIDES: u32 = 21;

/// From this level on, every credential is checked when its command is applied, sessions belong to their tokens, a
/// restored cluster waits for earlier lease holders, and a service that kills its hosts is halted.
pub const SAFEGUARDS: u32 = 22;

/// From this level on, commands and records may be documents.
pub(crate) const DOCUMENTS: u32 = 22;

/// From this level on, queries are documents, and orders carry the extensions of specs.
pub const QUERIES: u32 = 23;

/// From this level on, failure windows and deadlines elapse in cluster time. Earlier releases kept the greatest wall
/// clock stamp, so time stalled after one fast clock.
pub const CLOCK_STEPS: u32 = 23;

/// From this level on, services may choose their host by position, servers may run once per machine or follow a
/// service, and the planner revises placements.
pub const REPLICAS: u32 = 24;

/// From this level on, the state has a key-value store, and tokens may have the role `keys:PREFIX`.
pub const KEYS: u32 = 25;

/// From this level on, templates may read the cluster, and timer runs can be stopped and delayed at random.
pub const TEMPLATE_INPUTS: u32 = 26;

/// From this level on, the state has receivers and their notifications.
pub const NOTIFICATIONS: u32 = 27;

/// From this level on, the state tells a rebooted machine from a clone, a machine's session can change its TTL, the
/// limits of the key history are a policy, and nodes report slow and stalled disks.
pub const ENDURANCE: u32 = 28;

/// From this level on, the state records every lasting problem, a tolerated miss of a health check, and the stops of a
/// prune. Receivers may use a proxy, and templates may wait for changes to settle.
pub const PROBLEMS: u32 = 28;

/// From this level on, followers are checked, a promotion has a lag limit and excludes diverged instances, and a
/// service whose spec has worked is never halted.
pub(crate) const WATCHED_REPLICAS: u32 = 28;

/// From this level on, a server may be a systemd unit.
pub const UNITS: u32 = 28;

/// From this level on, key writes through the HTTP API are audited, and revoking a token ends the key rights of the
/// config versions that it published.
pub const AUDITED_KEYS: u32 = 28;

/// From this level on, a key lease belongs to its token and may last longer than a day, tokens that hold little have a
/// reserve of leases and quota, and a role may only read keys.
pub(crate) const KEY_OWNERS: u32 = 28;

/// From this level on, agents report disks that are mounted without the lease, a spec may leave its timeouts to its
/// unit, and the state records why a paused server has stopped.
pub const SHARED_HOSTS: u32 = 29;

/// From this level on, the state records and announces each loss of the quorum.
pub(crate) const QUORUM_LOSSES: u32 = 29;

/// From this level on, a node serves programs the earlier versions of a set.
pub(crate) const EARLIER_VERSIONS: u32 = 29;

/// From this level on, a floating address may have a prefix, and two spellings of one address conflict.
pub(crate) const ADDRESS_PREFIXES: u32 = 29;

/// From this level on, a server without a failure limit is reported as failed while it is retried.
pub const RETRIES: u32 = 30;

/// From this level on, a server starts again on a machine that cannot release its mounts.
pub(crate) const HELD_MOUNTS: u32 = 30;

/// From this level on, the state records each run of a fence hook, and assigns nothing to its machine meanwhile.
pub const FENCE_RUNS: u32 = 30;

/// From this level on, a server may have a preference check.
pub const PREFERENCES: u32 = 30;

/// From this level on, agents report where they keep their config sets.
pub const SET_PLACES: u32 = 30;

/// From this level on, a write of keys may be fenced by a lease.
pub(crate) const FENCED_KEYS: u32 = 30;

/// From this level on, a node that is low on disk space has the history of keys swept without a write.
pub(crate) const KEY_SWEEPS: u32 = 30;

/// From this level on, every client leaves sessions and leases for machines, and a token leaves some for other tokens.
pub(crate) const CLIENT_SHARES: u32 = 30;

/// From this level on, the state records who created a join token, and a CA rotation ends the unused ones.
pub(crate) const JOIN_TOKEN_CREATORS: u32 = 30;

/// A node that supports this level holds an idle agent's `MachinePoll` for a minute.
pub const IDLE_MACHINE_POLL: u32 = 31;

/// From this level on, the next machine of a companion probes its addresses while the service moves there.
pub(crate) const EARLY_PROBES: u32 = 30;

/// From this level on, a disk has one user, only a proof frees what outlives its processes, and the leader has a
/// connected machine reset if its storage is dead.
pub const PROOFS: u32 = 31;

/// From this level on, every cluster has the defaults that keep secrets private, count each attempt of a job, and keep
/// what a recovery needs.
pub const SAFE_DEFAULTS: u32 = 31;
