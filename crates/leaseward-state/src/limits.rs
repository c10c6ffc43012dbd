//! The limits of the replicated state, each with its unit and reason.

pub(crate) mod keys;

/// Longest name of an object, in bytes: it must fit a file name together with our own suffixes.
pub const NAME_BYTES_MAX: usize = 128;

/// Shortest time to live of a session, in milliseconds. Below it, ordinary scheduling delays of a busy machine end
/// leases by mistake (measured stalls: up to 0.2 s at ordinary priority).
pub const TTL_MS_MIN: u64 = 200;

/// Longest TTL of a session, in milliseconds: one day. Waiting for a longer one to expire is impractical.
pub const TTL_MS_MAX: u64 = 24 * 60 * 60 * 1000;

/// Longest lock-delay, in milliseconds, as in Chubby and Consul.
pub const LOCK_DELAY_MS_MAX: u64 = 60_000;

/// Metadata on a lease, in bytes of keys and values together: enough for a host, a pid and a reason.
pub const META_BYTES_MAX: usize = 1024;

/// Waiters of one lease. Beyond it, the herd itself is the problem.
pub const WAITERS_MAX: usize = 4096;

/// Leases in the cluster: about 250 bytes each, so a quarter of a gigabyte.
pub const LEASES_MAX: usize = 1_000_000;

/// Open sessions: each costs a timer on the leader.
pub const SESSIONS_MAX: usize = 100_000;

/// Machines known to the cluster.
pub const MACHINES_MAX: usize = 10_000;

/// Servers defined in the cluster.
pub const SERVERS_MAX: usize = 10_000;

/// Access tokens: they are one record.
pub const ACCESS_TOKENS_MAX: usize = 1_000;

/// The lifetime of a console link: enough to copy it and to check the node's certificate.
pub(crate) const SIGN_IN_LINK_MS: u64 = 5 * 60 * 1000;

/// The lifetime of a console sign-in: a working day.
pub(crate) const SIGN_IN_MS: u64 = 8 * 60 * 60 * 1000;

/// Sign-ins of one token, and its links within [`SIGN_IN_LINK_MS`]. A viewer must not flood the state or the audit log.
pub(crate) const SIGN_INS_MAX: usize = 32;

/// Roles of one access token.
pub const ROLES_MAX: usize = 32;

/// Config sets.
pub const SETS_MAX: usize = 1_000;

/// Removed sets whose last version number is retained. The oldest is dropped first.
pub const REMOVED_SETS_MAX: usize = 1_000;

/// Versions that a config set may keep. The oldest are deleted first, except those in use.
pub const VERSIONS_KEPT_MAX: usize = 1_000;

/// Versions that a config set keeps by default: weeks of changes, and few enough to browse.
pub const VERSIONS_KEPT_DEFAULT: u32 = 100;

/// Programs that report their status for one config set. Each report costs an entry per version, so larger numbers
/// should read an agent's files instead.
pub const PROGRAMS_MAX: usize = 256;

/// Versions of one config set that are marked as failed ones, newest last.
pub const FAILED_VERSIONS_MAX: usize = 100;

/// Default interval of drift scans, in milliseconds. A scan of 10,000 files takes 18 ms.
pub const SCAN_INTERVAL_MS: u64 = 60_000;

/// Shortest interval of drift scans, in milliseconds.
pub const SCAN_INTERVAL_MS_MIN: u64 = 100;

/// Patterns of paths that a set ignores.
pub const IGNORES_MAX: usize = 256;

/// Longest run of a set's check or reload, and longest wait between two steps of a rollout, in milliseconds: an hour.
pub const HOOK_MS_MAX: u64 = 60 * 60_000;

/// Events in the event history, across all objects: two megabytes at 200 bytes each.
pub const EVENT_HISTORY_MAX: usize = 10_000;

/// Events of failovers that are kept after they have left the event history: those of about 200 failovers.
pub(crate) const FAILOVER_EVENTS_MAX: usize = 1_000;

/// Failures of one server that are recorded, newest last.
pub const FAILURES_KEPT_MAX: usize = 32;

/// Machines in one list of candidates: more than a cluster has.
pub const CANDIDATES_MAX: usize = 1_000;

/// Losses of one machine that are recorded, newest last.
pub const LOSSES_KEPT_MAX: usize = 16;

/// Clients of one server that are recorded, so that the next owner of its addresses can wake them. At 64 bytes each,
/// that is an entry of two kilobytes.
pub const CLIENTS_KEPT_MAX: usize = 32;

/// Replies of each lifetime that are kept for late retries; the newest are kept. This covers the two minutes of
/// [`REPLY_KEPT_MS`] at 1,000 writes a second, and under three seconds at 50,000.
pub const REPLIES_KEPT_MAX: usize = 131_072;

/// How long the reply to a client's retry is kept, in milliseconds of cluster time: longer than any deadline.
pub const REPLY_KEPT_MS: u64 = 120_000;

/// How long the reply under a caller's own `Idempotency-Key` is kept, in milliseconds of cluster time: a day. A refusal
/// is kept for [`REPLY_KEPT_MS`].
pub const KEYED_REPLY_KEPT_MS: u64 = 24 * 60 * 60 * 1000;

/// Commands in one atomic command: a transaction people can still read.
pub const ATOMIC_COMMANDS_MAX: usize = 128;

/// Length of a human text (message, reason, error), in bytes.
pub const TEXT_BYTES_MAX: usize = 4096;

/// Size of a server specification with all its texts, in bytes.
pub const SPEC_BYTES_MAX: usize = 64 * 1024;

/// Files in one version of a config set.
pub const FILES_MAX: u64 = 1_000_000;

/// Bytes of one version of a config set, all files together: four gibibytes.
pub const SET_BYTES_MAX: u64 = 4 << 30;

/// Length of a path inside a config set, in bytes, as Linux has it.
pub const PATH_BYTES_MAX: usize = 4095;

/// Length of one part of a path, in bytes, as Linux has it.
pub const PATH_PART_BYTES_MAX: usize = 255;

/// Default time for a server to pass its first health check, in milliseconds: enough for a slow database recovery.
pub const START_TIMEOUT_MS: u64 = 60_000;

/// Default time for a server to exit after its stop signal, in milliseconds.
pub const STOP_GRACE_MS: u64 = 30_000;

/// Voters at most: each commit waits for a majority of them.
pub const VOTERS_MAX: u32 = 9;

/// The shortest silence after which a voter may be considered lost, in milliseconds: longer than any election.
pub const VOTER_SILENCE_MS_MIN: u64 = 1_000;

/// Delta of a version inside the entry that commits it, in bytes: as much as one entry carries. A larger change is
/// put on a quorum of voters first.
pub const DELTA_BYTES_MAX: usize = 256 << 10;

/// Revisions that a restore skips: more than the old cluster can apply in 100 days at 10,000 a second. Fencing
/// tokens have room for 2,800 such steps.
pub const RESTORE_SKIPPED_REVISIONS: u64 = 100_000_000_000;

/// Version numbers that a restore skips in each set: one a second for eleven days.
pub const RESTORE_SKIPPED_VERSIONS: u64 = 1_000_000;

/// The allowed lifetimes of machine certificates, in milliseconds. A member renews in the last third.
pub const CERTIFICATE_LIFETIME_MS: std::ops::RangeInclusive<u64> = 10_000..=365 * 86_400_000;

/// How long a join token is kept after its expiry, in milliseconds, so that its use gets a precise error.
pub const JOIN_TOKEN_KEPT_MS: u64 = 86_400_000;

/// Routes of one server. The agent sends each to the kernel again at every renewal.
pub(crate) const ROUTES_MAX: usize = 256;

/// Faults, routes or alerts in one network report. Every voter keeps each machine's report in memory.
pub const NETWORK_ENTRIES_MAX: usize = 256;

/// Bytes of one interface name or alert in a network report.
pub const NETWORK_TEXT_BYTES_MAX: usize = 256;

/// Servers that `with` may join. Planning a group takes time quadratic in its size.
pub const GROUP_MEMBERS_MAX: usize = 32;

/// An instance that was ready and lasted this long ends a series of failures, in milliseconds.
pub const STABLE_AFTER_MS: u64 = 10_000;

/// Failures after which a server without a limit is reported as failed, once it has tried every machine.
pub(crate) const FAILURES_REPORTED: usize = 6;

/// How long the leader does not repeat a move off a broken link that a mount prevented, in milliseconds. The server
/// serves no client meanwhile, so another attempt costs little.
pub(crate) const LINK_MOVE_RETRY_MS: u64 = 60_000;

/// A wall clock that gains or loses more than this many milliseconds between two entries was stepped. Synchronized
/// leaders differ by less.
pub(crate) const CLOCK_STEP_MS_MIN: u64 = 1_000;

/// Steps of the wall clock that are recorded one by one. Older ones are merged.
pub(crate) const CLOCK_STEPS_KEPT_MAX: usize = 256;

/// The shortest time for which a failure counts, in milliseconds. It covers the planner's backoff window.
pub(crate) const FAILURE_WINDOW_MS_MIN: u64 = 60_000;

/// Services in a cluster. Each change of a server scans all of them.
pub const SERVICES_MAX: usize = 1_000;

/// Candidate servers of one service. The planner scans all of them in each round.
pub const SERVICE_CANDIDATES_MAX: usize = 32;

/// The shortest timeout or check interval of a service, in milliseconds. Each command starts a process.
pub const SERVICE_TIME_MS_MIN: u64 = 100;

/// The longest time limit of `follow`, in milliseconds. It may have to copy a whole database.
pub(crate) const FOLLOW_MS_MAX: u64 = 24 * 3_600_000;

/// An activation that was healthy for this long ends a series of failures, in milliseconds.
pub const SERVICE_STABLE_MS: u64 = 60_000;

/// From this many failures on a server, a failed `deactivate` blocks the server, so that it is not killed repeatedly.
pub const SERVICE_BLOCKED_AFTER: u32 = 3;

/// Timers in a cluster.
pub const TIMERS_MAX: usize = 5_000;

/// History entries that are kept for each timer.
pub const TIMER_HISTORY_MAX: u64 = 50;

/// The end of an attempt's output that is kept, in bytes.
pub const TIMER_OUTPUT_BYTES_MAX: usize = 4096;

/// The shortest interval of a timer, in milliseconds.
pub const TIMER_INTERVAL_MS_MIN: u64 = 100;

/// The longest duration in a timer spec, in milliseconds.
pub const TIMER_DURATION_MS_MAX: u64 = 366 * 86_400_000;

/// Attempts that use no retry, after which a run is given up. It may be the run that no worker can start.
pub const TIMER_LOSSES_MAX: u32 = 10;

/// Missed runs that the misfire policy `run-all` catches up on.
pub const TIMER_CATCH_UP_MAX: usize = 100;

/// Timer commands that one agent runs at once.
pub const TIMER_RUNS_PER_AGENT_MAX: usize = 64;

/// A set's `settle`, during which its files are knowingly out of date.
pub(crate) const SETTLE_MS_MAX: u64 = 300_000;

/// Receivers of notifications. The entry of a failover writes two records for each.
pub(crate) const RECEIVERS_MAX: usize = 16;

/// The texts of a receiver's spec, together. Enough for a few dozen CA certificates.
pub(crate) const RECEIVER_BYTES_MAX: usize = 64 << 10;

/// One attempt at a delivery, during which the receiver's other notifications wait.
pub(crate) const RECEIVER_TIMEOUT_MS_MAX: u64 = 300_000;

/// Undelivered notifications of one receiver. Every node keeps them in memory.
pub(crate) const BACKLOG_MAX: u64 = 1_000;

/// A text in a notification, which must fit in a chat message.
pub(crate) const NOTIFICATION_CHARS_MAX: usize = 512;

/// Claims of other agents that are kept for one machine's name. An image may have been copied many times.
pub(crate) const CLAIMS_KEPT_MAX: usize = 16;

/// Losses of the quorum that are kept for the servers' histories.
pub(crate) const QUORUM_LOSSES_KEPT: usize = 32;
