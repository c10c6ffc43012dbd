//! The feature level: the commands and behaviour that every node of the cluster supports.
//!
//! Invariants:
//! - A command is refused below the level that introduced it, both when it is proposed and when it is applied, so a
//!   node of an older release never receives an entry that it cannot decode.
//! - The level only rises, through an entry that the leader proposes after checking every node.

/// The level that this build can read. A new cluster begins with it.
pub const FEATURE_LEVEL: u32 = 22;

/// From this level on an agent's session is superseded, and its sweep believed, by those that come after the last one only
/// ([`crate::session::Incarnation::follows`]). Earlier releases drew their instances by lot.
pub(crate) const INCARNATIONS_COUNTED: u32 = 2;

/// From this level on the oldest answers go first when there are too many. Those that would have been kept for the shortest time went
/// before: each day's `Idempotency-Key`s left no room for what clients repeat by themselves.
pub(crate) const OLDEST_ANSWERS_GO: u32 = 2;

/// From this level on a version that is live everywhere is what the next one goes back to, also if it was still to prove itself
/// ([`State::is_live_everywhere`]). Earlier releases went back to what was before both.
pub(crate) const LIVE_IS_GOOD: u32 = 2;

/// From this level on the members of a set that is removed hear of it. Earlier releases left them with it until something else
/// changed: they went on putting its files right.
pub(crate) const REMOVALS_ARE_HEARD: u32 = 3;

/// From this level on a machine whose agent is started again within its session is known as that agent says: labels, capacity and fence.
/// Earlier releases knew it as the first agent of the session had said.
pub(crate) const PROFILES_FOLLOW: u32 = 4;

/// From this level on a machine that made ready for a server hears that it need not any more, also if another one got it. Earlier
/// releases left it at that until something else changed.
pub(crate) const HEIRS_ARE_TOLD: u32 = 4;

/// From this level on a server that an operator stopped and starts again has a clean slate, as one that failed too often always had.
/// Earlier releases went by what had happened before: a crash long since restarted kept it from the machine it was made for.
pub(crate) const STARTED_AFRESH: u32 = 5;

/// From this level on a server whose last copy is proven dead can be told where to go next. Earlier releases refused that for as long
/// as no machine could take it.
pub(crate) const PROVEN_DEAD_MOVES: u32 = 5;

/// From this level on the pin of a machine that is gone can be taken off.
pub(crate) const PINS_OF_THE_GONE: u32 = 5;

/// From this level on a refusal is kept for as long as a request may be on its way, whoever chose the key. Earlier releases kept it
/// for a day: who was told to try again later, and did so under the same key, was refused all day.
pub(crate) const REFUSALS_PASS: u32 = 5;

/// From this level on machines that leave their load balancers for each version of a set do so in turn, also where the set asks for no order
/// and when a version is taken back. Earlier releases had all of them out at once.
pub(crate) const DRAINS_IN_TURN: u32 = 6;

/// From this level on a machine on which a control script runs servers is no member of a config set: nobody is there who could keep one.
/// Earlier releases waited for it for ever.
pub(crate) const SCRIPTS_KEEP_NO_SETS: u32 = 7;

/// From this level on voters give each other a version that is too large for its entry as a delta. Earlier releases cannot read the
/// request to take one.
pub const DELTAS_BETWEEN_VOTERS: u32 = 8;

/// A node that can read this level can be asked whether its disk is full, whatever the level of the cluster. Earlier releases cannot read
/// the question.
pub const NODES_SAY_FULL: u32 = 12;

/// From this level on deltas are made in parts. Earlier releases cannot read those.
pub const DELTAS_IN_PARTS: u32 = 9;

/// From this level on a delta beside the log leaves out what does not fit. Earlier releases would take it for a damaged one.
pub const DELTAS_LEAVE_OUT: u32 = 10;

/// From this level on the first version of a set goes round like any other. Earlier releases gave it to all members at once, whatever the
/// set asked for: all of them left their load balancers together.
pub(crate) const FIRST_GOES_ROUND: u32 = 11;

/// From this level on a set that a restored cluster makes is numbered above what one of that name may have had after the backup. Earlier
/// releases began with 1.
pub(crate) const NEW_SETS_GO_ON: u32 = 11;

/// From this level on a version that goes round is not taken for good while pins hold it back, and who is let go meanwhile keeps what he has
/// until his turn. Earlier releases took a version for good once everybody else was pinned, and gave it to them all at once.
pub(crate) const PINS_PROVE_NOTHING: u32 = 13;

/// From this level on a machine that is removed takes its pins along. Earlier releases kept the next one of its name from its config.
pub(crate) const PINS_GO_WITH_MACHINES: u32 = 13;

/// From this level on members say under which terms they have a version ([`Command::ReportSyncUnder`](crate::Command::ReportSyncUnder)). Earlier releases cannot read that.
pub const REPORTS_NAME_TERMS: u32 = 13;

/// From this level on a version that every member refuses is not what the next one goes back to ([`State::had_instead_of`]). Earlier releases
/// took everybody back to it: they refused it again, and who had the version that failed kept that.
pub(crate) const REFUSED_IS_NO_WAY_BACK: u32 = 14;

/// From this level on a set that is made under the name of a forgotten one is numbered above that. Earlier releases began with 1: whoever
/// waited for a version, or built upon one, took another one of that number for it.
pub(crate) const NUMBERS_OUTLIVE_SETS: u32 = 15;

/// A cluster that is created at this level or above keeps three voters and does not trust every local user
/// ([`State::has_safe_defaults`](crate::State::has_safe_defaults)). An upgrade to this level changes neither.
pub const SAFE_DEFAULTS: u32 = 16;

/// From this level on, nodes compare digests of their states. Earlier releases cannot read the request.
pub const STATE_DIGESTS: u32 = 16;

/// From this level on, a hook may list its success codes. A leader of an earlier release would ignore the list.
pub(crate) const HOOK_SUCCESS_CODES: u32 = 16;

/// From this level on, a boot ID that could not be read does not prove a reboot.
pub(crate) const REBOOTS_NEED_BOOT_IDS: u32 = 16;

/// From this level on, the state records principals and certificates, and tokens may have the `metrics` role.
pub const PRINCIPALS: u32 = 17;

/// A node that can read this level understands a peer's change of address, whatever the level of the cluster.
pub const ADDRESS_CHANGES: u32 = 17;

/// From this level on, servers may have options, hooks may name a user or a server, and agents report their links.
pub const SERVER_OPTIONS: u32 = 18;

/// From this level on, the state has timers and services, and every node answers requests to watch a lease.
pub const TIMERS_AND_SERVICES: u32 = 19;

/// From this level on, followers ask the leader for the remaining time of sessions.
pub const REMAINING_TIME: u32 = 21;

/// A node that can read this level reports its clock and disk sync time, whatever the level of the cluster.
pub const NODE_STATS: u32 = 21;

/// From this level on, a session that outlives its leases ends as idle, and not as expired.
pub(crate) const IDLE_SESSIONS: u32 = 21;

/// From this level on, a config set may have links that lead out of it.
pub const ANY_LINKS: u32 = 20;

/// From this level on, operators may override the labels of a machine.
pub const LABEL_OVERRIDES: u32 = 21;

/// From this level on, every credential is checked when its command is applied, sessions belong to their tokens, a
/// restored cluster waits for earlier lease holders, and a service that kills its hosts is halted.
#[doc(hidden)]
pub const SAFEGUARDS: u32 = 22;

/// From this level on, commands, records and queries may be documents.
pub(crate) const DOCUMENTS: u32 = 22;
