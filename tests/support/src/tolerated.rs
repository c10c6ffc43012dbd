//! The faults that stop no healthy server and lose no lease, and random schedules of them. Pure.
//!
//! This is the one definition behind `docs/reference/tolerated-faults.md`; `TOLERATED.md` derives the bounds.
//! The simulation and the chaos harness both run its schedules.

use std::time::Duration;

/// The shortest TTL for which the bounds hold on Raft, with the default timing profile.
pub const TTL_MIN: Duration = Duration::from_secs(3);

/// From this TTL on, an election has time for retransmissions and slow links. It is also the minimum on PostgreSQL.
pub const TTL_LONG: Duration = Duration::from_secs(10);

/// The packets that [`Kind::Loss`] drops.
pub const LOSS_PERCENT: u8 = 1;

/// The largest packet that [`Kind::LargePackets`] lets through, in bytes.
pub const PACKET_BYTES_MAX: usize = 1_200;

/// The bandwidth of the link of [`Kind::BulkTransfer`].
pub const SLOW_LINK_KILOBITS: u32 = 2_000;

/// For how long its router queues packets before it drops them.
pub const SLOW_LINK_QUEUE: Duration = Duration::from_secs(1);

/// The concurrent writes of [`Kind::Requests`].
pub const BURST: usize = 200;

/// The clients of [`Kind::KeyLoad`], each with one request at a time.
pub const KEY_CLIENTS: usize = 50;

/// Their watchers, which match every write and are never read.
pub const KEY_WATCHERS: usize = 500;

/// The largest clock step that is injected: ten years.
const STEP_MAX: Duration = Duration::from_secs(3_650 * 86_400);

/// A kind of fault. Each is one row of the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[expect(missing_docs, reason = "`Kind::row` describes each")]
pub enum Kind {
    ClockBack,
    ClockForward,
    Loss,
    Blackout,
    Delay,
    DiskStall,
    DiskSlow,
    DiskFull,
    AllDisksStall,
    DatabaseLatency,
    DnsOutage,
    LeaderTransfer,
    LeaderLoss,
    LeaderPort,
    LeaderBacklog,
    LargePackets,
    SiteLink,
    BulkTransfer,
    Restart,
    PlannedRestart,
    LogStall,
    Requests,
    Starvation,
    KeyLoad,
}

/// The limit of a fault.
#[derive(Clone, Copy)]
enum Bound {
    /// A clock step of any size.
    Step,
    /// It may last for any time.
    Endless,
    /// It lasts for at most the TTL divided by this.
    Lasts(u32),
    /// For any time, it adds a latency of at most the TTL divided by this, up to a cap.
    Adds(u32, Duration),
    /// The fault has no duration.
    Instant,
}

impl Kind {
    /// Every kind.
    pub const ALL: [Self; 24] = [
        Self::ClockBack,
        Self::ClockForward,
        Self::Loss,
        Self::Blackout,
        Self::Delay,
        Self::DiskStall,
        Self::DiskSlow,
        Self::DiskFull,
        Self::AllDisksStall,
        Self::DatabaseLatency,
        Self::DnsOutage,
        Self::LeaderTransfer,
        Self::LeaderLoss,
        Self::LeaderPort,
        Self::LeaderBacklog,
        Self::LargePackets,
        Self::SiteLink,
        Self::BulkTransfer,
        Self::Restart,
        Self::PlannedRestart,
        Self::LogStall,
        Self::Requests,
        Self::Starvation,
        Self::KeyLoad,
    ];

    /// Returns the name, the description and the bound.
    fn row(self) -> (&'static str, &'static str, Bound) {
        use Bound::{Adds, Endless, Instant, Lasts, Step};
        match self {
            Self::ClockBack => ("clock-back", "A wall clock steps back", Step),
            Self::ClockForward => ("clock-forward", "A wall clock steps forward", Step),
            Self::Loss => ("loss", "Packets are lost at random", Endless),
            Self::Blackout => ("blackout", "One machine loses all packets", Lasts(8)),
            Self::Delay => ("delay", "Packets are delayed, each way", Adds(50, Duration::from_millis(100))),
            Self::DiskStall => ("disk-stall", "One voter's disk stalls", Endless),
            Self::DiskSlow => ("disk-slow", "Each sync of one voter's disk is slow", Adds(10, Duration::MAX)),
            Self::DiskFull => ("disk-full", "One voter's disk is full", Endless),
            Self::AllDisksStall => ("all-disks-stall", "All voters' disks stall", Lasts(4)),
            Self::DatabaseLatency => ("db-latency", "Each database commit is slow", Adds(10, Duration::MAX)),
            Self::DnsOutage => ("dns-outage", "DNS fails or is silent", Endless),
            Self::LeaderTransfer => ("leader-transfer", "Leadership is transferred", Instant),
            Self::LeaderLoss => ("leader-loss", "The leader loses its power or network", Endless),
            Self::LeaderPort => {
                ("leader-port", "A firewall drops the connections to the leader, but not its own", Endless)
            }
            Self::LeaderBacklog => ("leader-backlog", "The leader accepts no new connection", Endless),
            Self::LargePackets => ("large-packets", "The leader receives no large packet", Endless),
            Self::SiteLink => {
                ("site-link", "The link between two sites breaks, and both reach a third Raft voter", Endless)
            }
            Self::BulkTransfer => {
                ("bulk-transfer", "A Raft voter sends config or a snapshot over a slow link", Endless)
            }
            Self::Restart => ("restart", "An agent is killed and starts again", Lasts(4)),
            Self::PlannedRestart => {
                ("planned-restart", "An agent is stopped and starts again, also with another TTL", Lasts(2))
            }
            Self::LogStall => ("log-stall", "Nothing reads the agents' standard error", Endless),
            Self::Requests => ("requests", "Clients send a burst of writes", Instant),
            Self::Starvation => ("starvation", "A voter or agent gets no CPU time", Lasts(4)),
            Self::KeyLoad => ("key-load", "etcd clients send requests without pause", Endless),
        }
    }

    /// Returns the name under which it is counted.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.row().0
    }

    /// Returns whether the fault is tolerated with this backend.
    #[must_use]
    pub fn applies(self, has_database: bool) -> bool {
        match self {
            Self::DatabaseLatency => has_database,
            Self::SiteLink | Self::BulkTransfer => !has_database,
            _ => true,
        }
    }

    /// Returns whether it is a background fault. The others are interruptions, which come one at a time.
    fn is_background(self, ttl: Duration) -> bool {
        match self {
            Self::ClockBack | Self::DnsOutage | Self::LogStall | Self::Requests => true,
            Self::Loss | Self::Delay => ttl >= TTL_LONG,
            _ => false,
        }
    }

    /// Returns the background faults that must not overlap this interruption.
    fn excludes(self) -> &'static [Self] {
        match self {
            // Two commits leave only a twentieth of the TTL before a renewal times out.
            Self::DatabaseLatency => &[Self::Loss, Self::Delay],
            _ => &[],
        }
    }
}

/// One fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fault {
    /// The kind of fault.
    pub kind: Kind,
    /// The size of the step, the added latency, or else the duration.
    pub size: Duration,
    /// A random number, from which the harness chooses the host and the variant.
    pub choice: usize,
}

/// The next action of a harness.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Injects a fault.
    Begin(Fault),
    /// Heals it. A stepped clock stays as it is.
    End(Fault),
    /// Lets time pass.
    Wait(Duration),
}

/// Returns a schedule with each of `kinds` at least once, at whose end every fault is healed. `random(n)` draws a
/// number below `n`.
pub fn schedule(ttl: Duration, kinds: &[Kind], random: &mut impl FnMut(u64) -> u64) -> Vec<Action> {
    let (background, mut interruptions): (Vec<Kind>, Vec<Kind>) =
        kinds.iter().partition(|kind| kind.is_background(ttl));
    let (mut actions, mut active, mut unused) = (Vec::new(), Vec::<Fault>::new(), background.clone());
    while !interruptions.is_empty() || !unused.is_empty() {
        let left = interruptions.len() as u64;
        let next = (left > 0).then(|| interruptions.swap_remove(random(left) as usize));
        let mut selected = background.clone();
        selected.retain(|kind| random(2) == 0 && next.is_none_or(|next| !next.excludes().contains(kind)));
        unused.retain(|kind| !selected.contains(kind));
        actions.extend(active.extract_if(.., |fault| !selected.contains(&fault.kind)).map(Action::End));
        selected.retain(|kind| active.iter().all(|fault| fault.kind != *kind));
        let (brief, long_lived): (Vec<_>, Vec<_>) =
            selected.into_iter().map(|kind| draw(kind, ttl, random)).partition(|(_, lasts)| lasts.is_zero());
        active.extend(long_lived.iter().map(|(fault, _)| *fault));
        actions.extend(long_lived.iter().map(|(fault, _)| Action::Begin(*fault)));
        // The interruption may begin at any point between two renewals.
        actions.push(Action::Wait(ttl / 8 + ttl / 4 * random(1_000) as u32 / 1_000));
        for (fault, lasts) in brief.into_iter().chain(next.map(|kind| draw(kind, ttl, random))) {
            actions.extend([Action::Begin(fault), Action::Wait(lasts), Action::End(fault)]);
        }
        actions.push(Action::Wait(ttl * 3 / 8));
    }
    actions.extend(active.into_iter().map(Action::End));
    actions
}

/// Draws a fault and its duration. Half of them are at their bound.
fn draw(kind: Kind, ttl: Duration, random: &mut impl FnMut(u64) -> u64) -> (Fault, Duration) {
    let percent = (1 + random(200) as u32).min(100);
    let part = |max: Duration| max * percent / 100;
    let (size, lasts) = match kind.row().2 {
        Bound::Step => (STEP_MAX / (1 << random(31)), Duration::ZERO),
        // No session outlasts a fault that blocks its renewals for a whole TTL.
        Bound::Endless => (part(ttl), part(ttl)),
        Bound::Lasts(divisor) => (part(ttl / divisor), part(ttl / divisor)),
        Bound::Adds(divisor, cap) => (part(cap.min(ttl / divisor)), ttl),
        Bound::Instant => (Duration::ZERO, Duration::ZERO),
    };
    (Fault { kind, size, choice: random(1 << 16) as usize }, lasts)
}

/// Returns a schedule that must fail: a blackout of one TTL. The choice 0 stands for a machine that runs a server.
#[must_use]
pub fn beyond_bounds(ttl: Duration) -> Vec<Action> {
    let fault = Fault { kind: Kind::Blackout, size: ttl, choice: 0 };
    vec![Action::Begin(fault), Action::Wait(ttl), Action::End(fault)]
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: &str = include_str!("../../../docs/reference/tolerated-faults.md");

    fn table_row(kind: Kind) -> String {
        let (name, description, bound) = kind.row();
        let bound = match (kind, bound) {
            (Kind::Loss, _) => format!("{LOSS_PERCENT}%, for any time"),
            (Kind::BulkTransfer, _) => {
                format!(
                    "{} Mbit/s with {} s of queue, for any time",
                    SLOW_LINK_KILOBITS / 1_000,
                    SLOW_LINK_QUEUE.as_secs()
                )
            }
            (Kind::Requests, _) => format!("{BURST} at once"),
            (Kind::KeyLoad, _) => format!("{KEY_CLIENTS} clients and {KEY_WATCHERS} watchers, for any time"),
            (_, Bound::Step) => "Any size".to_owned(),
            (_, Bound::Endless) => "For any time".to_owned(),
            (_, Bound::Instant) => "To any voter".to_owned(),
            (_, Bound::Lasts(divisor)) => format!("For T/{divisor}"),
            (_, Bound::Adds(divisor, Duration::MAX)) => format!("By T/{divisor}, for any time"),
            (_, Bound::Adds(divisor, cap)) => format!("By min(T/{divisor}, {} ms), for any time", cap.as_millis()),
        };
        let class = match [TTL_MIN, TTL_LONG].map(|ttl| kind.is_background(ttl)) {
            [true, _] => "Background".to_owned(),
            [false, true] => format!("Background if T ≥ {} s, else interruption", TTL_LONG.as_secs()),
            [false, false] => "Interruption".to_owned(),
        };
        let excluded: Vec<_> = kind.excludes().iter().map(|kind| format!("`{}`", kind.name())).collect();
        let exclusion_prefix = if excluded.is_empty() { "" } else { "; not during " };
        format!("| `{name}` | {description} | {bound} | {class}{exclusion_prefix}{} |\n", excluded.join(", "))
    }

    #[test]
    fn documented_table_matches_the_definition() {
        let table = Kind::ALL.map(table_row).concat();
        assert!(PAGE.contains(&format!("---|\n{table}\n")), "the table should be:\n{table}");
        let minimum = format!("T ≥ {} s on Raft and T ≥ {} s on PostgreSQL", TTL_MIN.as_secs(), TTL_LONG.as_secs());
        assert!(PAGE.contains(&minimum), "{minimum}");
    }

    #[test]
    fn schedules_have_every_kind_and_only_the_documented_overlaps() {
        let mut state = 1_u64;
        let mut random = |below| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (state >> 33) % below
        };
        for ttl in [TTL_MIN, TTL_LONG].repeat(50) {
            let (mut active, mut unused, mut quiet_time) = (Vec::<Kind>::new(), Kind::ALL.to_vec(), ttl);
            for action in schedule(ttl, &Kind::ALL, &mut random) {
                match action {
                    Action::Begin(Fault { kind, .. }) => {
                        assert!(active.iter().all(|on| on.is_background(ttl) && !kind.excludes().contains(on)));
                        assert!(kind.is_background(ttl) || quiet_time >= ttl / 2);
                        unused.retain(|other| *other != kind);
                        active.push(kind);
                    }
                    Action::End(Fault { kind, .. }) => {
                        active.retain(|other| *other != kind);
                        quiet_time = if kind.is_background(ttl) { quiet_time } else { Duration::ZERO };
                    }
                    Action::Wait(time) => quiet_time += time,
                }
            }
            assert_eq!((active, unused), (vec![], vec![]));
        }
    }
}
