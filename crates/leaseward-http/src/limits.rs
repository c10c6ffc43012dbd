//! The API's limits and defaults, each with its unit and rationale.

use std::time::Duration;

/// How long a node waits for a reading of the leader's clock. The leader has just confirmed a read.
pub(crate) const LEADER_CLOCK_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a server must stay up before the operation that started it is done. A wrong command or config ends sooner.
pub const STABLE_FOR: Duration = Duration::from_secs(3);

/// How long a move waits for the machines' first checks. Half of the command line's default timeout.
pub(crate) const FIRST_CHECK_WAIT: Duration = Duration::from_secs(5);

/// Maximum size of a JSON body, in bytes: four times the largest server spec.
pub const BODY_BYTES_MAX: usize = 256 << 10;

/// Maximum size of a list of digests, in bytes: about 60,000 digests.
pub const DIGEST_LIST_BYTES_MAX: usize = 4 << 20;

/// Maximum size of a blob, in bytes. Matches the content store's limit.
pub const BLOB_BYTES_MAX: usize = leaseward_sync::limits::BLOB_BYTES_MAX;

/// Maximum size of a batch of blob frames, in bytes: one of the largest, or many small ones.
pub const FRAMES_BYTES_MAX: usize = leaseward_sync::format::frame::FRAME_BYTES_MAX + (1 << 20);

/// Maximum concurrent signature and patch requests. Each uses a few megabytes, or the memory of two parsed manifests.
pub const PATCHES_AT_ONCE: usize = 2;

/// Maximum size, in bytes, of a patch's blobs for which compression is deferred. A larger patch may be one of hundreds,
/// and their commit would have to compress them all.
pub const PATCHED_PLAIN_BYTES_MAX: usize = 1 << 20;

/// Bytes of inline deltas that one set's retained versions may occupy in each voter's memory and snapshots. Beyond
/// this, versions are replicated out of band, however small.
pub const DELTAS_KEPT_BYTES_MAX: usize = 8 << 20;

/// Maximum retries of a publish or config policy update that loses a race with another writer.
pub const PUBLISH_TRIES: u64 = 8;

/// Default number of items per page.
pub const PAGE_DEFAULT: usize = 200;

/// Maximum number of items per page: about one megabyte.
pub const PAGE_MAX: usize = 1_000;

/// Number of states cached for paginated lists. States share structure, so an old one costs only what has changed
/// since.
pub const LISTS_KEPT: usize = 32;

/// Maximum number of sessions in one renewal request.
pub const RENEWALS_MAX: usize = 4_096;

/// Maximum duration of a long poll. Proxies rarely wait longer.
pub const WAIT_MAX: Duration = Duration::from_secs(600);

/// Default time limit of a command that runs in a server's context.
pub const ACTION_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a read waits for the leader to report remaining times. The response omits them after that.
pub(crate) const REMAINING_TIMEOUT: Duration = Duration::from_secs(1);

/// The same for a stale read, which must stay prompt without a leader.
pub(crate) const STALE_REMAINING_TIMEOUT: Duration = Duration::from_millis(300);

/// Added to [`WAIT_MAX`] to give the timeout of a request that sets none.
pub const REQUEST_WITHIN: Duration = Duration::from_secs(30);

/// Interval between keepalive comments on an idle stream.
pub const STREAM_COMMENT: Duration = Duration::from_secs(10);

/// Interval at which event streams and long polls check that this node is still current.
pub const STREAM_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// When its state is older than this, a node must refresh it or end its event streams and long polls.
pub const STREAM_BEHIND_MAX: Duration = Duration::from_secs(3);

/// Number of events that a stream reads from the state in one batch.
pub const STREAM_EVENTS_AT_ONCE: usize = 256;

/// Minimum interval between messages of a revision stream. Each one makes the client read everything again.
pub const REVISION_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// Age of a version at which a node that lacks its content is reported. A commit needs the content on a quorum only.
pub const CONTENT_LATE_AFTER: Duration = Duration::from_secs(10);

/// Pause between two updates of the event counters. The event history lasts this long at 100,000 events a second.
pub(crate) const COUNT_EVENTS_INTERVAL: Duration = Duration::from_millis(100);

/// Timeout of the read behind the cluster status, after which local state is shown instead.
pub const STATUS_READ_WITHIN: Duration = Duration::from_secs(2);

/// Time without contact after which status routes report no leader. Longer than any election.
pub const LEADER_SILENT_MAX: Duration = Duration::from_secs(5);

/// Time that a newly started node waits to learn of access tokens before it serves a read from local state. Short,
/// because without a quorum operators need that state and query it repeatedly.
pub const FIRST_READ_TIMEOUT: Duration = Duration::from_secs(1);

/// Default time to live of a session, in milliseconds.
pub const TTL_MS_DEFAULT: u64 = 3_000;

/// Maximum number of events, and of failures, in an explanation, so that it fits on one screen.
pub const EXPLAINED_EVENTS: usize = 5;

/// Maximum size of a rejection message from the router, in bytes.
pub const REFUSAL_BYTES_MAX: usize = 4_096;

/// Maximum length of an `Idempotency-Key`, in bytes: ample for a UUID.
pub const KEY_BYTES_MAX: usize = 256;

/// Default number of server log lines.
pub const LOG_LINES_DEFAULT: u32 = 200;

/// Maximum number of API connections; lower if the open file limit is low. Each event stream uses one.
pub const CONNECTIONS_MAX: usize = 16_384;

/// The default lifetime of a join token.
pub const JOIN_TOKEN_TTL: Duration = leaseward_core::internal::JOIN_TOKEN_TTL;

/// How long a stopping server waits for requests in progress. Event streams never finish by themselves.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// For how long a successful readiness check serves further probes.
pub(crate) const READINESS_TTL: Duration = Duration::from_secs(1);

/// Instances whose logs one response may contain, at up to 256 KiB each.
pub(crate) const LOGGED_INSTANCES_MAX: usize = 16;

/// Maximum size of a body with keys and values, in bytes: the largest command in base64, with room to spare.
pub(crate) const KV_BODY_BYTES_MAX: usize = 3 << 20;

/// Bytes of keys after which a page of a list ends, because one key can be as large as a command.
pub(crate) const KV_PAGE_BYTES: usize = 1 << 20;

/// Keys that one page of a search visits, so that it does not hold up other requests.
pub(crate) const KV_PAGE_VISITS: usize = 20_000;

/// Maximum size of one spec file, in bytes: four times the largest spec.
pub(crate) const SPEC_TEXT_BYTES_MAX: usize = 256 << 10;

/// Maximum lines, keys and values of a spec file, counted by their separators. Parsing takes up to 500 bytes for each.
pub(crate) const SPEC_SEPARATORS_MAX: usize = 32_768;

/// The values that any JSON body may have. A parsed value takes far more memory than the two bytes of `1,`.
pub(crate) const JSON_VALUES_BASE: usize = 16_384;

/// A body may have one more value for every so many bytes.
pub(crate) const JSON_BYTES_PER_VALUE: usize = 12;

/// The errors after which a spec folder is not checked further.
pub(crate) const APPLY_ERRORS_MAX: usize = 1_000;

/// Maximum size of the changes of a spec folder, in bytes: thousands of commented specs.
pub(crate) const APPLY_BYTES_MAX: usize = 16 << 20;

/// A transaction takes no further spec once its files have this many bytes: a quarter of the largest command.
pub(crate) const APPLY_ROUND_BYTES: usize = 256 << 10;

/// The time that each comparison with hidden values takes at least, because it can confirm a guess.
pub(crate) const COMPARISON_PAUSE: Duration = Duration::from_millis(100);

/// How long a new spec waits for another server to release one of its addresses. An agent needs milliseconds.
pub(crate) const ADDRESS_RELEASE_WAIT: Duration = Duration::from_secs(2);

/// How often that wait looks at the state.
pub(crate) const ADDRESS_RELEASE_POLL: Duration = Duration::from_millis(20);
