//! The sizes, counts and timeouts of one node's etcd port, each with its reason.

use std::time::Duration;

/// The port also uses at most three quarters of the process's file descriptors, and fewer while other ports need theirs.
pub const CONNECTIONS_MAX: usize = 1 << 20;

/// Connections that wait to be accepted.
pub(crate) const ACCEPT_BACKLOG: i32 = 8_192;

/// Unary calls in progress. Each takes a few KiB.
pub const CALLS_MAX: usize = 16_384;

/// Watch streams with the calls that wait for a lock, and separately keepalive streams, so that those cannot make a lease
/// expire.
pub const STREAMS_MAX: usize = 16_384;

/// Watchers of all streams.
pub const WATCHERS_MAX: usize = 65_536;

/// A watcher counts once more for this many bytes of its range, which bounds the memory of long keys.
pub(crate) const WATCHER_BYTES: usize = 512;

/// A request in protobuf must fit one command. In JSON it may be twice as long.
pub const REQUEST_BYTES_MAX: usize = leaseward_state::kv::REQUEST_BYTES_MAX;

/// Comparisons and operations of a transaction and all nested ones. Two bytes of input can decode to [`ITEM_BYTES`].
pub const ITEMS_MAX: usize = 4_096;

/// The memory of one decoded operation, without its keys and values.
pub const ITEM_BYTES: usize = 256;

/// A request up to this size takes nothing from [`REQUESTS_BYTES_MAX`], so uploads cannot crowd out a lock.
pub(crate) const SMALL_REQUEST_BYTES: usize = 4 << 10;

/// Larger requests in progress. They cannot wait for memory: unread data would block their whole connection.
pub const REQUESTS_BYTES_MAX: usize = 64 << 20;

/// A write or a response up to this size never queues behind larger ones.
pub(crate) const SMALL_BYTES: usize = 16 << 10;

/// Small responses that clients have not received yet.
pub const SMALL_RESPONSES_BYTES_MAX: usize = 32 << 20;

/// The same for larger responses. One that exceeds this size is sent alone.
pub const LARGE_RESPONSES_BYTES_MAX: usize = 64 << 20;

/// Proposed writes, for small and large ones each. Agents' commands and renewals wait behind these bytes.
pub(crate) const WRITES_BYTES_MAX: usize = 2 << 20;

/// The least that a write counts for. It leaves agents over a third of the proposals that a follower may forward.
pub(crate) const WRITE_BYTES_MIN: usize = 4 << 10;

/// Leases in one renewal. A confirmation round can still name the sessions of several nodes (rule R4).
pub(crate) const RENEWALS_MAX: usize = 512;

/// Larger responses are encoded on a blocking thread, where they delay no other task.
pub(crate) const INLINE_BYTES_MAX: usize = 256 << 10;

/// Likewise for reads of more keys. Shorter ones do not queue behind them.
pub(crate) const INLINE_KEYS_MAX: usize = 256;

/// A watch stream sends events in batches of about this size, or of what it finds in [`BATCH_TIME_MAX`].
pub(crate) const BATCH_BYTES: usize = 64 << 10;

/// The frames of one request's headers. A larger block closes the connection.
pub(crate) const HEADER_BLOCK_BYTES_MAX: usize = 64 << 10;
pub(crate) const BATCH_TIME_MAX: Duration = Duration::from_millis(2);

/// The size of a revision's parts, for a watcher that accepts fragments. gRPC clients accept 4 MiB by default.
pub(crate) const FRAGMENT_BYTES: usize = 1 << 20;

/// How long a call waits for a permit, or retries for a leader.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The pause between those attempts.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// How long a unary request may take to arrive, and its response to find memory.
pub(crate) const TRANSFER_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a refusal waits for the rest of its request.
pub(crate) const DISCARD_TIMEOUT: Duration = Duration::from_millis(200);

/// A client that holds up memory for this long, plus a second for each [`SLOW_BYTES_PER_SECOND`], loses its connection
/// when another needs that memory.
pub(crate) const STALLED_AFTER: Duration = Duration::from_secs(3);
pub(crate) const SLOW_BYTES_PER_SECOND: usize = 8 << 20;

/// How often the port checks for a lost leader, revoked tokens and stalled clients.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// A node that has had a read confirmed this recently has a leader, even without other messages from it.
pub(crate) const READ_CONFIRMATION_TTL: Duration = Duration::from_secs(1);

/// How long a node that finds itself cut off keeps its connections. It is etcd's timeout for a request.
pub(crate) const DISCONNECT_AFTER: Duration = Duration::from_secs(7);

/// etcd's interval of progress notifications.
pub(crate) const PROGRESS_INTERVAL: Duration = Duration::from_secs(600);

/// The silence after which TCP probes a client, and the interval of the probes. They free a dead machine's watchers.
pub(crate) const PROBE_INTERVAL: Duration = Duration::from_secs(15);

/// How long calls in progress may take to finish at a shutdown.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
