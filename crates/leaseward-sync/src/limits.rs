//! The limits and timing constants of config sync, with their units and reasons.

use std::time::Duration;

/// How often a thread that waits for a blob checks whether the blob is still needed.
pub(crate) const BLOB_WAIT_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Timeout for each chunk that is fetched during the build because there was no space to prefetch it.
pub(crate) const LATE_FETCH_TIMEOUT: Duration = Duration::from_secs(30);

/// Timeout for fetching content for a rollback. Short, because a version whose reload failed is live meanwhile.
pub const ROLLBACK_FETCH_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum uncompressed size of a blob, in bytes. Only manifests approach it, at about 120,000 paths.
pub const BLOB_BYTES_MAX: usize = 16 << 20;

/// Minimum chunk size in bytes, except for a file's last chunk.
pub const CHUNK_BYTES_MIN: usize = 16 << 10;

/// Target chunk size in bytes: small enough to keep edits cheap, large enough to compress well.
pub const CHUNK_BYTES_TARGET: usize = 64 << 10;

/// Maximum chunk size in bytes. A file up to this size is one chunk.
pub const CHUNK_BYTES_MAX: usize = 256 << 10;

/// zstd level for blobs. Publishers wait for it, the next level takes twice as long to save a few percent, and repeated
/// transfers use deltas.
pub const BLOB_ZSTD_LEVEL: i32 = 1;

/// zstd level for deltas, which are encoded once and sent to all members. Large deltas use the blob level, because
/// latency matters and their savings come from long matches.
pub const DELTA_ZSTD_LEVEL: i32 = 3;

/// A delta is large if its input and reference exceed this many bytes. The level's tables cover a few hundred
/// kilobytes.
pub(crate) const DELTA_LARGE_BYTES: usize = 256 << 10;

/// Maximum reference size, in bytes, that is indexed in one hash table (8 MiB of memory). This takes two fifths of the
/// time of long-distance matching. A larger table does not fit the CPU cache.
pub(crate) const DELTA_TABLE_BYTES_MAX: usize = 8 << 20;

/// Pooled zstd contexts per direction. They use a few megabytes at most.
pub(crate) const POOLED_CONTEXTS_MAX: usize = 2;

/// Maximum threads for scanning a directory or encoding a delta. Hashing is CPU-bound, but publishers usually share
/// their machine.
pub const SCAN_THREADS_MAX: usize = 4;

/// Minimum bytes for parallel compression: about a millisecond of work.
pub const SHARED_BYTES_MIN: usize = 512 << 10;

/// Bytes held in memory for one round of parallel compression.
pub const SHARED_BYTES_MAX: usize = 4 << 20;

/// Chunks of a large file that may be queued for hashing, each up to 256 KiB.
pub(crate) const HASH_QUEUE_CHUNKS: usize = 8;

/// Scanned bytes cached for upload; the rest is read again. Matches the amount sent uncompressed to a local node.
pub(crate) const SCAN_CACHE_BYTES: usize = 8 << 20;

/// Files that a scan thread takes at a time.
pub const SCAN_FILES_AT_ONCE: usize = 32;

/// Maximum paths in a tree, including directories and links: twice a set's file limit.
pub const ENTRIES_MAX: usize = 2_000_000;

/// Maximum extended attributes per file.
pub const XATTRS_MAX: usize = 32;

/// Maximum bytes of attribute names and values per file. ext4 stores them and their headers in one 4,096-byte block.
pub const XATTR_BYTES_MAX: usize = 3 << 10;

/// Buffer size in bytes for listing all attribute names of a file: the Linux maximum.
pub const XATTR_LIST_BYTES_MAX: usize = 64 << 10;

/// Maximum directory depth. Each level needs an open file descriptor during a walk.
pub const DEPTH_MAX: usize = 128;

/// Bytes written to a tree before background writeback starts. This is faster than starting it for each file or only at
/// the end.
pub(crate) const WRITEBACK_BYTES: u64 = 24 << 20;

/// Threshold of changed entries for syncing each one individually. Each extra sync costs about as much as one `syncfs`
/// on ext4, but `syncfs` also waits for other processes' writes.
pub const SYNC_EACH_MAX: usize = 4;

/// Maximum dirty bytes on the machine at which even a small change uses `syncfs`. On an otherwise idle ext4, that is
/// faster than syncing two or three files and their directories in parallel.
pub(crate) const SYNC_ALL_BYTES_MAX: u64 = 8 << 20;

/// Maximum entries kept open for individual syncs when more is written than planned. Some processes are limited to 256
/// file descriptors.
pub(crate) const UNSYNCED_MAX: usize = 2 * SYNC_EACH_MAX;

/// Threads for individual syncs. File systems combine concurrent syncs.
pub(crate) const SYNC_THREADS: usize = 12;

/// How long a verification of the staged tree stays valid. It runs during the sync so that the switch need not wait for
/// it. A change in this window is detected as drift after the switch.
pub(crate) const TREE_CHECK_VALID_FOR: Duration = Duration::from_millis(250);

/// Minimum files of a set whose trees share unchanged files, and whose next tree is prelinked. A smaller set is copied,
/// because programs such as cron distrust a file with several links.
pub const AHEAD_FILES_MIN: usize = 1_001;

/// The most bytes that one version copies to keep its unchanged files at one link.
pub(crate) const COPIED_BYTES_MAX: u64 = 64 << 20;

/// Maximum packs kept open for individual syncs. With more, the whole file system is synced.
pub const PACKS_OPEN_MAX: usize = 16;

/// Maximum bytes of frames in a pack. Blobs written together share a pack up to this size.
pub const PACK_BYTES_MAX: u64 = 64 << 20;

/// Size of a pack's write buffer, in bytes.
pub(crate) const PACK_BUFFER_BYTES: usize = 256 << 10;

/// Packs below this size in bytes are merged once there are many.
pub const PACK_SMALL_BYTES: u64 = 1 << 20;

/// Bytes that compaction copies before it deletes the old packs. Equals half a pack, since a compacted pack is less
/// than half used, and the half of the store's reserve that compaction may use.
pub const MOVED_BYTES_MAX: u64 = 32 << 20;

/// Small packs tolerated before they are merged. Each separately published version creates one.
pub const PACKS_SMALL_MAX: usize = 64;

/// Bytes that an apply leaves free. Nearly full file systems slow down and fail renames.
pub const RESERVE_BYTES: u64 = 64 << 20;

/// Caps the reserve at one part in this many of the file system, for small disks.
pub const RESERVE_ONE_IN: u64 = 20;

/// Bytes that the content store leaves free for the Raft log on the same disk.
pub const STORE_FLOOR_BYTES: u64 = 64 << 20;

/// Bytes of blobs written between free space checks: a fraction of the store's reserve.
pub const SPACE_CHECK_BYTES: usize = 1 << 20;

/// Minimum disk usage of a file or directory, in bytes: one block.
pub const BLOCK_BYTES: u64 = 4096;

/// Maximum differences that one verification lists. More than this suggests a replaced tree.
pub const DRIFTS_MAX: usize = 1000;

/// Maximum 1 ms waits for the file system's clock to pass the newest stamp. A tick is at most 10 ms.
pub const SETTLE_TRIES: usize = 50;

/// Delay before the cleanup after a switch, so that readers of the new version and other local members go first.
pub const FINISH_AFTER: Duration = Duration::from_millis(200);

/// A member's initial retry delay.
pub const RETRY_FIRST: Duration = Duration::from_millis(200);

/// A member's maximum retry delay.
pub const RETRY_LONGEST: Duration = Duration::from_secs(30);

/// Default concurrent fetches: enough to fill a link with a 10 ms round trip.
pub const FETCHES_PARALLEL: usize = 8;

/// Maximum concurrent fetches. Each holds up to its uncompressed size in memory.
pub const FETCHES_PARALLEL_MAX: usize = 64;

/// Immediate retries after a corrupt blob. Another voter may have a good copy.
pub const CORRUPT_TRIES: usize = 2;

/// Maximum uncompressed bytes, old and new together, held at once to encode or decode a delta.
pub const DELTA_PLAIN_BYTES_MAX: usize = 64 << 20;

/// Uncompressed old and new bytes per delta part, unless one file has more. Sized for the CPU cache.
pub(crate) const DELTA_PART_BYTES: u64 = 2 << 20;

/// Maximum uncompressed bytes in all parts of a delta. Covers edits throughout 500 MB, even in one file whose old
/// chunks are read twice, and takes a voter a few seconds. Larger changes are sent as chunks.
pub(crate) const DELTA_PARTS_BYTES_MAX: u64 = 2 << 30;

/// Maximum bytes of a delta sent to a member or voter. Larger changes are sent as chunks, in parallel.
pub const DELTA_SENT_BYTES_MAX: usize = 4 << 20;

/// If not all parts fit, the search for useful parts stops after this multiple of the delta size limit. A few rewritten
/// files then do not hide later edits, and an entirely new tree is not compressed twice.
pub(crate) const DELTA_EFFORT: usize = 4;

/// Signature block size in bytes. Each block costs 8 bytes and each edit costs a block; the sum is smallest at about
/// one edit per 10 KiB.
pub(crate) const PATCH_BLOCK_BYTES: u32 = 512;

/// Hash bytes per block, in addition to the 4-byte rolling checksum. A collision only costs time.
pub(crate) const PATCH_HASH_BYTES: u32 = 4;

/// Approximate uncompressed bytes that one patch produces, and that it refers to. Both sides hold them in memory.
pub(crate) const PATCH_PART_BYTES: u64 = 2 << 20;

/// Maximum bytes of fetched blobs that a member holds in memory across all sets; the rest spills to files. Fits a first
/// version of 2,000 files and 50 MB.
pub const HELD_BYTES_MAX: usize = 64 << 20;

/// Freeing this many bytes of cache or of one delta part returns memory to the operating system. Smaller amounts stay
/// with the allocator for the next version.
pub(crate) const RELEASED_BYTES_MIN: usize = 8 << 20;

/// How long reachable voters may fail to supply a version before the member reports it. Until then they may still be
/// fetching it from each other.
pub const FETCH_FAILURE_REPORTED_AFTER: Duration = Duration::from_secs(30);

/// Longest retry delay for which a partly fetched version stays in memory instead of spilling to files.
pub const HELD_FOR: Duration = Duration::from_secs(1);

/// Maximum bytes of frames per message: enough to keep a link busy, while ten fit in memory. A single frame may be
/// larger.
pub const FRAMES_BYTES_MAX: usize = 4 << 20;

/// Maximum digests per request for frames.
pub const FRAMES_PER_REQUEST_MAX: usize = 4_096;

/// Directories for which a publisher keeps a stat cache, at about 150 bytes per file.
pub const STAT_CACHES_MAX: usize = 64;

/// The cost of opening a file, expressed in bytes. The stat cache is saved only if rereading would cost more than the
/// cache's size.
pub const FILE_OPEN_COST_BYTES: u64 = 4 << 10;

/// How long a file must be unchanged before its stamp is trusted: longer than any file system clock tick.
pub const STAMP_OLD_ENOUGH: Duration = Duration::from_secs(3);

/// Bytes from the end of a hook's output that are included in an error.
pub const OUTPUT_BYTES_MAX: usize = 1024;

/// How long to wait for the rest of a failed hook's output.
pub const HOOK_OUTPUT_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum bytes of rendered or decrypted files per version. They are held in memory.
pub const RENDERED_BYTES_MAX: u64 = 256 << 20;

/// The size of a set's variables, in bytes. The agent parses them in its own process.
pub(crate) const VARS_BYTES_MAX: usize = 1 << 20;

/// Levels of tables and arrays in a variable. It keeps their recursive conversions within the stack.
pub(crate) const VARS_DEPTH_MAX: usize = 16;

/// Sustained interval between switches for changed template inputs. Each reload may leave a process behind for a while.
pub(crate) const RERENDER_INTERVAL: Duration = Duration::from_millis(500);

/// Sustained interval between polls for template inputs, which also limits renders that change nothing.
pub(crate) const INPUT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How far those two may run ahead of their rates, so that the steps of one failover are not delayed.
pub(crate) const THROTTLE_BURST: Duration = Duration::from_secs(1);

/// Maximum delay before a failed poll for template inputs is repeated.
pub(crate) const INPUT_RETRY_DELAY_MAX: Duration = Duration::from_secs(1);

/// Requests for single names in one render, after which whole tables are cheaper.
pub(crate) const INPUT_EXACT_ROUNDS: u32 = 3;

/// Maximum requests in one render. Only keys that are too large to fetch together need many.
pub(crate) const INPUT_ROUNDS_MAX: u32 = 256;

/// How many times its `settle` a set waits at most for inputs that keep changing.
pub(crate) const SETTLE_WAITS_MAX: u32 = 4;

/// How long templates that read the cluster may fail unreported. It covers the gap between a stop and a placement.
pub(crate) const INPUT_FAILURE_GRACE: Duration = Duration::from_secs(2);

/// Time for the cluster to learn that a restarted server runs again.
pub(crate) const RESTART_SETTLE_TIME: Duration = Duration::from_secs(1);

/// Maximum engine instructions per template. An endless loop fails quickly, and identically on all members.
pub const TEMPLATE_STEPS_MAX: u64 = 1_000_000;

/// Paths that one template may look up with `include` or `import`. Each may cost another render.
pub(crate) const TEMPLATE_INCLUDES_MAX: usize = 1024;

/// Bytes that one template may include. They count against the renderer's memory.
pub(crate) const TEMPLATE_INCLUDE_BYTES_MAX: u64 = 16 << 20;

/// The longest included path that is looked up: Linux's `PATH_MAX`.
pub(crate) const TEMPLATE_INCLUDE_PATH_BYTES_MAX: usize = 4096;

/// Compiled regular expressions that one render keeps. A template may build a different one for every machine.
pub(crate) const TEMPLATE_REGEX_CACHE_MAX: usize = 32;

/// Memory limit per template in bytes, in addition to four times its size.
pub const TEMPLATE_MEMORY_BYTES: u64 = 256 << 20;

/// Stack size in bytes for rendering: the default for a main thread.
pub const TEMPLATE_STACK_BYTES: usize = 8 << 20;

/// CPU seconds for all templates of a version. The set installs no other version meanwhile.
pub const TEMPLATES_PROCESSOR_SECONDS: u64 = 10;

/// Interrupted in-place switches that are recorded, in addition to the latest, until a version is complete.
pub const INTERRUPTED_SWITCHES_MAX: usize = 16;

/// Maximum watched directories per set; only scans cover the rest. Each watch uses 1 KiB of kernel memory.
pub const WATCHES_MAX: usize = 8192;

/// Maximum entries copied for a check from below each ignored path: enough for certificates and keys, not for caches.
pub(crate) const CHECK_COPY_ENTRIES_MAX: usize = 512;

/// Maximum bytes of ignored files copied for a check, further limited to half of the free space.
pub(crate) const CHECK_COPY_BYTES_MAX: u64 = 256 << 20;

/// Maximum paths per set with drift attribution.
pub(crate) const ATTRIBUTED_PATHS_MAX: usize = 1024;

/// Maximum sets with drift attribution. Each uses one of the 128 fanotify groups that root's processes share.
pub(crate) const ATTRIBUTED_SETS_MAX: usize = 32;

/// Timeout for resolving user names for a report. After it, numeric IDs are shown.
pub(crate) const USER_LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// Pause between reads of fanotify events. After an idle period this long, a process is identified immediately.
pub(crate) const ATTRIBUTION_PAUSE: Duration = Duration::from_millis(20);

/// How long a repair or adoption must hold to reset the backoff.
pub(crate) const BACKOFF_RESET_AFTER: Duration = Duration::from_secs(10);

/// Consecutive undone actions at which exponential backoff starts.
pub const UNDONE_AT_ONCE: u32 = 5;

/// Maximum backoff between repairs.
pub(crate) const REPAIR_BACKOFF_MAX: Duration = Duration::from_mins(5);

/// Delay after a file change, to collect related changes.
pub const WATCH_SETTLES: Duration = Duration::from_millis(100);

/// Earlier copies that are kept of a locally edited file, in addition to the latest.
pub(crate) const EARLIER_BACKUPS_MAX: usize = 9;

/// Maximum bytes of locally edited files that one switch copies; further files are kept as hard links. Copies from
/// earlier switches are deleted beyond this size, oldest first.
pub const LOCAL_EDIT_BYTES_MAX: u64 = 64 << 20;

/// As [`LOCAL_EDIT_BYTES_MAX`], for the number of copies from earlier switches.
pub(crate) const FOUND_FILES_MAX: usize = 10_000;

/// How long a repair waits for an editor or a package manager after its work file last changed.
pub(crate) const WORK_FILE_ABANDONED_AFTER: Duration = Duration::from_hours(1);

/// The interval between scans while a repair or an adoption waits for such a program.
pub(crate) const UNFINISHED_EDIT_POLL: Duration = Duration::from_secs(2);

/// The file descriptors of each process that are searched for inotify watches. Programs open those early, and a server
/// may have a million sockets.
pub(crate) const WATCHER_DESCRIPTORS_MAX: usize = 256;

/// Maximum drifted paths listed in a report. The report also gives the total.
pub const DRIFTS_REPORTED_MAX: usize = 20;

/// How long a fetch runs before its progress is reported.
pub const PROGRESS_AFTER: Duration = Duration::from_millis(200);

/// How often a running check hook is tested for cancellation.
pub const CHECK_CANCEL_INTERVAL: Duration = Duration::from_millis(100);

/// How long a hook runs before it is reported.
pub const STEP_SHOWN_AFTER: Duration = Duration::from_secs(2);

/// Bytes of a running hook's command that are reported: enough to identify it.
pub const COMMAND_BYTES_SHOWN: usize = 200;

/// Minimum version size in bytes for reporting full progress while the sync is pending. A smaller size would not
/// explain the wait.
pub(crate) const SYNC_REPORT_BYTES_MIN: u64 = 1 << 20;

/// Minimum interval between progress reports. Each report is a Raft log entry.
pub const PROGRESS_REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// The received bytes in that interval that count as progress. Pings alone are far below it.
pub(crate) const PROGRESS_BYTES_MIN: u64 = 1 << 10;

/// Characters of a member's rejection stored with the rollout that it stops. The member's report has the full text.
pub const REASON_CHARS: usize = 300;

/// Maximum passes over the old tree's ignored files after a switch. The second pass finds nothing unless a program
/// keeps writing inside that tree.
pub const PRESERVE_PASSES_MAX: usize = 8;

/// Maximum exchanges to restore a file that a program replaces concurrently. Each retry needs another write within
/// microseconds.
pub const PRESERVE_SWAPS_MAX: usize = 8;

/// Maximum overhead in bytes of a pack with one blob.
pub const PACKED_BYTES_MORE: u64 = 128;

/// How long resolving a new set's path may delay other sets.
pub const RESOLVED_WITHIN: Duration = Duration::from_secs(1);

/// How often a missing set directory is checked. Its machine may be out of a load balancer meanwhile.
pub const MISSING_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A process that outlives its hook by this long is reported. Helpers that are about to exit are not.
pub(crate) const SURVIVORS_AFTER: Duration = Duration::from_secs(1);

/// How long a reloaded server gets to load a version, and to crash of it, before it is checked.
pub const TRIAL_MIN: Duration = Duration::from_secs(2);

/// The interval at which a member looks at the servers that a version is tried on.
pub const TRIAL_POLL: Duration = Duration::from_millis(100);

/// For this long after a failure, a server that is ready may be in a crash loop.
pub const RECENT_FAILURE: Duration = Duration::from_secs(60);

/// How long a newer version waits for a server. With bad files, that server would take its whole start timeout.
pub const START_PATIENCE: Duration = Duration::from_secs(5);
