//! The limits and timeouts of this crate, each with its unit and reason.

use std::time::Duration;

/// How often a busy follower aligns its count of cluster time with the log. A change of leader loses at most this much.
pub(crate) const CLUSTER_TIME_INTERVAL: Duration = Duration::from_millis(100);

pub use leaseward_raft_proto::limits::*;

/// Size of a log segment, in bytes. Zero-filled beforehand, so that a commit touches no metadata.
pub const SEGMENT_BYTES: u64 = 16 << 20;

/// Largest record of the log, in bytes. It must fit well within a segment.
pub const RECORD_BYTES_MAX: usize = 8 << 20;

/// Encoded entries kept in memory for followers that are a little behind, in bytes.
pub const ENTRY_CACHE_BYTES: usize = 8 << 20;

/// Bytes of entries in one append, unless a single entry is larger. On a slow link, a larger append would delay the
/// heartbeat behind it.
pub const APPEND_BYTES_MAX: usize = 256 << 10;

/// Timeout of an append, long enough for the largest entry on the slowest link.
pub const APPENDED_WITHIN: Duration = Duration::from_secs(15);

/// The most appends that await one follower's response.
pub(crate) const APPENDS_IN_FLIGHT_MAX: usize = 8;

/// Commands in one entry. Beyond it, latency grows without gain in throughput.
pub const BATCH_COMMANDS_MAX: usize = 1_024;

/// Bytes of commands in one entry.
pub const BATCH_BYTES_MAX: usize = 256 << 10;

/// Largest single command, in bytes, as it is encoded.
pub const COMMAND_BYTES_MAX: usize = 1 << 20;

/// The size limit for a command of the key-value store: the largest request, and the names of its fields.
pub(crate) const KEY_COMMAND_BYTES_MAX: usize = leaseward_state::kv::REQUEST_BYTES_MAX + (256 << 10);

/// Commands that may be queued on a leader. Beyond it, proposals are refused as overload.
pub const PROPOSALS_WAITING_MAX: usize = 65_536;

/// Queue length below which proposals are never refused for having waited: the leader handles this many promptly.
pub const PROPOSALS_WITHOUT_TIMEOUT_MAX: usize = 4 * BATCH_COMMANDS_MAX;

/// With a longer queue, a proposal that has waited this long is refused, because work done after the caller's
/// timeout is wasted. Half of the caller's timeout for one attempt.
pub const PROPOSAL_WAITS_MAX: Duration = Duration::from_millis(500);

/// Proposals, and likewise reads, that a follower forwards at a time. The rest of its connection is for renewals.
pub(crate) const FORWARDED_MAX: usize = REQUESTS_PER_CONNECTION_MAX / 4;

/// Bytes of key writes that a follower forwards at a time. A renewal may have to wait behind them on the connection.
pub(crate) const FORWARDED_KEY_BYTES: usize = 2 * COMMAND_BYTES_MAX;

/// The least that a key write counts for, so that a quarter of the forwarded proposals is left for other commands.
pub(crate) const FORWARDED_KEY_BYTES_MIN: usize = FORWARDED_KEY_BYTES / (FORWARDED_MAX * 3 / 4);

/// Entries proposed and not yet applied. Two: one is written while the next one is gathered.
pub const BATCHES_IN_FLIGHT_MAX: usize = 2;

/// How long a batch keeps gathering while another one is in flight. Where commits take longer, the two overlap.
pub(crate) const BATCH_LINGER: Duration = Duration::from_millis(2);

/// How long a deposed leader waits for the results of its proposals. The core may never deliver them, because they
/// depend on the new leader's entries.
pub const DEPOSED_RESULTS_TIMEOUT: Duration = Duration::from_secs(1);

/// Size of one chunk of a snapshot transfer, in bytes.
pub const SNAPSHOT_CHUNK_BYTES: usize = 1 << 20;

/// A snapshot is synced after each this many bytes. One large sync would hold up those of the log.
pub(crate) const SNAPSHOT_SYNC_BYTES: usize = 8 << 20;

/// Bytes of a snapshot that the slowest node installs in a second. A sender that times out resends the whole snapshot.
pub(crate) const SNAPSHOT_INSTALL_BYTES_PER_SECOND: u64 = 1 << 20;

/// The shortest timeout for a chunk of a snapshot, which the receiver syncs before it responds.
pub(crate) const SNAPSHOT_CHUNK_TIMEOUT_MIN: Duration = Duration::from_secs(5);

/// Renewals that wait for one confirmation round.
pub const RENEWALS_WAITING_MAX: usize = 262_144;

/// Sessions whose last renewal a voter tracks individually and reports with its vote. Beyond it, the oldest share
/// one timestamp.
pub const TRACKED_SESSIONS_MAX: usize = 16_384;

/// Sessions listed in one confirmation round, to keep the request small. Beyond it, the round counts for all
/// sessions.
pub const ROUND_SESSIONS_MAX: usize = 4_096;

/// The silence after which a confirmation round fails on a LAN. A distant voter gets a few round trips more.
///
/// With one of three voters down, a round depends on a single connection, so it must outlast a lost packet. It is no
/// longer than a renewal's own timeout at the default TTL.
pub const CONFIRM_TIMEOUT: Duration = Duration::from_millis(750);

/// After this much silence (six missed pings), another process may take over a node's ID.
pub const SILENT_MAX: Duration = Duration::from_secs(3);

/// Messages from a process can arrive this long after it exits, so they do not prove that it is alive.
pub const IN_TRANSIT_MAX: Duration = Duration::from_secs(1);

/// The default lifetime of a machine's certificate.
pub const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(30 * 86_400);

/// A machine whose clock differs from the node's by more than this cannot enrol.
pub const ENROL_SKEW_MAX: Duration = Duration::from_secs(300);

/// How often a node checks its certificate files and the cluster's TLS policy.
pub const CERTIFICATE_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// A plaintext caller is listed for this long after its last request, or for its session's TTL if that is longer.
pub const PLAINTEXT_LISTED_FOR: Duration = Duration::from_secs(5);

/// The longest interval between plaintext health checks or scrapes that a node recognizes as periodic.
pub const PROBE_INTERVAL_MAX: Duration = Duration::from_secs(300);

/// Free space below which proposals are refused, in bytes: enough for four segments, so that the log can always write
/// the entries that a quorum has already committed.
pub const FREE_BYTES_MIN: u64 = 4 * SEGMENT_BYTES;

/// Log bytes that trigger a snapshot; half the size of the last snapshot applies if that is more. A restarted node may
/// have to replay all of them: 80,000 small commands, or two seconds of CPU time.
pub const SNAPSHOT_AFTER_BYTES: u64 = 16 << 20;

/// Entries in one append.
pub const APPEND_ENTRIES_MAX: u64 = 1_024;

/// Entries kept behind a snapshot, so that a follower that was away briefly needs no snapshot.
pub const ENTRIES_KEPT: u64 = 10_000;

/// While a node catches up from a snapshot, the log may grow to this multiple of its usual size or of the
/// snapshot's.
pub const HELD_FOR_SNAPSHOTS: u64 = 4;

/// Log bytes kept behind a snapshot, whatever the number of entries: the log is purged by size.
pub const LOG_BYTES_KEPT: u64 = 64 << 20;

/// Interval at which changed acknowledged indexes are distributed and persisted. A full outage can lose this much
/// of them.
pub const PEER_ACKS_INTERVAL: Duration = Duration::from_secs(5);

/// Largest file of acknowledged indexes, in bytes. It holds one index per node.
pub const PEER_ACKS_BYTES_MAX: usize = 64 << 10;

/// The most bytes of keys and history that a Raft node keeps in its state store. A larger state loads faster from a
/// snapshot, and with less memory.
pub(crate) const STORE_KEY_BYTES_MAX: u64 = 32 << 20;

/// Snapshots kept on disk, unless it is low on space.
pub const SNAPSHOTS_KEPT: usize = 2;

/// The shortest time for which changes are gathered before they are written to the state store.
pub const STORE_DELAY_MIN: Duration = Duration::from_millis(500);

/// The time for which each changed record delays that write: about 100 times the CPU time that the record costs.
pub(crate) const STORE_DELAY_PER_RECORD: Duration = Duration::from_millis(1);

/// Bytes of keys and values that delay that write as much as one record.
pub(crate) const STORE_BYTES_PER_RECORD: u64 = 1 << 10;

/// The longest delay of that write. Snapshots, not the store, bound the replay after a crash.
pub(crate) const STORE_DELAY_MAX: Duration = Duration::from_secs(60);

/// How often the planners see a state in which only leases, sessions and keys have changed.
pub(crate) const LEASE_CHANGES_INTERVAL: Duration = Duration::from_millis(100);

/// Records in one sled batch. sled retains every page that a batch replaces until the batch ends: one page of 10 KB for
/// each record, so 5 MB in all.
pub const STORE_BATCH_RECORDS: usize = 512;

/// A batch of sled also ends after this many bytes.
pub(crate) const STORE_BATCH_BYTES: usize = 4 << 20;

/// Changed records whose keys are tracked for the next write. Beyond it, the writer compares the two states.
pub const STORE_BACKLOG_RECORDS_MAX: usize = 16_384;

/// Size of sled's page cache, in on-disk bytes; in memory the pages are a few times larger. The store is read only at
/// startup, so the cache needs to hold only the recently written pages.
pub const SLED_CACHE_BYTES: u64 = 8 << 20;

/// Largest value in sled, in bytes. Larger ones leak space there.
pub const SLED_VALUE_BYTES_MAX: usize = 32 << 10;

/// How long opening a store is retried. A store that this process has just closed may still hold its lock.
pub const SLED_LOCK_WITHIN: Duration = Duration::from_secs(5);

/// The interval between those attempts.
pub const SLED_LOCK_RETRY: Duration = Duration::from_millis(5);

/// Largest encoded record of the state, in bytes: a lease with the most waiters, each with the most metadata, in
/// one-letter entries. Any state that can be committed must be readable from a snapshot.
pub const STATE_RECORD_BYTES_MAX: usize = 64 << 20;

/// A leader that was not scheduled for longer than this has stalled, and extends its deadlines (rule R6).
pub const LEADER_STALL_THRESHOLD: Duration = Duration::from_millis(100);

/// The shortest time between two warnings of a stalled leader, or of a stalled disk.
pub(crate) const STALL_WARNING_INTERVAL: Duration = Duration::from_secs(300);

/// A leader yields once its disk has stalled for longer than both this and the election timeout. Busy disks have
/// shorter stalls, and on a shared disk no other node would do better.
pub const DISK_WAIT_MIN: Duration = Duration::from_secs(1);

/// Interval at which a leader that should not lead, such as one with a nearly full disk, tries to transfer leadership.
pub const LEADER_TRANSFER_INTERVAL: Duration = Duration::from_secs(5);

/// After this long without a leader, which is longer than an election, a node checks whether it was removed.
pub const REMOVED_AFTER: Duration = Duration::from_secs(2);

/// Interval at which the leader requests the status of every node.
pub const NODE_STATUS_INTERVAL: Duration = Duration::from_millis(250);

/// A starting node logs the peers that it waits for after this long. Until then, they may be starting too.
pub const PEER_WAIT_LOGGED_AFTER: Duration = Duration::from_secs(10);

/// The leader logs a node as unreachable, once, after this much silence. Shorter pauses are normal on a busy
/// machine.
pub const MISSED_AFTER: Duration = Duration::from_secs(1);

/// A standby replaces a voter that has refused connections for the voter silence timeout divided by this. A restart
/// takes less.
pub const GONE_SHARE: u32 = 6;

/// After an outage, a node must be reachable for the voter silence timeout divided by this before it votes again.
pub const STEADY_SHARE: u32 = 3;

/// Pending agent queries per node. They come from operators, not programs, so they are few.
pub const AGENT_QUERIES_MAX: usize = 64;

/// Duration of an agent's long poll for queries. The empty response lets the agent detect a lost node.
pub const AGENT_QUERY_POLL: Duration = Duration::from_secs(3);

/// Timeout of an agent query. Longer than [`AGENT_QUERY_POLL`], because the agent may be polling a lost node.
pub const AGENT_QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// How long an agent waits for an action before it reports it as pending. Well below [`AGENT_QUERY_TIMEOUT`].
pub const ACTION_POLL: Duration = Duration::from_secs(2);

/// After this long without a successful poll, both sides give up an action. It allows for two lost polls.
pub const ACTION_ABANDONED_AFTER: Duration = Duration::from_secs(15);

/// Server logs in one query result, in bytes: about two thousand lines, too little to delay other responses.
pub const SERVER_LOG_BYTES_MAX: usize = 256 << 10;

/// With fewer free inodes a disk counts as full: segments, snapshots and packs of content are new files.
pub const FREE_INODES_MIN: u64 = 16;

/// How often a node compares the digest of its state with those of the voters.
pub(crate) const DIGEST_COMPARE_INTERVAL: Duration = Duration::from_secs(1);

/// Entries whose digests are kept, 16 bytes each: several comparisons' worth at the highest rate of commits.
pub(crate) const DIGESTS_KEPT: usize = 32_768;

/// Comparisons that must find a difference and no majority before a node suspends service. One slow voter is not
/// enough.
pub(crate) const DISPUTES_MAX: u32 = 5;

/// How long an embedded node waits for sled to close. sled's last flush has no timeout of its own.
pub const SLED_CLOSE_WITHIN: Duration = Duration::from_secs(10);

/// Syncs from which `status` computes the 99th percentile. An idle node does not sync, so the window is not a time.
pub(crate) const RECENT_SYNCS: usize = 256;

/// How often a node verifies its newest snapshot, if no transfer has failed.
pub(crate) const SNAPSHOT_VERIFY_INTERVAL: Duration = Duration::from_secs(3_600);

/// A leader whose syncs take less than this keeps leading, however fast its followers are.
pub(crate) const OUTPACED_SYNC_MIN: Duration = Duration::from_millis(50);

/// A follower outpaces its leader if the leader's sync takes this many times as long as the follower's round trip.
pub(crate) const OUTPACED_FACTOR: u32 = 4;

/// The appends in a row that a follower must outpace. One stall of a busy disk delays fewer.
pub(crate) const OUTPACED_APPENDS: u32 = 5;

/// How often a node syncs its data directory, so that an idle node notices a stalled disk too.
pub(crate) const DISK_PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// A disk is reported as stalled once a write has waited for this long.
pub(crate) const DISK_STALLED_AFTER: Duration = Duration::from_secs(2);

/// A disk is reported as slow after [`SLOW_SYNCS`] syncs in a row of this length.
pub(crate) const SLOW_SYNC: Duration = Duration::from_millis(500);

/// See [`SLOW_SYNC`].
pub(crate) const SLOW_SYNCS: u32 = 3;

/// How long that report lasts without another sync.
pub(crate) const SLOW_REPORT_TTL: Duration = Duration::from_secs(60);

/// The usual size of a value in sled, in bytes. A page has up to 16 values, and sled keeps a page of more than 128 KiB
/// in a file of its own, which it may never delete.
pub(crate) const SLED_CHUNK_BYTES: usize = 4 << 10;

/// The state store is rewritten once its files exceed this multiple of its content, plus [`STORE_SLACK_BYTES`]. A store
/// that was just written takes up to twice its content.
pub(crate) const STORE_WASTE_FACTOR: u64 = 4;

/// See [`STORE_WASTE_FACTOR`].
pub(crate) const STORE_SLACK_BYTES: u64 = 32 << 20;

/// The shortest interval between two measurements of the state store's files.
pub(crate) const STORE_MEASURE_INTERVAL: Duration = Duration::from_secs(10);

/// Damaged state stores that are kept for inspection.
pub(crate) const DAMAGED_STORES_KEPT: usize = 2;
