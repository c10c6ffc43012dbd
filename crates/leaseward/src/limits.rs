//! Every bound of this crate: its unit and its reason.

use std::time::Duration;

/// By how much the rates of two clocks may differ: one in a thousand. The raw clock's crystal is ten times better.
pub const CLOCK_RATE_ERROR: f64 = 0.001;

/// The time to live of a session unless the caller says otherwise.
pub const TTL: Duration = Duration::from_secs(3);

/// Renewals per time to live: the fourth one may be lost three times.
pub const RENEWALS_PER_TTL: u32 = 4;

/// A question to one node is given up after this, and another node is asked.
pub const ATTEMPT: Duration = Duration::from_millis(1_500);

/// Pause before the same nodes are asked again.
pub const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// No further attempt at a write begins with less time than this: it would be cut off, and nobody would know whether it was
/// applied, though it is known of all before it that they were not.
pub const LAST_ATTEMPT_MIN: Duration = Duration::from_millis(100);

/// A write is given up after this; its outcome may be unknown then.
pub const WRITE_WITHIN: Duration = Duration::from_secs(10);

/// The time to live of the session under which a program says how far it is with a config file: after its death it is
/// shown for so long. A renewal each quarter of it is all that an idle program costs.
pub const PROGRAM_TTL: Duration = Duration::from_secs(10);

/// A voter says within ten seconds what programs should have; longer than this it is silent.
pub const VIEW_WITHIN: Duration = Duration::from_secs(12);

/// Pauses before a program asks again for a config file, the shortest and the longest: a voter has the content of a
/// version moments after the version itself.
pub const CONFIG_RETRY: (Duration, Duration) = (Duration::from_millis(10), Duration::from_secs(2));

/// Bytes of a config file that a program follows: it is held in memory, and read at one go.
pub const CONFIG_FILE_BYTES_MAX: u64 = 4 << 20;

/// Characters of a program's reason to refuse a version that are shown: a line or two in a table.
pub const REASON_CHARS_MAX: usize = 1_000;

/// Reports that wait to be sent.
pub const REPORTS_WAITING_MAX: usize = 4_096;

/// A server that needs a config set is started with the copy it has if the newest is not there after this.
pub const SETS_WITHIN: Duration = Duration::from_secs(10);

/// What a login on a far machine may print before our program speaks, in bytes.
pub const NOISE_BYTES_MAX: usize = 64 << 10;

/// Our program on a far machine must speak within this: it includes the login.
pub const SENTINEL_WITHIN: Duration = Duration::from_secs(20);

/// Bytes of one frame of a carried connection: short, so that a renewal does not stand behind a long one.
pub const PIECE_BYTES_MAX: usize = 16 << 10;

/// Frames that wait to be written to ssh: together with the pieces' size, what a renewal may have to wait for.
pub const FRAMES_TO_SSH_MAX: usize = 8;

/// Bytes of one carried connection that are under way and not passed on yet.
pub const WINDOW_BYTES: usize = 256 << 10;

/// Connections carried through one ssh: an agent has five.
pub const CARRIED_MAX: usize = 64;

/// From one sign of life to the next, over ssh.
pub const PING_EVERY: Duration = Duration::from_millis(300);

/// An ssh that is silent for this long is given up by the near side.
pub const SILENCE: Duration = Duration::from_secs(3);

/// Pauses before ssh is tried again, the shortest and the longest: both a small part of a time to live, which goes on.
pub const SSH_AGAIN: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));

/// What a control script may answer, in bytes.
pub const CONTROL_ANSWER_BYTES_MAX: usize = 64 << 10;

/// Questions to control scripts of one machine at once: sshd turns more than ten beginners away.
pub const CONTROL_QUESTIONS_MAX: usize = 6;

/// A node that has not answered to a new connection after this may have lost its power: another one is asked beside it.
pub const CONNECT_STAGGER: Duration = Duration::from_millis(100);

/// A voter that was silent is listened for again after this, while others are asked.
pub const SILENT_LOOK_EACH: Duration = Duration::from_secs(2);

/// Bytes a second from which an answer counts as on its way. The words by which a voter says that it is there are far fewer.
pub const FLOWING_BYTES_MIN: u64 = 2 << 10;

/// An answer that is on its way is waited for no longer: all questions of a member at 100 kbit/s.
pub const FLOWING_WITHIN: Duration = Duration::from_secs(30 * 60);

/// A voter whose answer took long counts as slow for so long: it is asked after the others, and nobody is left for it.
pub const SLOW_FOR: Duration = Duration::from_secs(120);

/// A voter that gave what nobody asked for, or wrong bytes, is asked last for so long: what it has may have been put right.
pub const REFUSED_FOR: Duration = Duration::from_secs(60);

/// Questions for blobs, or sendings of them, that are under way at once: one is worked on while others travel.
pub const SENDINGS_AT_ONCE: usize = 4;

/// After so many bytes a voter is asked whether what it was sent is durable: each answer waits for its disk, for no longer than a peer
/// is waited for.
pub const PROVEN_BYTES: usize = 256 << 20;

/// Blobs that are forwarded to a voter between two syncs of its disk: 128 MiB at most, less than [`PROVEN_BYTES`].
pub const FORWARDED_AT_ONCE: usize = 512;

/// Blobs that wait to be forwarded to one voter: 4 MiB of names. Others are sent before their commit.
pub const FORWARDED_WAITING_MAX: usize = 128 << 10;

/// Whoever gives a voter blobs has gone if he sends less than [`GIVER_BYTES_MIN`] in this time, and waits for nothing: the voter fetches them.
pub const GIVER_QUIET_MAX: Duration = Duration::from_secs(2);

/// Far more than the signs of life on a connection in that time.
pub const GIVER_BYTES_MIN: u64 = 4 << 10;

/// Nobody waits for blobs on their way to a voter if none of them came for so long: as long as a member waits for some megabytes.
pub const ARRIVAL_STALLED_MAX: Duration = Duration::from_secs(20);

/// A giver waits for so long for what a voter has just asked others for: an answer takes that at 8 Mbit/s. No longer, as a quorum may need
/// that voter, and a publisher waits ten seconds.
pub const GIVER_WAITS_MAX: Duration = Duration::from_secs(4);

/// A commit that has no quorum by then waits no longer for what a voter is given for earlier ones: it may need that voter.
pub const QUORUM_WITHOUT_SLOW_WITHIN: Duration = Duration::from_secs(2);

/// How often he looks who waits for blobs on their way.
pub const ARRIVAL_LOOK_EACH: Duration = Duration::from_millis(10);

/// A voter asks for what it lacks of a version within this after its member found that out, unless it has older ones to fetch.
pub const VOTER_ASKS_WITHIN: Duration = Duration::from_millis(500);

/// Manifests that a voter keeps as it read them.
pub const RECENT_KEPT: usize = 8;

/// Paths of those together, without the two that were used last: some ten megabytes.
pub const RECENT_ENTRIES_MAX: usize = 35_000;

/// Voters make what small deltas say after this: it is in their logs, and members go first. Whoever asks for a blob that is
/// not here yet ends the wait.
pub const MAKE_AFTER: Duration = Duration::from_millis(200);

/// And for so much longer, less than [`HELD_WITHIN`], while a member is yet to apply it.
pub const MAKE_AFTER_MEMBERS: Duration = Duration::from_secs(1);

/// Whoever needs what was committed and is yet to be made waits for it no longer than this: making takes milliseconds.
pub const MADE_WITHIN: Duration = Duration::from_secs(2);

/// Plain bytes of the chunks that come and go by the delta in an entry, so that it is made in that time. A larger change is made by a
/// quorum before its commit.
pub const MADE_LATER_BYTES_MAX: u64 = 128 << 20;

/// A delta is known, or made in this time; else blobs are fetched.
pub const DELTA_WITHIN: Duration = Duration::from_secs(5);

/// Plain bytes of what a delta makes that wait in memory to be written as one pack.
pub const MADE_PACK_BYTES: usize = 8 << 20;

/// How often he looks who waits for what is to be made.
pub const MADE_LOOK_EACH: Duration = Duration::from_millis(10);

/// What was made from committed deltas is synced after this: members on the same disk go first, and one sync serves
/// several versions.
pub const SETTLE_AFTER: Duration = Duration::from_millis(200);

/// Whoever has a set keep fewer versions waits for so long for voters that make and sync the newest ones: several times what
/// they take. Then the newest one is put on a quorum.
pub const HELD_WITHIN: Duration = Duration::from_secs(2);

/// How often he looks.
pub const HELD_LOOK_EACH: Duration = Duration::from_millis(50);

/// A blob that somebody was told is here stays for so long: longer than any publication takes.
pub const PROMISED_FOR: Duration = Duration::from_secs(3600);

/// How often it is looked which blobs nothing names any more. Looking reads the manifests of all versions.
pub const COLLECT_EACH: Duration = Duration::from_secs(600);

/// Load balancers that are answered at one time: a probe takes milliseconds.
pub const CHECKS_AT_ONCE: usize = 256;

/// Servers of a machine that is drained stop after this at the latest, whatever sessions are left.
pub const DRAINED_WITHIN: Duration = Duration::from_secs(60);

/// A load balancer that did not ask for so long asks no more.
pub const CHECKER_GONE: Duration = Duration::from_secs(15);

/// A load balancer that asks by HTTP stays away after so many refusals in a row: HAProxy's `fall` and Kubernetes' `failureThreshold`.
pub const PROBES_TO_FALL: u32 = 3;

/// It comes back after so many good answers: HAProxy's `rise`.
pub const PROBES_TO_RISE: u32 = 2;

/// How often a machine that leaves its load balancer looks whether its sessions have ended.
pub const SESSIONS_LOOK_EACH: Duration = Duration::from_millis(50);

/// Of the leases under which machines leave their load balancers so many are tried, an entry each, before a machine stands in line for all of these.
pub const TURNS_TRIED_MAX: u32 = 8;

/// A machine that could not ask for such a lease asks again after this.
pub const TURN_AGAIN_AFTER: Duration = Duration::from_millis(500);

/// Nobody gets such a lease for so long after it expired: load balancers stay away from a machine whose agent stands still or is started again.
pub const TURN_GRACE: Duration = Duration::from_secs(10);

/// For so long a voter does not fetch a version again that its disk had no room for, unless there is more.
pub const FULL_FOR: Duration = Duration::from_secs(30);

/// So many bytes more are more room: on a disk that others write to the figure is never the same.
pub const ROOM_MORE_BYTES: u64 = 256 << 10;

/// A report that nobody took is sent again after this: some refuse at once.
pub(crate) const REPORTED_AGAIN_AFTER: Duration = Duration::from_millis(250);

/// How long a prepared config version may be proposed without being validated again. Content is kept for longer.
pub(crate) const PREPARED_FOR: Duration = Duration::from_secs(10);

/// Prepared versions that are remembered, each with its delta. Older ones are validated again.
pub(crate) const PREPARED_MAX: usize = 64;

/// How long a stale backup waits for a leader before it uses this node's log.
pub(crate) const BACKUP_LEADER_WITHIN: Duration = Duration::from_secs(1);
