//! The limits and timeouts of this crate, each with its unit and reason.

use std::time::Duration;

/// Proposals of one plan that are in flight at the same time.
pub const PROPOSALS_AT_ONCE: usize = 64;

/// Delay before the leader plans again after a failed proposal.
pub const PLAN_RETRY: Duration = Duration::from_millis(20);

/// How long the leader waits for a commit to appear in the published state. After that, the agent finds the order
/// in its own view.
pub const PUBLISHED_WITHIN: Duration = Duration::from_secs(1);

/// A machine that has not accepted an order within this time is reported. Only its session decides whether it is alive.
pub const ORDER_TAKEN_WITHIN: Duration = Duration::from_secs(2);

/// Machines that are lost within this time of one another are lost at once.
pub const MASS_LOSS_WINDOW: Duration = Duration::from_secs(5);

/// Machines whose losses are recorded within this many milliseconds of one another were lost together.
pub const LOST_TOGETHER_MS: u64 = 200;

/// Largest share of the machines in quarantine, in percent, so that the rest can carry the load. With three
/// machines, one is allowed.
pub const QUARANTINED_PERCENT_MAX: usize = 25;

/// Planning rounds after which a dry run stops, in case it never converges.
pub const PREDICTION_ROUNDS_MAX: usize = 1_000;

/// Waiting servers above which a dry run starts them all in one round.
pub(crate) const DRY_RUN_QUEUE_MAX: usize = 32;

/// Servers that the dry runs of one search for missing standbys may visit in all. Each visits the whole cluster, and
/// every `status` repeats the search.
pub(crate) const STANDBY_DRY_RUN_SERVERS_MAX: usize = 1_000;

/// How long another machine must have been better before a server leaves an unusable link. A failed switch takes all
/// links, and their reports arrive one by one.
pub const LINK_SETTLE: Duration = Duration::from_millis(300);

/// The same for an impaired link. Machines probe a shared gateway at different moments.
pub const IMPAIRED_SETTLE: Duration = Duration::from_secs(2);

/// The shortest backoff between placements of a server that keeps failing. Each attempt writes to the log.
pub const BACKOFF_MIN: Duration = Duration::from_millis(100);

/// The shortest window in which failures count towards that backoff, in milliseconds.
pub const BACKOFF_WINDOW_MIN_MS: u64 = 60_000;

/// The longest sum of those backoffs while a failed server tries each of its machines once.
pub(crate) const RETRY_PASS_MAX: Duration = Duration::from_secs(30);

/// An unclaimed grant of a service is withdrawn after this. It covers an election, or a quick restart of the host.
pub const SERVICE_CLAIM_WITHIN: Duration = Duration::from_secs(10);

/// How long the leader waits for a deactivation beyond the spec's timeouts. It covers an agent restart.
pub const SERVICE_REPORT_MARGIN: Duration = Duration::from_secs(30);

/// How long a round waits for the positions that it may do without. It covers a quick restart of an instance or agent.
pub(crate) const POSITIONS_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a planned move waits for its target, unless `position_timeout` is longer. No write is accepted meanwhile.
pub(crate) const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

/// How long `deactivate` waits for companions beyond their specs' timeouts. It covers an election.
pub(crate) const COMPANION_STOP_MARGIN: Duration = Duration::from_secs(10);

/// The wait before a service returns to a server on which it failed. It doubles with each failure.
pub const SERVICE_BACKOFF: Duration = Duration::from_secs(1);

/// The longest such wait, which bounds the recovery once the cause is fixed.
pub const SERVICE_BACKOFF_MAX: Duration = Duration::from_secs(60);

/// The longest delay after crashes of a primary's hosts. Its replicas are healthy meanwhile, and writes are stopped.
pub(crate) const PRIMARY_BACKOFF_MAX: Duration = Duration::from_secs(15);

/// How often the leader records the progress of the wait after a restore. A change of leader repeats at most this much.
pub(crate) const RESTORE_WAIT_TICK: Duration = Duration::from_secs(10);

/// How often an idle leader records cluster time while a window or a deadline runs. A restart of all nodes repeats at
/// most this much.
pub(crate) const PERIOD_TICK: Duration = Duration::from_secs(60);

/// How often the leader advances cluster time while a drain waits. A change of leader delays a deadline by at most
/// this.
pub(crate) const DRAIN_TICK: Duration = Duration::from_secs(10);

/// Obstacles that a failed drain or a problem names, which bounds its log entry.
pub(crate) const OBSTACLES_NAMED_MAX: usize = 8;

/// Characters of one obstacle, which may give a reason for each of thousands of machines.
pub(crate) const OBSTACLE_CHARS_MAX: usize = 500;

/// The first wait before a group's running members are stopped again for one that has failed everywhere. It doubles.
pub(crate) const GROUP_RETRY_FIRST_MS: u64 = 60_000;

/// How much longer than its interval a preference check must have been better elsewhere. A fault that all machines
/// share is reported by each within one interval.
pub(crate) const PREFERENCE_MARGIN: Duration = Duration::from_millis(250);

/// The longest such wait, for checks that run rarely.
pub(crate) const PREFERENCE_SETTLE_MAX: Duration = Duration::from_secs(5);

/// Servers and groups that are down, above which they are placed one by one instead of jointly.
pub(crate) const ARRANGED_MAX: usize = 64;

/// Running servers or groups that may move for one that is down.
pub(crate) const MOVES_MAX: usize = 4;

/// Steps of the search for one server's place. A step checks one machine.
pub(crate) const SEARCH_STEPS_MAX: usize = 20_000;

/// Steps of all searches in one round, which may be repeated for as long as a server fits nowhere.
pub(crate) const ROUND_STEPS_MAX: usize = 100_000;
