//! The crate's timeouts, intervals and size limits, with their reasons.

use std::time::Duration;

/// Maximum relative difference between two clocks' rates: 0.1%. The raw clock's crystal is ten times more accurate.
pub(crate) const CLOCK_RATE_ERROR: f64 = 0.001;

/// Default time to live of a session.
pub const TTL: Duration = Duration::from_secs(3);

/// By default, a lease is renewed for this long while its program's runtime runs no task.
pub(crate) const STALL_LIMIT: Duration = Duration::from_secs(120);

/// Renewals per TTL, so that a session survives lost renewals.
pub(crate) const RENEWALS_PER_TTL: u32 = 4;

/// Renewals of held leases in one request. They take at most 20 KiB, so a node counts the request as small.
pub(crate) const RENEWAL_BATCH_MAX: usize = 1_024;

/// A wall clock that has gained more than this on the other clocks since a renewal was stepped.
pub(crate) const CLOCK_STEP_MIN: Duration = Duration::from_millis(10);

/// How often a holder checks for such a step.
pub(crate) const CLOCK_STEP_CHECK: Duration = Duration::from_millis(250);

/// The limits of the time, a third of the TTL, in which a renewal must confirm a session after such a step. It is also
/// how long a resumed virtual machine that is cut off may still consider its leases valid.
pub(crate) const CLOCK_STEP_CONFIRM: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(5));

/// How long an alert stays active in Alertmanager. It must outlast `group_interval`, which is 5 minutes by default.
#[cfg(feature = "server")]
pub(crate) const ALERT_ACTIVE_MS: u64 = 3_600_000;

/// How long a webhook tries one of its host's addresses before the next. It covers one lost SYN.
#[cfg(feature = "server")]
pub(crate) const WEBHOOK_ADDRESS_TIMEOUT: Duration = Duration::from_millis(1_500);

/// The size of a file that a receiver's spec names. A system's CA bundle fits.
#[cfg(feature = "server")]
pub(crate) const WEBHOOK_FILE_BYTES_MAX: usize = 1 << 20;

/// The threads that may wait for a webhook's files or for DNS. A lookup can outlast several attempts of each receiver.
#[cfg(feature = "server")]
pub(crate) const WEBHOOK_THREADS_MAX: usize = 256;

/// Timeout of a request to one node on a LAN, before the client tries another.
pub(crate) const ATTEMPT: Duration = Duration::from_millis(1_500);

/// Timeout of the renewal that resumes a saved session. Like any renewal, it may wait for slow commits.
#[cfg(feature = "server")]
pub(crate) fn resume_timeout(ttl: Duration) -> Duration {
    (ttl / RENEWALS_PER_TTL).max(Duration::from_secs(1))
}

/// Delay between attempts at a request.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// Minimum time left for another attempt at a write. A shorter attempt would be cut off, turning a known failure into
/// an unknown outcome.
pub(crate) const LAST_ATTEMPT_MIN: Duration = Duration::from_millis(100);

/// Total timeout of a write. Its outcome may be unknown afterwards.
pub const WRITE_WITHIN: Duration = Duration::from_secs(10);

/// A timeout longer than this never expires. Adding a far longer one to a clock reading would overflow.
pub(crate) const TIMEOUT_MAX: Duration = Duration::from_secs(30 * 365 * 24 * 3600);

/// Time that a stop budget must leave for the response to a renewal, or a fifth of the TTL if that is less.
pub(crate) const RENEWAL_HEADROOM: Duration = Duration::from_millis(100);

/// How long a cancelled acquisition, or a shutdown, waits for the cluster to confirm the withdrawal.
pub(crate) const WITHDRAWAL_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a withdrawal is retried at most. It keeps an embedded node running after the last handle is dropped.
pub(crate) const WITHDRAWAL_RETRIED_MAX: Duration = Duration::from_secs(60);

/// Delay before a request that failed during an outage is queued, or withdrawn, again.
pub(crate) const QUEUE_RETRY: Duration = Duration::from_millis(250);

/// Waiters of one client that are notified; further ones poll. Long polls must leave room for renewals.
pub(crate) const GRANT_POLLS_MAX: usize = leaseward_raft_proto::limits::REQUESTS_PER_CONNECTION_MAX / 4;

/// Minimum and maximum delay before a singleton queues again. A term that lasts as long as the maximum resets it.
pub(crate) const RESTART_BACKOFF: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(10));

/// Timeout of each step of a publish. The commit includes copying the content to a quorum.
pub(crate) const PUBLISH_STEP_TIMEOUT: Duration = Duration::from_secs(120);

/// Attempts to upload a version, in case the node that received it fails before the commit.
pub(crate) const UPLOAD_TRIES: usize = 3;

/// Attempts to change a file while others publish. Each failure means that one of them has succeeded.
pub(crate) const EDIT_TRIES: usize = 50;

/// TTL of a config watch's session, and so how long a dead program stays in the monitor. An idle watch renews every
/// quarter of it.
pub(crate) const PROGRAM_TTL: Duration = Duration::from_secs(10);

/// Timeout of a config watch's long poll. A healthy voter responds within 10 s.
pub(crate) const VIEW_WITHIN: Duration = Duration::from_secs(12);

/// Minimum and maximum retry delay for fetching a config file. A voter has a version's content shortly after the
/// commit.
pub(crate) const CONFIG_RETRY: (Duration, Duration) = (Duration::from_millis(10), Duration::from_secs(2));

/// Maximum size of a watched config file, in bytes. The file is held in memory and parsed at once.
pub(crate) const CONFIG_FILE_BYTES_MAX: u64 = 4 << 20;

/// Maximum length of a program's rejection reason, in characters. It is shown in a table.
pub(crate) const REASON_CHARS_MAX: usize = 1_000;

/// Capacity of an agent's queue of outgoing reports.
pub(crate) const REPORTS_WAITING_MAX: usize = 4_096;

/// How long a server waits for the newest version of a config set before it starts with an older local one.
pub(crate) const SETS_WITHIN: Duration = Duration::from_secs(10);

/// How often a config reload checks whether a starting server is ready.
pub(crate) const RELOAD_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How long a config reload waits for a server to start. `start_timeout` usually ends the wait, but not during a pause.
pub(crate) const RELOAD_START_WAIT_MAX: Duration = Duration::from_secs(3600);

/// How long an announced kill holds back a graceful stop: enough for a commit during an election.
pub(crate) const KILL_CONFIRM_TIMEOUT: Duration = Duration::from_secs(15);

/// Operators' commands that run on one machine at a time. Their polls must fit in a node's queue of agent queries.
pub(crate) const COMMANDS_RUNNING_MAX: usize = 16;

/// Results of finished actions that an agent keeps for repeated requests: 16 MiB of output at worst.
pub(crate) const ACTION_RESULTS_KEPT: usize = 32;

/// Maximum bytes that an SSH login may print before Leaseward's own output.
pub(crate) const LOGIN_OUTPUT_BYTES_MAX: usize = 64 << 10;

/// Timeout for the remote agent's first output, including the SSH login.
pub(crate) const SENTINEL_WITHIN: Duration = Duration::from_secs(20);

/// Maximum payload of a tunnel frame, in bytes. Small, so that renewals do not queue behind long frames.
pub(crate) const TUNNEL_FRAME_BYTES_MAX: usize = 16 << 10;

/// Maximum frames queued for SSH. With [`TUNNEL_FRAME_BYTES_MAX`], this bounds the data ahead of a renewal.
pub(crate) const FRAMES_TO_SSH_MAX: usize = 8;

/// Flow control window of a tunnelled connection, in bytes.
pub(crate) const WINDOW_BYTES: usize = 256 << 10;

/// Maximum connections in one SSH tunnel. An agent uses five.
pub(crate) const TUNNEL_CONNECTIONS_MAX: usize = 64;

/// Heartbeat interval of an SSH tunnel.
pub(crate) const PING_EVERY: Duration = Duration::from_millis(300);

/// How long the local end waits for data before it closes an SSH tunnel.
pub(crate) const TUNNEL_IDLE_TIMEOUT: Duration = Duration::from_secs(3);

/// Minimum and maximum delay before reconnecting over SSH. Both are short, because the session's TTL keeps running.
pub(crate) const SSH_RECONNECT_DELAY: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));

/// Maximum output of a control script, in bytes.
pub(crate) const CONTROL_OUTPUT_BYTES_MAX: usize = 64 << 10;

/// Maximum concurrent control script calls per machine. sshd refuses connections beyond ten pending logins.
pub(crate) const CONTROL_CALLS_MAX: usize = 6;

/// Delay before also connecting to the next node, in case the first one has lost power.
pub(crate) const CONNECT_STAGGER: Duration = Duration::from_millis(100);

/// After the first node responds, how long a new client waits to learn the cluster of its other addresses.
pub const COMPARE_CLUSTERS_WITHIN: Duration = Duration::from_millis(250);

/// How long a client that shares a connection uses its own after a failure or a large response. Longer than a
/// long poll.
pub(crate) const DETOUR_FOR: Duration = Duration::from_secs(15);

/// Largest view, query result or distant delta that shares a connection with renewals, in bytes: 130 ms at 1 Mbit/s.
pub(crate) const SHARED_BYTES_MAX: usize = 16 << 10;

/// How often a member reports its certificate and asks for the cluster's TLS policy.
pub(crate) const CHECK_IN_INTERVAL: Duration = Duration::from_secs(2);

/// How long an enrolment retries while the cluster is unreachable or has no leader.
pub(crate) const ENROL_WITHIN: Duration = Duration::from_secs(10);

/// The shortest interval between two writes to the audit log.
pub(crate) const AUDIT_WRITE_INTERVAL: Duration = Duration::from_millis(100);

/// Interval between probes of an unresponsive voter. Other voters serve requests meanwhile.
pub(crate) const UNRESPONSIVE_PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// Minimum rate, in bytes per second, at which a response counts as progressing. Heartbeats alone are far below it.
pub(crate) const PROGRESS_BYTES_MIN: u64 = 2 << 10;

/// Timeout of a response that is progressing. Allows for all of a member's requests at 100 kbit/s.
pub(crate) const PROGRESSING_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// How long a voter counts as slow after a slow response. It is tried after the others, and no transfer is abandoned in
/// its favour.
pub(crate) const SLOW_FOR: Duration = Duration::from_secs(120);

/// How long a voter is tried last after it returned corrupt or unrequested blobs. It may have been repaired by then.
pub(crate) const REFUSED_FOR: Duration = Duration::from_secs(60);

/// Maximum concurrent blob transfers, so that processing overlaps with network time.
pub(crate) const CONCURRENT_TRANSFERS_MAX: usize = 4;

/// Bytes sent to a voter between durability checks. Each check waits for its disk, and must fit in the peer timeout.
pub(crate) const PROVEN_BYTES: usize = 256 << 20;

/// Maximum blobs forwarded to a voter between disk syncs: at most 128 MiB, which is below [`PROVEN_BYTES`].
pub(crate) const FORWARDED_AT_ONCE: usize = 512;

/// Maximum blobs queued for forwarding to one voter (4 MiB of digests). The rest are sent before the commit.
pub(crate) const FORWARDED_WAITING_MAX: usize = 128 << 10;

/// A pushing voter counts as gone if it has no pending request and sends less than [`SENDER_BYTES_MIN`] in this time.
/// The receiver then fetches the blobs itself.
pub(crate) const SENDER_IDLE_TIMEOUT: Duration = Duration::from_secs(2);

/// Minimum bytes per [`SENDER_IDLE_TIMEOUT`] from an active sender. Heartbeats alone are far below it.
pub(crate) const SENDER_BYTES_MIN: u64 = 4 << 10;

/// How long to wait for blobs in transit when none arrives. Equals a member's timeout for a few megabytes.
pub(crate) const ARRIVAL_STALLED_MAX: Duration = Duration::from_secs(20);

/// How long a push waits for blobs that the receiver has already requested elsewhere: one response at 8 Mbit/s. Kept
/// short because the quorum may need that voter, and a publisher waits only 10 s.
pub(crate) const PUSH_WAIT_MAX: Duration = Duration::from_secs(4);

/// How long a commit without a quorum waits for earlier transfers to a voter that it may need.
pub(crate) const QUORUM_WITHOUT_SLOW_WITHIN: Duration = Duration::from_secs(2);

/// Polling interval while waiting for blobs in transit.
pub(crate) const ARRIVAL_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How long a member waits for the local voter to request missing blobs. Enough unless the voter is fetching older
/// versions.
pub(crate) const VOTER_REQUEST_TIMEOUT: Duration = Duration::from_millis(500);

/// Maximum parsed manifests in a voter's cache.
pub(crate) const RECENT_KEPT: usize = 8;

/// Maximum paths in cached manifests, excluding the two most recently used. On the order of 10 MB.
pub(crate) const RECENT_ENTRIES_MAX: usize = 35_000;

/// Delay before a voter applies small deltas. They are safe in its log, so members go first. A request for a missing
/// blob ends the delay.
pub(crate) const DELTA_APPLY_DELAY: Duration = Duration::from_millis(200);

/// Maximum extension of [`DELTA_APPLY_DELAY`] while a member has yet to apply the version. Less than [`HELD_WITHIN`].
pub(crate) const DELTA_APPLY_DELAY_MAX: Duration = Duration::from_secs(1);

/// Timeout for content to be built from a committed delta, which normally takes milliseconds.
pub(crate) const DELTA_APPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum uncompressed bytes that an inline delta adds and removes, so that it applies within [`DELTA_APPLY_TIMEOUT`]. A
/// quorum builds larger changes before the commit.
pub(crate) const INLINE_DELTA_BYTES_MAX: u64 = 128 << 20;

/// Timeout of a request for a delta. Whole blobs are fetched after it.
pub(crate) const DELTA_WITHIN: Duration = Duration::from_secs(5);

/// Uncompressed bytes of delta output that are buffered before they are written as one pack.
pub(crate) const DELTA_PACK_BYTES: usize = 8 << 20;

/// Polling interval while waiting for content to be built from a delta.
pub(crate) const DELTA_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Delay before syncing content built from committed deltas. Members on the same disk go first, and one sync covers
/// several versions.
pub(crate) const SETTLE_AFTER: Duration = Duration::from_millis(200);

/// How long a reduction of `keep_versions` waits for voters to build and sync the newest versions: several times the
/// usual duration. The newest version is then replicated to a quorum.
pub(crate) const HELD_WITHIN: Duration = Duration::from_secs(2);

/// Polling interval during [`HELD_WITHIN`].
pub(crate) const HELD_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How long a blob that was reported present is pinned against garbage collection. Meant to outlast any publish.
pub const BLOB_PIN_DURATION: Duration = Duration::from_secs(3600);

/// Interval between blob garbage collections. Each one reads the manifests of all versions.
pub(crate) const COLLECT_INTERVAL: Duration = Duration::from_secs(600);

/// Maximum concurrent load balancer probes. Each takes milliseconds.
pub(crate) const CHECKS_AT_ONCE: usize = 256;

/// How long the servers of a drained machine wait for client connections to close before they stop.
pub(crate) const DRAINED_WITHIN: Duration = Duration::from_secs(60);

/// Time without a probe after which a load balancer counts as gone.
pub(crate) const LOAD_BALANCER_TIMEOUT: Duration = Duration::from_secs(15);

/// Consecutive failed HTTP probes after which a load balancer is assumed to stop sending traffic: HAProxy's `fall` and
/// Kubernetes' `failureThreshold`.
pub(crate) const PROBES_TO_FALL: u32 = 3;

/// Consecutive successful HTTP probes after which traffic is assumed to resume: HAProxy's `rise`.
pub(crate) const PROBES_TO_RISE: u32 = 2;

/// Polling interval while a draining machine waits for client connections to close.
pub(crate) const CONNECTIONS_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Maximum drain slots that a machine tries, at one log entry each, before it queues for all that it tried.
pub(crate) const DRAIN_SLOTS_TRIED_MAX: u32 = 8;

/// Retry delay after a failed request for a drain slot.
pub(crate) const DRAIN_SLOT_RETRY: Duration = Duration::from_millis(500);

/// Lock delay of an expired drain slot. Load balancers still avoid a machine whose agent is stalled or restarting.
pub(crate) const DRAIN_SLOT_LOCK_DELAY: Duration = Duration::from_secs(10);

/// Delay before a voter refetches a version that did not fit on its disk, unless free space grows.
pub(crate) const FULL_FOR: Duration = Duration::from_secs(30);

/// Growth in free bytes that triggers such a refetch. Free space always fluctuates on a shared disk.
pub(crate) const FREE_SPACE_GROWTH_BYTES: u64 = 256 << 10;

/// Retry delay for an undelivered report, since some failures are immediate.
pub(crate) const REPORT_RESEND_AFTER: Duration = Duration::from_millis(250);

/// How long a prepared config version may be proposed without being validated again. Content is kept for longer.
pub(crate) const PREPARED_FOR: Duration = Duration::from_secs(10);

/// Prepared versions that are cached, each with its delta. Older ones are validated again.
pub(crate) const PREPARED_MAX: usize = 64;

/// How long a stale backup waits for a leader before it uses this node's log.
pub(crate) const BACKUP_LEADER_TIMEOUT: Duration = Duration::from_secs(1);

/// The pause after a first failed attempt to deliver a notification. It doubles with each further one.
pub(crate) const DELIVERY_RETRY_MIN: Duration = Duration::from_secs(1);

/// The longest such pause, which a receiver may wait for its backlog after an outage.
pub(crate) const DELIVERY_RETRY_MAX: Duration = Duration::from_secs(15);

/// How often a failing receiver's error is updated at most, since that takes a log entry.
pub(crate) const DELIVERY_ERROR_INTERVAL: Duration = Duration::from_secs(60);

/// The longest `Retry-After` that is obeyed. A mistaken one must not silence a receiver for days.
#[cfg(feature = "server")]
pub(crate) const RETRY_AFTER_MAX: Duration = Duration::from_secs(900);

/// Refusals of one notification after which a later one is tried, to learn whether the fault is in the message.
#[cfg(feature = "server")]
pub(crate) const REFUSALS_BEFORE_OVERTAKING: u32 = 3;

/// How often the alerts of lasting problems are sent again. Alertmanager forgets them when it restarts.
#[cfg(feature = "server")]
pub(crate) const ALERT_RESEND_INTERVAL: Duration = Duration::from_secs(30);

/// Certificates in a receiver's `ca` up to which their expiry is watched. More are a general bundle.
#[cfg(feature = "server")]
pub(crate) const PINNED_CERTIFICATES_MAX: usize = 8;

/// The pause between two of the leader's checks for problems.
#[cfg(feature = "server")]
pub(crate) const PROBLEM_ROUND: Duration = Duration::from_secs(1);

/// The longest such pause, in a cluster where a check takes long.
#[cfg(feature = "server")]
pub(crate) const PROBLEM_ROUND_MAX: Duration = Duration::from_secs(10);

/// How long a problem must stay away to end. It grows fourfold each time that the problem returns.
#[cfg(feature = "server")]
pub(crate) const PROBLEM_GONE_AFTER: Duration = Duration::from_secs(5);

/// The longest such wait, and the time without a return after which it is short again.
#[cfg(feature = "server")]
pub(crate) const PROBLEM_GONE_AFTER_MAX: Duration = Duration::from_secs(900);

/// How often the reminder of a critical problem is sent. Alertmanager has the same default.
#[cfg(feature = "server")]
pub(crate) const REMIND_CRITICAL_INTERVAL: Duration = Duration::from_secs(4 * 3_600);

/// How often the reminder of any other problem is sent.
#[cfg(feature = "server")]
pub(crate) const REMIND_INTERVAL: Duration = Duration::from_secs(86_400);

/// Observations in one log entry. Each has up to three texts of 512 characters.
#[cfg(feature = "server")]
pub(crate) const OBSERVATIONS_MAX: usize = 64;

/// The timeout of each request in a survey of the nodes. A distant node gets a few round trips more.
#[cfg(feature = "server")]
pub(crate) const SURVEY_TIMEOUT: Duration = Duration::from_millis(500);

/// How often a node checks the receivers' files and commands, and how long one check may take.
#[cfg(feature = "server")]
pub(crate) const LOCAL_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The shortest time between two such checks, and between two checks for a changed receiver.
#[cfg(feature = "server")]
pub(crate) const LOCAL_CHECK_PAUSE: Duration = Duration::from_millis(50);

/// Failures of a server within [`FLAPPING_WITHIN_MS`] that are a problem even while it runs.
#[cfg(feature = "server")]
pub(crate) const FLAPPING_FAILURES: usize = 3;

/// How long a failure counts as recent, in milliseconds.
#[cfg(feature = "server")]
pub(crate) const FLAPPING_WITHIN_MS: u64 = 900_000;

/// Age of a version at which a node that lacks its content is reported. A commit needs the content on a quorum only.
#[cfg(feature = "server")]
pub(crate) const CONTENT_LATE_AFTER: Duration = Duration::from_secs(10);

/// Clock difference that is a problem: above the error of a probe, and below the 5 s that put timers on hold.
#[cfg(feature = "server")]
pub(crate) const CLOCK_OFFSET_WARN_MS: u64 = 1_000;

/// Share of the key-value store's quota that is a problem, in percent.
#[cfg(feature = "server")]
pub(crate) const KV_QUOTA_WARN_PERCENT: u64 = 80;

/// How long a host that claimed a machine's name is reported. Its agent repeats the claim every 5 s.
#[cfg(feature = "server")]
pub(crate) const CLAIM_REPORTED_FOR: Duration = Duration::from_secs(15);

/// How long it is reported that a copy of a machine got its name.
#[cfg(feature = "server")]
pub(crate) const TAKEOVER_REPORTED_FOR: Duration = Duration::from_secs(86_400);

/// How long an adopted server without a health check keeps its status before it is reported as starting.
#[cfg(feature = "server")]
pub(crate) const ADOPTED_READY_TIMEOUT: Duration = Duration::from_secs(5);

/// How much of its owner's name a lease shows.
pub(crate) const OWNER_BYTES_MAX: usize = 96;
