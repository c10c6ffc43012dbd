//! The limits and timeouts of this crate, each with its unit and reason.

use std::time::Duration;

/// Largest frame on a control connection, in bytes.
pub const FRAME_BYTES_MAX: usize = 8 << 20;

/// Largest frame on a bulk connection, in bytes: a blob, or a chunk of a snapshot.
pub const BULK_FRAME_BYTES_MAX: usize = 20 << 20;

/// Largest append or forwarded proposal that shares a connection with heartbeats, in bytes: 130 ms at 1 Mbit/s.
pub const SHARED_ENTRY_BYTES_MAX: usize = 16 << 10;

/// Largest frame before the peer has identified itself, in bytes.
pub const HELLO_BYTES_MAX: usize = 4 << 10;

/// Requests of one connection that are handled concurrently.
pub const REQUESTS_PER_CONNECTION_MAX: usize = 4_096;

/// Bytes of requests in progress on one connection: the largest frame plus headroom. Further requests stay in the
/// socket.
pub const REQUESTS_BYTES_MAX: usize = 32 << 20;

/// Largest request of a client that is not content or a flat list, in bytes: the largest command, with room to spare.
pub(crate) const STRUCTURED_REQUEST_BYTES_MAX: usize = 2 << 20;

/// Largest request that counts as small, in bytes: renewals, reads and most commands.
pub const SMALL_REQUEST_BYTES_MAX: usize = 64 << 10;

/// Bytes of small requests in progress for all clients of a node: a million renewals.
pub const CLIENTS_SMALL_REQUESTS_BYTES_MAX: usize = 64 << 20;

/// Bytes of larger requests in progress for all clients of a node. Peers are few, and are not counted.
pub const CLIENTS_LARGE_REQUESTS_BYTES_MAX: usize = 64 << 20;

/// A client that stalls this long within a request is disconnected, because it holds budget that others need.
pub const REQUEST_STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Connections of clients that one node serves: half of 10,000 members, and a content connection from each of them.
pub const CLIENTS_MAX: usize = 16_384;

/// Connections that one node accepts. The last ones are reserved for nodes, so that clients cannot lock them out.
pub const CONNECTIONS_MAX: usize = CLIENTS_MAX + 2_048;

/// Connections that wait to be accepted. The members of a lost voter all reconnect at once. The kernel lowers it to
/// `net.core.somaxconn`.
pub(crate) const ACCEPT_BACKLOG: i32 = 8_192;

/// Frames that wait to be written on one connection.
pub const FRAMES_WAITING_MAX: usize = 1_024;

/// The bytes that may wait to be sent: the largest frame plus headroom. It bounds the memory that a slow or stalled
/// reader can take.
pub const FRAMES_WAITING_BYTES_MAX: usize = 32 << 20;

/// Concurrent content requests per connection, each with a response of up to one frame. Enough to saturate a link;
/// the waiting requests are small.
pub const CONTENT_REQUESTS_MAX: usize = 8;

/// Content reads that a node works on for all its clients together. Each may need a blocking thread.
pub(crate) const CLIENT_READS_MAX: usize = 64;

/// A further content read is refused after it has waited this long, well before its client gives up on the node.
pub(crate) const CLIENT_READ_WAITS_MAX: Duration = Duration::from_secs(2);

/// The retry hint of a refused request, in milliseconds. An unused connection has become replaceable by then.
pub(crate) const BUSY_RETRY_MS: u32 = 1_000;

/// Timeout of a new TCP connection: a round trip by satellite, a full queue and a lost packet.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// A request waits this long for a host to accept a connection, plus the `ROUND_TRIPS_ALLOWED` that are known. The
/// attempt continues without it, and sends another SYN at this interval, which is sooner than the kernel would.
pub const CONNECT_WAIT: Duration = Duration::from_millis(500);

/// The measured round trips that a timeout adds for the network: those of a TLS connection and a request, or of a
/// request with two retransmissions.
pub(crate) const ROUND_TRIPS_ALLOWED: u32 = 4;

/// A longer round trip counts as this long, so that a hung peer cannot extend every timeout.
pub(crate) const ROUND_TRIP_MAX: Duration = Duration::from_secs(2);

/// An upload has no timeout while its connection carries this many bytes per second. Pings alone are far below it.
pub(crate) const UPLOAD_BYTES_PER_SECOND_MIN: u64 = 1 << 10;

/// How long a new connection waits for DNS before it uses a name's last known address. An election may be waiting.
pub(crate) const RESOLVE_TIMEOUT: Duration = Duration::from_millis(20);

/// The shortest interval between background lookups of a name that has never resolved.
pub(crate) const PREFETCH_INTERVAL: Duration = Duration::from_secs(5);

/// Host names whose addresses a process keeps: far more than a cluster has nodes.
pub(crate) const HOST_NAMES_MAX: usize = 1_024;

/// Idle time before the first TCP keepalive probe, and the interval between probes.
pub const TCP_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// Unanswered TCP keepalive probes that close a connection.
pub const TCP_KEEPALIVE_PROBES: u32 = 4;

/// `TCP_USER_TIMEOUT`: closes connections to a machine that lost power and so sends no reset.
pub const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(5);

/// Interval between pings on each connection that a node opens to a peer.
pub const PEER_PING_INTERVAL: Duration = Duration::from_millis(500);

/// Silence during a request after which the node is pinged: one round trip around the world.
pub const PING_AFTER_IDLE: Duration = Duration::from_millis(300);

/// Timeout of that ping on a LAN, after which the caller tries another node. Together with the silence before it, one
/// second.
pub const SILENT_AFTER: Duration = Duration::from_millis(700);

/// Assumed minimum send rate, in bytes per millisecond (1 Mbit/s). Extends the timeout of a ping behind a large
/// request.
pub const SEND_BYTES_PER_MS_MIN: u64 = 125;

/// Timeout of each step of the handshake on a LAN, in which the other side identifies itself.
pub const HELLO_TIMEOUT: Duration = Duration::from_secs(2);

/// Certificates are valid from this long before they are issued, which tolerates a clock in the wrong time zone.
pub const CERTIFICATE_BACKDATE: Duration = Duration::from_secs(86_400);

/// The lifetime of a generated CA.
pub const CA_LIFETIME: Duration = Duration::from_secs(3_650 * 86_400);

/// CA certificates that are imported from one file, and the rotations that a client's CA file survives.
pub const CA_CHAIN_MAX: usize = 4;

/// CA certificates in a chain: an intermediate and its bridge for each rotation, the first CA and a root.
#[cfg(feature = "server")]
pub(crate) const ROTATED_CHAIN_MAX: usize = 2 * CA_CHAIN_MAX + 2;

/// How often a node with a new address announces it. Peers use an announcement for five times as long.
pub const ADDRESS_ANNOUNCE_INTERVAL: Duration = Duration::from_secs(1);

/// Timeout of a vote request. It covers two consecutive disk syncs: the candidate's and the voter's.
pub const VOTE_WITHIN: Duration = Duration::from_secs(3);

/// A connection is closed after this long without a request in progress or a byte of a response.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// How much longer an agent's long poll waits on the connection of its renewals. It bounds how long a node keeps the
/// connection of a machine that has lost power.
pub const IDLE_POLL_WAIT: Duration = Duration::from_secs(50);

/// At the connection limit, a connection that sent a request this recently is closed only after those that never did.
pub(crate) const RECENTLY_USED: Duration = Duration::from_secs(1);
