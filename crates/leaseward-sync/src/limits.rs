//! Every bound of config sync on one machine: its unit and its reason. A page one can argue with.

use std::time::Duration;

/// A thread that waits for a blob looks so often whether it is still wanted.
pub(crate) const WAITS_LOOKED_AT_EACH: Duration = Duration::from_millis(200);

/// What a tree needs and had no room before is waited for so long, piece by piece.
pub(crate) const FETCHED_LATE_WITHIN: Duration = Duration::from_secs(30);

/// What a way back lacks is waited for so long: meanwhile a version is live that its programs refused.
pub const FETCHED_FOR_WAY_BACK_WITHIN: Duration = Duration::from_secs(5);

/// Plain size of one blob, in bytes. Only manifests come near it: about 120,000 paths.
pub const BLOB_BYTES_MAX: usize = 16 << 20;

/// Smallest piece that a large file is cut into, in bytes (except its last piece).
pub const CHUNK_BYTES_MIN: usize = 16 << 10;

/// Usual piece of a large file, in bytes: small enough that a small edit moves little, large enough to compress.
pub const CHUNK_BYTES_USUAL: usize = 64 << 10;

/// Largest piece of a file, in bytes. A file up to this size is one piece.
pub const CHUNK_BYTES_MAX: usize = 256 << 10;

/// Compression level of blobs. A publisher waits for it: the next level takes twice the time for some per cent, and what
/// travels again and again are deltas.
pub const BLOB_ZSTD_LEVEL: i32 = 1;

/// Compression level of deltas: each is made once and goes to everybody. A large one is made at the level of blobs, as it is
/// waited for, and what it saves are long matches.
pub const DELTA_ZSTD_LEVEL: i32 = 3;

/// Plain bytes of a delta and what it refers to, from which on it is a large one: the tables of the level cover some hundred
/// kilobytes.
pub(crate) const DELTA_LARGE_BYTES: usize = 256 << 10;

/// Bytes that a delta refers to, up to which the places to look at stand in one table (8 MiB of memory): it takes two fifths of the
/// time of a search for long matches (3 MB: 1.1 ms and 2.7 ms). A table for more no longer fits a processor's cache.
pub(crate) const DELTA_TABLE_BYTES_MAX: usize = 8 << 20;

/// Contexts for compressing, and as many for decompressing, that are kept for the next blob: some megabytes at most.
pub(crate) const CONTEXTS_KEPT: usize = 2;

/// Threads that read a directory which is published, or make its delta: hashing is bound by one core, and a publisher is seldom alone.
pub const SCAN_THREADS_MAX: usize = 4;

/// Bytes from which these threads share the work of compressing them: a millisecond of it.
pub const SHARED_BYTES_MIN: usize = 512 << 10;

/// Bytes that they share at one time, and hold in memory.
pub const SHARED_BYTES_MAX: usize = 4 << 20;

/// Pieces of a large file that are cut before they are hashed, each of up to 256 KiB.
pub(crate) const PIECES_CUT_AHEAD: usize = 8;

/// Bytes of what was read of a directory that are kept to be sent: as many as are sent uncompressed to a node on the same machine. Of
/// more the rest is read again.
pub(crate) const SCAN_KEPT_BYTES: usize = 8 << 20;

/// Files that one of those threads takes at a time.
pub const SCAN_FILES_AT_ONCE: usize = 32;

/// Paths of one tree, directories and links included: twice the files that a set may have.
pub const ENTRIES_MAX: usize = 2_000_000;

/// Extended attributes of one file that a version keeps.
pub const XATTRS_MAX: usize = 32;

/// Bytes of their names and values together: ext4 has one block of 4,096 bytes for them, less its own lines.
pub const XATTR_BYTES_MAX: usize = 3 << 10;

/// Bytes of the names of all attributes of a file, those of the system included: as many as Linux lists.
pub const XATTR_LIST_BYTES_MAX: usize = 64 << 10;

/// Directories above a path. Each level costs an open file descriptor while trees are walked.
pub const DEPTH_MAX: usize = 128;

/// Bytes of a tree that are written before the disk is told to begin with them, in the background: with 50 MB in 2,000 files for three
/// disks at a time that takes a sixth less than to begin with each file, and a tenth less than to begin in the end.
pub(crate) const WRITEBACK_BYTES: u64 = 24 << 20;

/// Changed files and directories up to which each is synced alone. Each costs about what one `syncfs` does from the second
/// on (ext4, the least of 7, with 1 to 64 files); a few are borne, as `syncfs` also waits for what others wrote.
pub const SYNC_EACH_MAX: usize = 4;

/// Bytes that are yet to be written to the machine's disks, up to which the whole file system is synced also for a few files. With
/// nothing of others in the way that takes 7 to 9 ms where two or three files and what belongs to them take 9 to 13, in as many threads
/// (ext4, three disks at a time).
pub(crate) const SYNC_ALL_BYTES_MAX: u64 = 8 << 20;

/// Files and directories that are kept open to be synced one after another, though more were written than was planned; each
/// costs an open file descriptor, and some processes may have no more than 256.
pub(crate) const UNSYNCED_MAX: usize = 2 * SYNC_EACH_MAX;

/// Threads that sync them: file systems write what is asked for at one time together.
pub(crate) const SYNCS_AT_ONCE: usize = 12;

/// A look at the next tree counts for so long: it is made while the disk syncs that tree, so that a switch need not wait for another
/// one. Whatever is touched within this time is found after the switch, as what is touched right after it.
pub(crate) const LOOK_COUNTS_FOR: Duration = Duration::from_millis(250);

/// Files of a tree from which on the next one is begun ahead: below it a tree is built within a millisecond.
pub const AHEAD_FILES_MIN: usize = 64;

/// Packs of blobs that are kept open until each is synced alone; beyond it the whole file system is, with what others wrote.
pub const PACKS_OPEN_MAX: usize = 16;

/// Bytes of a pack of blobs: what is written at one time stands in one file, up to this size.
pub const PACK_BYTES_MAX: u64 = 64 << 20;

/// Bytes of a pack that are written at a time.
pub(crate) const PACK_BUFFER_BYTES: usize = 256 << 10;

/// A pack below this size, in bytes, is put together with others once there are many.
pub const PACK_SMALL_BYTES: u64 = 1 << 20;

/// Bytes of blobs that are moved into new packs before the old ones go: half a pack, as one that is moved has less than
/// half of its bytes left. The half of the floor that may be used for it is as large.
pub const MOVED_BYTES_MAX: u64 = 32 << 20;

/// Small packs that a store keeps: each version that was published alone makes one.
pub const PACKS_SMALL_MAX: usize = 64;

/// Free bytes that applying a version leaves for others: file systems near full become slow and refuse renames.
pub const RESERVE_BYTES: u64 = 64 << 20;

/// The reserve is never more than this fraction (one in so many) of the file system, for small ones.
pub const RESERVE_ONE_IN: u64 = 20;

/// Free bytes that the content store leaves, as the log on the same disk must still be written.
pub const STORE_FLOOR_BYTES: u64 = 64 << 20;

/// Bytes that are written before the free space is looked at again, when many blobs are stored: a fraction of the floor.
pub const FLOOR_LOOK_EACH: usize = 1 << 20;

/// Bytes that a small file or directory takes on disk at least: one block.
pub const BLOCK_BYTES: u64 = 4096;

/// Differences that one verification lists. More than this is "somebody replaced the tree".
pub const DRIFTS_MAX: usize = 1000;

/// Waits of one millisecond for the file system's clock to pass the newest stamp: its ticks are at most 10 ms.
pub const SETTLE_TRIES: usize = 50;

/// What a switch leaves to be done waits for so long: first it is the turn of the programs that read the new version, and of
/// other members on the same machine.
pub const FINISH_AFTER: Duration = Duration::from_millis(200);

/// First wait after a failed attempt of a member.
pub const RETRY_FIRST: Duration = Duration::from_millis(200);

/// Longest wait between two attempts of a member.
pub const RETRY_LONGEST: Duration = Duration::from_secs(30);

/// Blobs a member fetches at one time, by default: enough to fill a link with a round trip of 10 ms.
pub const FETCHES_PARALLEL: usize = 8;

/// Most blobs a member fetches at one time. Each holds up to its plain size in memory.
pub const FETCHES_PARALLEL_MAX: usize = 64;

/// Times that a blob with wrong bytes is asked for again at once: another voter may have a good copy.
pub const CORRUPT_TRIES: usize = 2;

/// Plain bytes that making or reading a delta may hold at one time, of both versions together.
pub const DELTA_PLAIN_BYTES_MAX: usize = 64 << 20;

/// Plain bytes of both versions in a part of a delta, unless one file has more: they stay in a processor's cache.
pub(crate) const DELTA_PART_BYTES: u64 = 2 << 20;

/// The same in all parts together: edits all over 500 MB, also of one file, whose old chunks are read twice. That takes a voter some
/// seconds. A change beyond it travels as whole chunks.
pub(crate) const DELTA_PARTS_BYTES_MAX: u64 = 2 << 30;

/// A delta that a member or a voter is given for the version it has and the one it should have, in bytes. Beyond it chunks
/// travel, several at once.
pub const DELTA_SENT_BYTES_MAX: usize = 4 << 20;

/// Where not all parts fit, the search for those that save bytes ends after so many times the length of a delta: some files that have
/// nothing in common with what they were do not keep out the edits behind them, and a tree that is all new is not compressed twice.
pub(crate) const DELTA_EFFORT: usize = 4;

/// Bytes of a block of a signature. Each block costs 8 bytes, and each edit a block: the sum is least for an edit in about 10 KiB.
pub(crate) const PATCH_BLOCK_BYTES: u32 = 512;

/// Bytes of the hash of a block, beside the 4 of its rolling checksum. A block that is taken for another one costs time only.
pub(crate) const PATCH_HASH_BYTES: u32 = 4;

/// Plain bytes that one patch makes, and as many that it refers to, but for some chunks more: both sides hold them in memory.
pub(crate) const PATCH_PART_BYTES: u64 = 2 << 20;

/// Plain bytes of blobs that a member holds in memory until they are in a tree, all its sets together; more goes through
/// files. A first version of 2,000 files has 50 MB.
pub const HELD_BYTES_MAX: usize = 64 << 20;

/// When so many of those bytes are forgotten at once, or were in one part of a delta, their memory is given back to the machine.
/// Less is left for the next version.
pub(crate) const RELEASED_BYTES_MIN: usize = 8 << 20;

/// A member says that it is not given a version when nobody gave it for so long, though they answered. Until then it may be that voters are
/// still fetching it from each other.
pub const GIVEN_WITHIN: Duration = Duration::from_secs(30);

/// A version that came in part waits in memory for no longer than this before the next attempt; then in files.
pub const HELD_FOR: Duration = Duration::from_secs(1);

/// Frames in one answer or one sending, in bytes: a link stays busy, and ten of them fit any memory. One frame may be
/// longer.
pub const FRAMES_BYTES_MAX: usize = 4 << 20;

/// Names in one question for frames.
pub const FRAMES_ASKED_MAX: usize = 4_096;

/// Directories of which a publisher remembers what it read; some 150 bytes for each of their files.
pub const SEEN_FILES_MAX: usize = 64;

/// What was read is noted once reading it again would move more bytes than the note has. To open a file counts for so many.
pub const SEEN_OPENING_BYTES: u64 = 4 << 10;

/// A file must have been left alone for this long before its inode's look counts as a proof: longer than any tick.
pub const STAMP_OLD_ENOUGH: Duration = Duration::from_secs(3);

/// Bytes of output that a check or reload may say in a reason; the last ones.
pub const OUTPUT_BYTES_MAX: usize = 1024;

/// For so long the end of that output is waited for, once the program has failed.
pub const SAID_WITHIN: Duration = Duration::from_secs(1);

/// Bytes of files that are filled in or decrypted in one version: they are held in memory.
pub const RENDERED_BYTES_MAX: u64 = 256 << 20;

/// Instructions of the engine for one template: an endless loop is refused in a moment, and alike on all members.
pub const TEMPLATE_STEPS_MAX: u64 = 1_000_000;

/// Memory for one template, beyond four times its own size.
pub const TEMPLATE_MEMORY_BYTES: u64 = 256 << 20;

/// The stack on which templates are filled in: what a main thread has by default.
pub const TEMPLATE_STACK_BYTES: usize = 8 << 20;

/// Processor time for all templates of a version. Its set takes no other version meanwhile.
pub const TEMPLATES_PROCESSOR_SECONDS: u64 = 10;

/// Switches of single files that could not be ended and are remembered besides the last one, until a version is wholly there.
pub const HALVES_MAX: usize = 16;

/// Directories of one set that are watched; beyond it only the scan sees changes. The kernel counts 1 KiB for each.
pub const WATCHES_MAX: usize = 8192;

/// Of each path that programs write themselves, so many paths below it are copied for a check: certificates and keys, no caches.
pub(crate) const LENT_BELOW_MAX: usize = 512;

/// So many bytes are copied for a check, as long as half of what is free stays.
pub(crate) const LENT_BYTES_MAX: u64 = 256 << 20;

/// Paths of one set of which it is remembered who changed them.
pub(crate) const WITNESSED_MAX: usize = 1024;

/// Sets of which it is heard who changes them. Each takes one of the 128 groups that the kernel gives to all programs of root.
pub(crate) const WITNESSES_MAX: usize = 32;

/// So long the machine's directory is asked for the names of users for a report; then numbers must do.
pub(crate) const USERS_NAMED_WITHIN: Duration = Duration::from_secs(1);

/// Between two looks at who changes files: a program is looked up at once if nothing happened for so long.
pub(crate) const WITNESS_RESTS: Duration = Duration::from_millis(20);

/// What was put right or adopted lasts if it is found as it was so long after.
pub(crate) const LASTS_FROM: Duration = Duration::from_secs(10);

/// So often in a row what did not last is done again at once; from then on there are pauses, each twice as long.
pub const UNDONE_AT_ONCE: u32 = 5;

/// The longest of these pauses before files are put right again.
pub(crate) const REPAIR_PAUSE_MAX: Duration = Duration::from_mins(5);

/// After a change is seen, others that belong to it are waited for.
pub const WATCH_SETTLES: Duration = Duration::from_millis(100);

/// Earlier copies that are kept of a file which is changed by hand again before a switch has ended; the latest one is kept besides.
pub(crate) const FOUND_EARLIER_MAX: usize = 3;

/// Bytes of files changed by hand that are put aside when a version takes their places in a directory that is shared: those
/// of the last time. More is said and not kept.
pub const FOUND_BYTES_MAX: u64 = 64 << 20;

/// Changed files that a member names in a report; how many there are is said besides.
pub const DRIFTS_REPORTED_MAX: usize = 20;

/// A fetch that lasts no longer is not spoken of.
pub const PROGRESS_AFTER: Duration = Duration::from_millis(200);

/// While a check runs it is looked this often whether its version is still wanted.
pub const AWAITED_LOOK_EACH: Duration = Duration::from_millis(100);

/// A check or reload that lasts no longer is not spoken of.
pub const STEP_SHOWN_AFTER: Duration = Duration::from_secs(2);

/// Bytes of a command that are shown while it runs: enough to know it.
pub const COMMAND_BYTES_SHOWN: usize = 200;

/// Bytes of a version from which on a member says that all of them are written, if it still waits for its disk then. Fewer explain no wait.
pub(crate) const SYNC_SHOWN_BYTES_MIN: u64 = 1 << 20;

/// How often progress of a fetch is said at most: each report is an entry of the log.
pub const PROGRESS_EACH: Duration = Duration::from_secs(1);

/// Of what a member says of a version that it refuses, so many characters are kept with the rollout that stops for it; the
/// member's own report has the rest.
pub const REASON_CHARS: usize = 300;

/// How often after a switch it is looked what programs did in the old tree: the second look finds nothing, unless somebody
/// stands in that tree and writes on.
pub const CARRY_PASSES_MAX: usize = 8;

/// How often a path is given back to a program that puts a newer file there at the same moment: it would have to hit some
/// microseconds each time.
pub const CARRY_SWAPS_MAX: usize = 8;

/// Bytes that a pack of one blob has beside those of the blob, at most.
pub const PACKED_BYTES_MORE: u64 = 128;

/// How long other sets wait until it is known where the path of a new one leads.
pub const RESOLVED_WITHIN: Duration = Duration::from_secs(1);

/// A set's directory that is gone is looked for so often: its machine may be out of a load balancer meanwhile.
pub const GONE_LOOK_EACH: Duration = Duration::from_secs(1);
