//! Derives the fault schedule from a seed.
//!
//! The schedule is pure: the same seed gives the same faults at the same times. Concurrent faults never exceed the
//! requested number and are never of the same kind. A fault that removes redundancy that others may need
//! ([`Nemesis::is_exclusive`]) runs alone. Only the leader's identity is resolved at injection time.

use std::time::Duration;

use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use crate::history::op;

/// Something that breaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Nemesis {
    /// The hosts are partitioned into two halves. Clients reach both.
    Partition,
    /// The leader is cut off from the other hosts, but not from clients.
    Isolate,
    /// One host receives nothing from another, while the reverse direction works.
    OneWay,
    /// A host's cable is pulled and put back again and again.
    Flap,
    /// Every host loses some of its packets.
    Loss,
    /// A host sends slowly.
    Slow,
    /// Every host sends a megabit a second.
    Narrow,
    /// One host's link has a high latency, or every link has.
    Latency,
    /// One of the client hosts is cut off.
    Clients,
    /// SIGSTOP for an agent, which also votes.
    Pause,
    /// SIGSTOP for everything on a host.
    PauseHost,
    /// SIGKILL for an agent, and a new one at once.
    Kill,
    /// SIGKILL for the shims of a host's servers.
    KillShims,
    /// SIGSTOP for the shims of a host's servers, and for nothing else.
    PauseShims,
    /// A host loses its power, and gets it back.
    Power,
    /// A host's disk is full.
    DiskFull,
    /// A host's disk stalls.
    DiskStall,
    /// A host's disk acknowledges syncs that it loses with the power.
    LostFsync,
    /// A host's wall clock is stepped by minutes or hours. It may be corrected later, and may also run at another rate.
    WallClock,
    /// Every agent is stopped gracefully and restarted, one after the other.
    Restart,
    /// A host is removed for good, and comes back as a new one with an empty disk.
    Churn,
    /// Every host gets the newer release, one after the other, and the upgrade is ended. Once.
    Upgrade,
    /// SIGKILL for all processes of the database, which starts again later.
    DatabaseKill,
    /// SIGSTOP for all processes of the database.
    DatabasePause,
    /// Packets between the database and one host are dropped, in one direction or both.
    DatabaseCutOne,
    /// Packets between the database and all hosts are dropped, in one direction or both.
    DatabaseCutAll,
}

/// The faults that need the PostgreSQL backend, by name.
pub const DATABASE_NEMESES: [(&str, Nemesis); 4] = [
    ("db-kill", Nemesis::DatabaseKill),
    ("db-pause", Nemesis::DatabasePause),
    ("db-cut-one", Nemesis::DatabaseCutOne),
    ("db-cut-all", Nemesis::DatabaseCutAll),
];

/// The faults that work on either backend, by name.
pub const NEMESES: [(&str, Nemesis); 22] = [
    ("partition", Nemesis::Partition),
    ("isolate", Nemesis::Isolate),
    ("one-way", Nemesis::OneWay),
    ("flap", Nemesis::Flap),
    ("loss", Nemesis::Loss),
    ("slow", Nemesis::Slow),
    ("narrow", Nemesis::Narrow),
    ("latency", Nemesis::Latency),
    ("clients", Nemesis::Clients),
    ("pause", Nemesis::Pause),
    ("pause-host", Nemesis::PauseHost),
    ("kill", Nemesis::Kill),
    ("kill-shims", Nemesis::KillShims),
    ("pause-shims", Nemesis::PauseShims),
    (op::POWER, Nemesis::Power),
    ("disk-full", Nemesis::DiskFull),
    ("disk-stall", Nemesis::DiskStall),
    (op::LOST_FSYNC, Nemesis::LostFsync),
    ("wall-clock", Nemesis::WallClock),
    ("restart", Nemesis::Restart),
    ("churn", Nemesis::Churn),
    ("upgrade", Nemesis::Upgrade),
];

impl Nemesis {
    /// Returns whether the fault must run alone. A disk that loses acknowledged writes leaves one copy fewer. The other
    /// copies are promised to suffice, so they must stay available.
    #[must_use]
    pub fn is_exclusive(self) -> bool {
        self == Self::LostFsync
    }

    /// Returns its name.
    #[must_use]
    pub fn name(self) -> &'static str {
        NEMESES.iter().chain(&DATABASE_NEMESES).find(|(_, nemesis)| *nemesis == self).map_or("?", |(name, _)| name)
    }
}

/// The target of a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    /// The leader at that time.
    Leader,
    /// This host.
    Host(usize),
}

/// One fault.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fault {
    /// The kind of fault.
    pub nemesis: Nemesis,
    /// When, counted from the beginning.
    pub after: Duration,
    /// How long the fault lasts.
    pub duration: Duration,
    /// Its target.
    pub target: Target,
    /// All hosts in some order: sides and partners are taken from it.
    pub order: Vec<usize>,
    /// Percent of packets, or the like.
    pub strength: u8,
}

/// Returns the faults in the order of their starts, with a limit on how many overlap.
#[must_use]
pub fn schedule(seed: u64, nemeses: &[Nemesis], hosts: usize, duration: Duration, overlap: usize) -> Vec<Fault> {
    let mut random = SmallRng::seed_from_u64(seed);
    let mut faults: Vec<Fault> = Vec::new();
    let ms = Duration::from_millis;
    // When each lane is free again.
    let mut lanes: Vec<Duration> = (0..overlap.max(1)).map(|_| ms(random.random_range(500..1_500))).collect();
    // Each once before any comes again: a short run has all of them.
    let mut left: Vec<Nemesis> = Vec::new();
    let mut upgraded = false;
    while !nemeses.is_empty() {
        if left.is_empty() {
            left = nemeses.iter().copied().filter(|nemesis| *nemesis != Nemesis::Upgrade || !upgraded).collect();
            left.shuffle(&mut random);
        }
        if left.is_empty() {
            break;
        }
        // The first of the earliest lanes, so that the schedule is deterministic.
        let lane = (0..lanes.len()).min_by_key(|lane| lanes[*lane]).expect("there is one at least");
        let mut at = lanes[lane];
        let on = |at| faults.iter().filter(move |fault: &&Fault| fault.after + fault.duration >= at);
        let Some(next) = left.iter().rposition(|nemesis| on(at).all(|fault| fault.nemesis != *nemesis)) else {
            // All that is left is on already.
            lanes[lane] = on(at).map(|fault| fault.after + fault.duration).min().unwrap_or(at) + ms(1);
            continue;
        };
        let nemesis = left.remove(next);
        upgraded |= nemesis == Nemesis::Upgrade;
        if nemesis.is_exclusive() {
            at = lanes.iter().copied().max().unwrap_or(at);
        }
        let mut order: Vec<usize> = (0..hosts).collect();
        order.shuffle(&mut random);
        // Faults of the leader are the most revealing.
        let target = if random.random_bool(0.5) { Target::Leader } else { Target::Host(order[0]) };
        let long = ms(match nemesis {
            // Longer than any lease's TTL.
            Nemesis::Power
            | Nemesis::DiskStall
            | Nemesis::DiskFull
            | Nemesis::LostFsync
            | Nemesis::Flap
            | Nemesis::Clients => random.random_range(2_500..6_000),
            Nemesis::Kill | Nemesis::KillShims => 0,
            _ => random.random_range(800..4_500),
        });
        let strength = random.random_range(2..25);
        let pause = ms(random.random_range(300..2_500));
        if at + long > duration {
            break;
        }
        faults.push(Fault { nemesis, after: at, duration: long, target, order, strength });
        match nemesis.is_exclusive() {
            true => lanes.fill(at + long + pause),
            false => lanes[lane] = at + long + pause,
        }
    }
    faults
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn same_seed_gives_the_same_sequential_schedule() {
        let all = NEMESES.map(|(_, nemesis)| nemesis);
        let duration = Duration::from_secs(300);
        let faults = schedule(7, &all, 5, duration, 1);
        assert_eq!(faults, schedule(7, &all, 5, duration, 1));
        assert_ne!(faults, schedule(8, &all, 5, duration, 1));
        for pair in faults.windows(2) {
            assert!(pair[0].after + pair[0].duration < pair[1].after, "{pair:?}");
        }
        assert!(faults.iter().all(|fault| fault.after + fault.duration <= duration));
        for nemesis in all {
            assert!(faults.iter().any(|fault| fault.nemesis == nemesis), "{nemesis:?} never comes");
        }
        let upgrades = faults.iter().filter(|fault| fault.nemesis == Nemesis::Upgrade);
        assert_eq!(upgrades.count(), 1);
        assert!(schedule(7, &[], 5, duration, 1).is_empty());
    }

    #[test]
    fn faults_overlap_up_to_the_limit_but_never_with_their_own_kind() {
        let all = NEMESES.map(|(_, nemesis)| nemesis);
        let duration = Duration::from_secs(300);
        let mut max_overlap = 0;
        for seed in 0..20 {
            let faults = schedule(seed, &all, 5, duration, 3);
            for (i, fault) in faults.iter().enumerate() {
                assert!(i == 0 || faults[i - 1].after <= fault.after, "by their beginnings");
                let overlaps = |other: &&Fault| other.after + other.duration >= fault.after;
                let concurrent: Vec<Nemesis> = faults[..i].iter().filter(overlaps).map(|other| other.nemesis).collect();
                assert!(!concurrent.contains(&fault.nemesis), "{:?} overlaps itself", fault.nemesis);
                assert!(
                    !fault.nemesis.is_exclusive() || concurrent.is_empty(),
                    "{:?} overlaps {concurrent:?}",
                    fault.nemesis
                );
                assert!(
                    !concurrent.iter().any(|other| other.is_exclusive()),
                    "{concurrent:?} overlaps {:?}",
                    fault.nemesis
                );
                max_overlap = max_overlap.max(concurrent.len() + 1);
            }
            assert!(all.iter().all(|nemesis| faults.iter().any(|fault| fault.nemesis == *nemesis)), "seed {seed}");
        }
        assert_eq!(max_overlap, 3);
        // Fewer kinds than could be broken at a time.
        let single_kind = schedule(7, &[Nemesis::Power], 5, duration, 3);
        assert!(
            single_kind.len() > 20
                && single_kind.windows(2).all(|pair| pair[0].after + pair[0].duration < pair[1].after)
        );
    }
}
