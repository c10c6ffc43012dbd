//! The limits and timeouts of this crate, each with its unit and rationale.

use std::time::Duration;

/// The furthest ahead that a deadline may be. Leases last a day at most, so more indicates a unit error.
pub const DEADLINE_AHEAD_MAX: Duration = Duration::from_secs(25 * 60 * 60);

/// Maximum size of a start request to a shim. It fits every spec: a log entry has at most 1 MiB, and JSON makes a
/// control character up to seven times as long.
pub const ORDER_BYTES_MAX: usize = 8 << 20;

/// Maximum size of any later shim message: a token, a deadline and a boot ID, with headroom.
pub const LINE_BYTES_MAX: usize = 4096;

/// Maximum connections to one shim: an agent, its successor and a few operators. The oldest is dropped first.
pub const CLIENTS_MAX: usize = 16;

/// The length of a UNIX socket's path in bytes, as Linux has it, without the closing NUL.
pub const SOCKET_PATH_BYTES_MAX: usize = 107;

/// Timeout for a shim's response. Shims normally respond within a millisecond, and a later response than this is
/// useless for a lease of a few seconds.
pub const ACK_WAIT: Duration = Duration::from_millis(1_000);

/// Timeout for a shim to start its server.
pub const LAUNCH_WAIT: Duration = Duration::from_secs(10);

/// Number of pre-started shims. A machine rarely takes over more servers at once, and each shim costs a megabyte.
pub const SPARE_SHIMS: usize = 4;

/// Delay before refilling the spare shims, to avoid competing with other starts.
pub const SPARES_PAUSE: Duration = Duration::from_millis(500);

/// Timeout for a shim's status during adoption. An unresponsive shim is killed.
pub const ADOPT_WAIT: Duration = Duration::from_secs(2);

/// How long a new agent waits for the run directory lock. The kernel releases a killed agent's locks last.
pub const DYING_AGENT_WAIT: Duration = Duration::from_secs(2);

/// How long a shim may live after its server is proven dead, before it is killed too.
pub const SHIM_LINGER: Duration = Duration::from_millis(500);

/// Added to the stop grace period before the agent kills the server, so that the shim acts first.
pub const STOP_MARGIN: Duration = Duration::from_millis(250);

/// Maximum queued requests per shim. Extensions arrive a few times a second, so a full queue means a stuck shim.
pub const REQUESTS_WAITING_MAX: usize = 64;

/// Capacity of the supervisor's command queue.
pub const COMMANDS_WAITING_MAX: usize = 256;

/// Capacity of the queue for results of the supervisor's background tasks.
pub const NOTICES_WAITING_MAX: usize = 1024;

/// Capacity of the event queue to the agent. Excess events are logged and dropped; the status stays complete.
pub const EVENTS_WAITING_MAX: usize = 1024;

/// Maximum disk usage of a server log. A larger log loses its oldest half, or is rotated to `.1` if it is reopened
/// first.
pub const LOG_BYTES_MAX: u64 = 64 << 20;

/// Interval between log size checks. A log can exceed its limit in between.
pub const LOG_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Bytes that a log writer copies at a time: the default capacity of a pipe.
pub(crate) const LOG_CHUNK_BYTES: usize = 64 << 10;

/// How long a program's last output may take to reach its log. After that, an error message goes without it.
pub(crate) const LOG_FLUSH_WAIT: Duration = Duration::from_secs(2);

/// A log writer lets its program wait this long for one write to the log. After that it buffers the output.
pub(crate) const LOG_STALLED_AFTER: Duration = Duration::from_millis(250);

/// Bytes that a log writer buffers while its disk is stalled. Further output is dropped and counted.
pub(crate) const LOG_BUFFER_BYTES: usize = 1 << 20;

/// The pause before a log writer that died is replaced.
pub(crate) const LOG_WRITER_PAUSE: Duration = Duration::from_millis(100);

/// How long a start or a report waits for a file that it can do without.
pub(crate) const DISK_WRITE_TIMEOUT: Duration = Duration::from_millis(500);

/// How long the logs and records of a server stay after its last run on this machine.
pub(crate) const FORMER_SERVER_RETENTION: Duration = Duration::from_secs(7 * 86_400);

/// The number of former servers whose files stay. The newest are kept.
pub(crate) const FORMER_SERVERS_MAX: usize = 100;

/// The total size of the files that are kept for former servers, in bytes.
pub(crate) const FORMER_LOG_BYTES_MAX: u64 = 512 << 20;

/// A former server's files stay at least this long: a start may be in flight, and an operator may want the log.
pub(crate) const FORMER_SERVER_RETENTION_MIN: Duration = Duration::from_secs(60);

/// Interval between checks of a log writer's progress.
pub(crate) const LOG_FLUSH_POLL: Duration = Duration::from_micros(500);

/// Bytes of a shim's own log: a few lines a year.
pub const SHIM_LOG_BYTES_MAX: u64 = 1 << 20;

/// Bytes of a log that are searched for its last lines.
pub const LOG_TAIL_BYTES_MAX: u64 = 1 << 20;

/// Bytes of an answer to an HTTP health check that are read: enough for its status line.
pub const STATUS_LINE_BYTES_MAX: usize = 1024;

/// The real-time priority of shims and inits: above ordinary load, below the kernel's own threads (99) and a
/// hardware watchdog's feeder.
pub const REAL_TIME_PRIORITY: i32 = 50;

/// Initial delay between health checks of a starting server. It doubles up to the check interval.
pub const STARTING_PAUSE: std::time::Duration = std::time::Duration::from_millis(5);

/// The lease of a server that is about to be attacked, extended every fifth of it: long enough for a busy machine to
/// attack in time, short enough for a hundred attacks.
pub const ATTACK_LEASE: Duration = Duration::from_millis(400);

/// A victim's first deadline, which must cover its startup. It dominates a round's duration, so it is sized for an idle
/// machine and doubles on a busy one, up to [`ATTACK_FIRST_DEADLINE_MAX`].
pub const ATTACK_FIRST_DEADLINE: Duration = Duration::from_millis(500);

/// The longest first deadline, for machines that are very busy.
pub const ATTACK_FIRST_DEADLINE_MAX: Duration = Duration::from_secs(4);

/// How long packets of a fenced address are watched for after its deadline: several times what the levels allow.
pub const ATTACK_PACKETS_WATCH: Duration = Duration::from_millis(400);

/// A path counts as open if a packet crossed it within this time.
pub const ATTACK_PACKETS_OPEN: Duration = Duration::from_millis(100);

/// Interval between test packets in each direction: half the resolution of interest.
pub const ATTACK_PACKETS_PAUSE: Duration = Duration::from_micros(500);

/// Lease duration in the suspend attack. It is long because suspending first syncs every disk.
pub const ATTACK_SLEEP_LEASE: Duration = Duration::from_secs(5);

/// How long the machine stays suspended after the deadline.
pub const ATTACK_SLEEP_MARGIN: Duration = Duration::from_secs(2);

/// Interval between clock samples around a suspend.
pub const ATTACK_SLEEP_SAMPLE: Duration = Duration::from_micros(200);

/// Servers under attack at a time: a round takes as long for four of them as for one, and with more of them victims
/// keep a small machine's processors too busy to attack in time.
pub const ATTACK_SERVERS_MAX: usize = 4;

/// Timeout for each step of an attack. A process still running this long after its deadline is a survivor.
pub const ATTACK_STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// Interval between cancellation checks during an attack, in milliseconds.
pub const ATTACK_POLL_MS: u8 = 20;

/// How long victims are watched for new timestamps: about a hundred of their writes.
pub const ATTACK_QUIET_TIME: Duration = Duration::from_millis(30);

/// Maximum retries of a round when the machine is too busy to attack in time.
pub const ATTACK_MISSES_MAX: usize = 10;

/// Number of timed `fdatasync` calls in the disk check: enough to show the tail latency.
pub const CHECK_SYNCS: usize = 100;

/// Time budget for the `fdatasync` calls of the disk check.
pub const CHECK_SYNC_TIME: Duration = Duration::from_secs(3);

/// The p99 `fdatasync` latency above which `doctor` warns of slow commits.
pub const CHECK_SYNC_SLOW: Duration = Duration::from_millis(100);

/// Free bytes below which a voter's next snapshot may not fit.
pub const CHECK_SPACE_MIN: u64 = 64 << 20;

/// Free bytes below which an agent's disk counts as full: enough for the records of a few starts.
pub(crate) const DISK_FREE_BYTES_MIN: u64 = 1 << 20;

/// Free inodes below which an agent's disk counts as full. A start creates about ten files.
pub(crate) const DISK_FREE_INODES_MIN: u64 = 32;

/// Free bytes below which `doctor` warns.
pub const CHECK_SPACE_LOW: u64 = 1 << 30;

/// Open files below which a small cluster's daemon does not work.
pub const CHECK_FILES_MIN: u64 = 256;

/// Open file limit below which `doctor` warns, because it restricts the number of clients.
pub const CHECK_FILES_LOW: u64 = 1024;

/// Probes for an address before it is claimed. One may be lost on a busy wire.
pub const ADDRESS_PROBES: u32 = 3;

/// Addresses of one server that are probed together. Each takes a socket, which also receives the others' replies.
pub(crate) const ADDRESSES_PROBED_MAX: usize = 64;

/// Between two probes, and after the last: three of these are 90 ms, hidden while the old lease runs out. A neighbour
/// answers within a millisecond.
pub const ADDRESS_PROBE_WAIT: Duration = Duration::from_millis(30);

/// Delay before probing a conflicting address again: a twentieth of the kernel's expiry granularity.
pub const ADDRESS_CONFLICT_PAUSE: Duration = Duration::from_millis(50);

/// The pause after an address's first announcement, which may be lost while a switch learns. Each later one is twice as
/// long.
pub(crate) const ADDRESS_PAUSE_FIRST: Duration = Duration::from_millis(100);

/// The longest pause between announcements: a switch forgets an idle address after five minutes.
pub(crate) const ADDRESS_PAUSE_MAX: Duration = Duration::from_secs(60);

/// Announcements that come with tickle ACKs: those of the first 1.5 s.
pub(crate) const TICKLE_ROUNDS: u32 = 5;

/// How long an unanswered probe lets a claim skip probing. It spans two probe rounds of 90 ms.
pub const ADDRESS_FREE_FOR: Duration = Duration::from_millis(250);

/// Allowance for passing a lifetime to the network fence, which counts from receipt. Lifetimes are shortened by this
/// much, or by a quarter if that is less, and set again if the call took longer.
pub const ADDRESS_HANDOVER_MAX: Duration = Duration::from_millis(100);

/// How long one run of `nft` may take; it takes some milliseconds.
pub const NFT_WAIT: Duration = Duration::from_secs(2);

/// Connections of one server that are listed, so that the agent can find the ones that last.
pub(crate) const CONNECTIONS_LISTED_MAX: usize = 128;

/// Bytes of a frame that a probe reads: ARP and neighbour discovery are far shorter.
pub const PROBE_FRAME_BYTES_MAX: usize = 1514;

/// Bytes of a failed hook's output included in the error: enough to fit an event and a terminal.
pub const HOOK_TAIL_BYTES: usize = 4096;

/// How long after a hook's exit its remaining processes are reported. Short-lived ones have exited by then.
pub const HOOK_LEFTOVER_DELAY: Duration = Duration::from_secs(1);

/// The maximum size of a server's `env_file`.
pub const ENV_FILE_BYTES_MAX: usize = 1 << 20;

/// How much of each output stream is kept of a command in a server's context, counted from the end.
pub const EXEC_OUTPUT_BYTES_MAX: usize = 256 * 1024;

/// The maximum number of concurrent commands in a server's context. It bounds checks that block on hung storage.
pub const CONTEXT_CALLS_MAX: usize = 256;

/// How long a call into a server's context may take beyond the timeout of its command.
pub const CONTEXT_CALL_MARGIN: Duration = Duration::from_secs(5);

/// Time between reads of a PID file that does not name the daemon yet.
pub const PID_FILE_POLL: Duration = Duration::from_millis(20);

/// How long the successor of a daemon's main process may take to appear in the PID file.
pub const PID_FILE_HANDOVER: Duration = Duration::from_secs(1);

/// The minimum timeout of the OCF `stop` action that follows a kill.
pub const OCF_CLEANUP_MIN: Duration = Duration::from_secs(20);

/// Timeout for killing a hook's process tree. Survivors are reported as unkillable.
pub const TREE_KILL_WAIT: Duration = Duration::from_secs(5);

/// Initial delay before retrying a failed teardown step. It doubles with each retry.
pub const STUCK_PAUSE: Duration = Duration::from_millis(100);

/// Maximum teardown retry delay: short, so that a manual fix takes effect soon.
pub const STUCK_PAUSE_MAX: Duration = Duration::from_secs(5);

/// Retry delay after a hook exits with 75.
pub const TRY_LATER_PAUSE: Duration = Duration::from_secs(1);

/// Processes that are named as holders of a mount: enough to find the rest.
pub const HOLDERS_NAMED_MAX: usize = 8;

/// Interval between checks of a running server's mounts. Until the next one, it may write below a lost mount.
pub(crate) const MOUNT_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Mounts of one server stacked on the same directory: more is a loop.
pub const MOUNTS_STACKED_MAX: usize = 16;

/// How long a claim waits for an address conflict to end. The kernel removes a dead owner's address within about a
/// second of its deadline, and a busy machine needs a little longer.
pub const ADDRESS_CONFLICT_TIMEOUT: Duration = Duration::from_secs(3);

/// The pause before a failed change of a running server's addresses is retried.
pub(crate) const ADDRESS_CHANGE_PAUSE: Duration = Duration::from_secs(1);

/// The pause before `address_add` is repeated after a start or a failure, when late requests are likeliest. It doubles.
pub(crate) const ADDRESS_REPEAT_FIRST: Duration = Duration::from_secs(5);

/// The longest such pause. A cloud limits the rate of requests.
pub(crate) const ADDRESS_REPEAT_MAX: Duration = Duration::from_secs(60);

/// Keepalives per watchdog timeout, so that two in a row may be late.
pub const WATCHDOG_PETS: u32 = 4;

/// Interval between the feeder's checks while it does not feed the watchdog.
pub(crate) const WATCHDOG_RECHECK: Duration = Duration::from_millis(100);

/// Interval between requests to the feeder. One that has died is replaced this late, well within the watchdog's timeout.
pub(crate) const FEEDER_POLL: Duration = Duration::from_millis(500);

/// Timeout for the feeder's response, which may include loading a kernel module.
pub(crate) const FEEDER_WAIT: Duration = Duration::from_secs(30);

/// How long a server may be past its deadline before keepalives stop. This leaves time to kill it and release its
/// mounts and addresses.
pub const WATCHDOG_GRACE: Duration = Duration::from_millis(500);

/// Maximum spawns per server that may be blocked on hung storage. It exceeds one because one of two concurrent forks
/// can delay the other.
pub const BLOCKED_SPAWNS_MAX: usize = 3;

/// Maximum number of timeout guards started for one run of a hook.
pub const GUARDS_MAX: u32 = 8;

/// Interval between searches for killed processes that have not exited.
pub(crate) const SURVIVOR_SEARCH_INTERVAL: Duration = Duration::from_secs(1);

/// How long a killed process may make no progress before it counts as unkillable.
pub(crate) const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the probe of a file system may wait for a disk that completes no write, before the file system counts as
/// dead.
pub(crate) const STORAGE_PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long progress excuses a killed process or a probe that has not finished: enough to flush many gigabytes.
pub(crate) const SLOW_PROGRESS_MAX: Duration = Duration::from_secs(300);

/// Interval between checks for a stuck teardown.
pub const STUCK_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// How long a caller waits for a stuck teardown. A file system may be busy briefly.
pub const STUCK_TIMEOUT: Duration = Duration::from_secs(2);

/// How long an unmount must have failed before the server starts again on its machine instead. It covers a program that
/// uses the file system briefly, or that closes its files once the server is gone.
pub(crate) const HELD_MOUNTS_PATIENCE: Duration = Duration::from_millis(2_500);

/// Symbolic links that are followed to a mount point: as many as the kernel follows.
pub(crate) const LINKS_FOLLOWED_MAX: usize = 40;

/// How long a disk may stay busy after its unmount before that is reported: the kernel frees mount namespaces late.
pub(crate) const DISK_RELEASE_TIMEOUT: Duration = Duration::from_millis(250);

/// Longest pause between checks for the remaining processes of a server at fence level F0, which no event reports.
pub const UNFENCED_POLL: Duration = Duration::from_millis(50);

/// Wall clock offset above which a check warns, because logs become hard to compare. Leases do not use wall clocks.
pub const CHECK_OFFSET_HIGH: Duration = Duration::from_secs(2);

/// Wall clock offset above which a check fails, because nodes disagree on when credentials are valid.
pub const CHECK_OFFSET_MAX: Duration = Duration::from_secs(300);

/// How long background processes may outlive their command before SIGTERM: enough for `tee` or `logger` to finish.
pub(crate) const BACKGROUND_TIMEOUT: Duration = Duration::from_secs(1);

/// The grace period of the processes that a crashed server leaves behind. Its restart waits for them.
pub(crate) const CRASH_GRACE_MAX: Duration = Duration::from_secs(3);

/// The first and the longest interval at which init looks for orphans during a stop.
pub(crate) const STOP_SCAN_MIN: Duration = Duration::from_millis(5);
pub(crate) const STOP_SCAN_MAX: Duration = Duration::from_millis(500);

/// Background processes that a run's output names, so that the report fits in one line.
pub(crate) const BACKGROUND_NAMED_MAX: usize = 5;

/// Process IDs that init skips where it cannot set the next one. Each costs a fork; a prime avoids short cycles.
pub(crate) const PIDS_SKIPPED_MAX: u32 = 61;
