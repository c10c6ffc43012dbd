//! The limits of the key-value store. `apply` uses most of them, so a change needs a new feature level.

use std::ops::RangeInclusive;

/// Conditions or operations in one list of a transaction, as in etcd. A nested one gets what its parents leave.
pub const TXN_OPS_MAX: usize = 128;

/// Levels of a transaction. Each takes three of a document's 32 levels.
pub const TXN_DEPTH_MAX: usize = 8;

/// Conditions and operations in all lists of a transaction. The check for duplicates is quadratic.
pub(crate) const TXN_PARTS_MAX: usize = 4_096;

/// Keys that the ranges of one transaction return together: all that the default quota allows.
pub(crate) const RESULT_KEYS_MAX: usize = 1 << 20;

/// Keys that the conditions of one transaction may visit together. Every node applies it, and later entries wait.
pub(crate) const COMPARED_KEYS_MAX: usize = 1 << 20;

/// Records that one search for changes visits before it returns, so that a watcher holds no thread for long.
pub(crate) const CHANGES_SCANNED_MAX: usize = 4_096;

/// Leases of keys: half of the sessions, so that agents can always open theirs.
pub const KEY_LEASES_MAX: usize = super::SESSIONS_MAX / 2;

/// Further leases, for tokens with fewer than [`RESERVE_THRESHOLD_LEASES`], so that one token cannot starve the others.
pub(crate) const RESERVED_LEASES: usize = 10_000;
pub(crate) const RESERVE_THRESHOLD_LEASES: usize = 500;

/// The TTLs of key leases, as in etcd. A shorter TTL is raised.
pub const KEY_TTL_SECONDS: RangeInclusive<i64> = 2..=9_000_000_000;

/// The keys and values of one request, in bytes, as in etcd.
pub const REQUEST_BYTES_MAX: usize = 1_536 << 10;

/// A token whose prefixes hold at most this many bytes may exceed the quota, by the quota divided by [`RESERVE_SHARE`].
pub(crate) const RESERVE_THRESHOLD_BYTES: u64 = 256 << 10;
pub(crate) const RESERVE_SHARE: u64 = 16;

/// The memory that a record and its index entries take beside the key and the value, in bytes.
pub const RECORD_OVERHEAD_BYTES: u64 = 256;

/// The default limit on the current keys, in bytes. Every node keeps them in memory.
pub const QUOTA_BYTES: u64 = 256 << 20;

/// The largest quota, in bytes, which is etcd's default. A node reads all keys when it starts.
pub const QUOTA_BYTES_MAX: u64 = 2 << 30;

/// The default of `key_history_bytes`: the size of old versions and tombstones beyond which revisions are compacted.
pub(crate) const HISTORY_BYTES_DEFAULT: u64 = 32 << 20;

/// The default of `key_history_revisions`. A client that makes 100 writes a second fills it in over five minutes,
/// which is how often Kubernetes compacts.
pub(crate) const HISTORY_REVISIONS_DEFAULT: u64 = 32_000;

/// The values of `key_history_bytes`. The least holds a few of the largest values.
pub(crate) const HISTORY_BYTES_RANGE: RangeInclusive<u64> = 4 << 20..=QUOTA_BYTES_MAX;

/// The values of `key_history_revisions`. With fewer, watchers could not follow a burst of writes.
pub(crate) const HISTORY_REVISIONS_RANGE: RangeInclusive<u64> = 1_000..=10_000_000;

/// The default of `key_history_bytes` in a cluster that was created below feature level 28.
pub const HISTORY_BYTES_MAX: u64 = 64 << 20;

/// The default of `key_history_revisions` in such a cluster.
pub const HISTORY_REVISIONS_MAX: i64 = 100_000;

/// How long the records of a transaction stay in memory, in milliseconds of cluster time: longer than a proposal takes.
pub(crate) const SETTLED_AFTER_MS: u64 = 15_000;

/// Bytes of later puts that end this wait early, so that memory stays bounded at any rate of writes. It does not follow
/// `key_history_bytes`, because a node needs the same time for a result whatever the limit.
pub(crate) const SETTLED_AFTER_BYTES: u64 = HISTORY_BYTES_MAX / 2;

/// Compacted records that any command may free. A full log entry then spends under 100 ms on it.
pub(crate) const SWEPT_PER_COMMAND: u64 = 8;

/// Records that one `KvCommand::Sweep` may free.
pub(crate) const SWEPT_PER_REQUEST: u64 = 8_000;

/// The highest revision that an import may set. It leaves room for all later writes and restores.
pub(crate) const IMPORTED_REVISION_MAX: i64 = 1 << 62;

/// Prefixes in one config policy. Each poll of a member visits them all.
pub(crate) const TEMPLATE_PREFIXES_MAX: usize = 64;

/// Bytes of the keys that one member reads for one set, as the quota counts them. Each change sends them all again.
pub(crate) const TEMPLATE_BYTES_MAX: u64 = 2 << 20;

/// The same for a preview, which gets every key that the policy names.
pub(crate) const PREVIEW_BYTES_MAX: u64 = 16 << 20;
