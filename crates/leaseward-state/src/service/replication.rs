//! Services with a primary and replicas: what each candidate is known to hold, and which one may be promoted.
//!
//! While such a service is certainly inactive, a round is open, in which the candidates report their positions.
//!
//! Invariants:
//! - A position counts only for the epoch and the instance in which it was read.
//! - Unless an operator forces it, the winner reaches the floor, the lag limit and every reported position, and has not
//!   diverged from the last primary.
//! - A round does without a candidate only if the winner reaches that candidate's bound, or `may_miss` allows it,
//!   or it is the last primary and a replica has all but its last seconds of writes (or is within `max_lag`).

pub(crate) mod command;
pub(crate) mod poll;
mod query;

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::doc::document;
use crate::failure::Failure;
use crate::feature::{REPLICAS, SAFE_DEFAULTS, WATCHED_REPLICAS};
use crate::name::{MachineName, ServerName};
use crate::rules::SafetyRule;
use crate::server::ServerSpec;
use crate::token::{FencingToken, Revision};

/// How much data an instance has: its history, then its offset.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Position(pub u64, pub u64);

impl Position {
    /// Reads the output of `position`: an offset, or a history and an offset.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        match text.split_whitespace().map(|word| word.parse().ok()).collect::<Option<Vec<u64>>>()?[..] {
            [offset] => Some(Self(0, offset)),
            [history, offset] => Some(Self(history, offset)),
            _ => None,
        }
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self(0, offset) => write!(f, "{offset}"),
            Self(history, offset) => write!(f, "{history}:{offset}"),
        }
    }
}

/// One start of a server. Every restart gives another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostRun {
    /// The server.
    pub server: ServerName,
    /// The machine on which the server runs.
    pub machine: MachineName,
    /// Its fencing token.
    pub token: FencingToken,
    /// The start attempt under that token.
    pub attempt: u32,
}

/// What an agent must run in a candidate. The revision tells one such request from the next.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Duty {
    /// Run `follow` until it succeeds.
    Follow(Revision),
    /// Run `position` in the primary until it succeeds. If the order repeats, go on and report each change.
    Record(Revision),
    /// Run `position` repeatedly, and report each change.
    Compete(Revision),
    /// Run `follow_check` repeatedly, and report each change.
    Check(Revision),
}

/// An activation whose `activate` succeeded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Primary {
    /// The run of the server that hosts the service.
    pub run: HostRun,
    /// The service's fencing token.
    pub token: FencingToken,
    /// The entry from which the others must follow it.
    pub since: Revision,
}

/// A planned move, from the request to deactivate until the next claim.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Switchover {
    /// The old primary, which has every write.
    pub from: HostRun,
    /// Whether the leader has stopped waiting for a target.
    pub is_abandoned: bool,
    /// Whether the service returns to the old primary although that is due to stop, which postpones the stop.
    pub returns: bool,
}

document! {
    /// A candidate, or a former one that may still have writes.
    pub struct ReplicaRecord {
        /// Its instance, once that has finished starting.
        pub run: Option<HostRun> = since REPLICAS,
        /// What the agent must run in that instance.
        pub duty: Option<Duty> = since REPLICAS,
        /// Why the duty's command failed last.
        pub error: Option<Failure> = since REPLICAS,
        /// Whether `follow` succeeded in that instance, for the last primary.
        pub has_followed: bool = since REPLICAS,
        /// The position of that instance in the open round.
        pub position: Option<Position> = since REPLICAS,
        /// Whether it may have data. A candidate that was added later has none until it follows a primary.
        pub may_have_data: bool = since REPLICAS,
        /// A position beyond which it has acknowledged no write, if one is known.
        pub bound: Option<Position> = since REPLICAS,
        /// Whether it was proven stopped while the primary was active.
        pub(crate) is_stopped: bool = since REPLICAS,
        /// Whether the primary is known to have continued without it.
        pub(crate) is_stale: bool = since REPLICAS,
        /// The position with which it won, until an `activate` succeeds. A failed one may have raised its history.
        pub(crate) won_with: Option<Position> = since REPLICAS,
        /// Why `follow_check` failed. It remains through the repair, until the check passes.
        pub fault: Option<Failure> = since WATCHED_REPLICAS,
        /// The lag that `follow_check` printed last.
        pub lag: Option<u64> = since WATCHED_REPLICAS,
        /// Whether it became a primary without `activate`. Its position is then the end of what it has from the
        /// primary.
        pub is_diverged: bool = since WATCHED_REPLICAS,
    }
}

impl ReplicaRecord {
    /// Discards what is known about its replication, so that `follow` runs again.
    pub(super) fn reset_following(&mut self) {
        (self.has_followed, self.fault, self.lag) = (false, None, None);
    }

    /// Discards its report in the open round.
    pub(super) fn reset_position(&mut self) {
        (self.position, self.is_diverged) = (None, false);
    }
}

document! {
    /// The state of a service that has `position` or `follow`.
    pub struct Replication {
        /// Whether a round is open.
        pub is_open: bool = since REPLICAS,
        /// The entry after which a position must have been read.
        pub epoch: Revision = since REPLICAS,
        /// The lowest position that may be promoted.
        pub floor: Position = since REPLICAS,
        /// The current or last primary. `None` if a round must wait for it as for any other candidate.
        pub primary: Option<Primary> = since REPLICAS,
        /// Whether the floor is the position of that primary after `activate`.
        pub(crate) is_recorded: bool = since REPLICAS,
        /// The candidates.
        pub replicas: BTreeMap<ServerName, ReplicaRecord> = since REPLICAS,
        /// The planned move, if any.
        pub switchover: Option<Switchover> = since REPLICAS,
        /// The instance that an operator chose, whatever its position.
        pub forced: Option<HostRun> = since REPLICAS,
        /// The only instance that may claim the grant.
        pub winner: Option<HostRun> = since REPLICAS,
        /// The spec with which the primary's host keeps running until the service has left it.
        pub(crate) held_spec: Option<(ServerName, FencingToken, ServerSpec)> = since REPLICAS,
        /// Whether there has been no primary since a restore. Instances that the backup does not know may have data.
        pub is_restored: bool = since REPLICAS,
        /// The last position that the primary reported.
        pub reached: Option<Position> = since WATCHED_REPLICAS,
        /// That position, less `max_lag`.
        pub lag_floor: Option<Position> = since WATCHED_REPLICAS,
        /// The position that the primary reported before `reached`, unless the service has `max_lag`. A replica that
        /// keeps up has had seconds to reach it, so one that has not is stale, whatever the unit of the offset.
        pub reached_earlier: Option<Position> = since SAFE_DEFAULTS,
    }
}

impl Replication {
    /// Returns the old primary, while a planned move waits for a target.
    #[must_use]
    pub fn leaving(&self) -> Option<&HostRun> {
        self.switchover.as_ref().filter(|switchover| !switchover.is_abandoned).map(|switchover| &switchover.from)
    }

    /// Returns the old primary, if the service returns to it although it is due to stop.
    #[must_use]
    pub fn returning(&self) -> Option<&HostRun> {
        self.switchover.as_ref().filter(|switchover| switchover.returns).map(|switchover| &switchover.from)
    }

    /// Returns a server's position in the open round.
    #[must_use]
    pub fn position(&self, server: &ServerName) -> Option<Position> {
        self.replicas.get(server)?.position
    }

    /// Returns whether the service has never had a primary, as far as the record knows.
    #[must_use]
    pub fn is_first(&self) -> bool {
        self.primary.is_none() && self.switchover.is_none() && self.floor == Position::default()
    }

    /// Returns whether the primary's position is needed for the floor, or for the bound of a stopped replica.
    #[must_use]
    pub fn awaits_record(&self) -> bool {
        !self.is_recorded
            || self
                .replicas
                .values()
                .any(|replica| replica.is_stopped && replica.may_have_data && replica.bound.is_none())
    }

    /// Returns the position that the winner must reach, whatever the candidates report.
    fn lowest_allowed(&self) -> Position {
        let floor = (!SafetyRule::PositionFloor.is_disabled()).then_some(self.floor);
        floor.max(self.lag_floor.filter(|_| !SafetyRule::LagLimit.is_disabled())).unwrap_or_default()
    }

    /// Returns the position that the winner must reach.
    #[must_use]
    pub fn needed(&self) -> Position {
        let reported = self.replicas.values().filter_map(|replica| replica.position);
        reported.filter(|_| !SafetyRule::PromoteHighest.is_disabled()).fold(self.lowest_allowed(), Position::max)
    }

    /// Returns the servers that have not reported, and may have writes beyond [`Self::needed`].
    pub fn missing(&self) -> impl Iterator<Item = (&ServerName, &ReplicaRecord)> {
        let needed = self.needed();
        // Only a replica that ran and kept up until the end stands in for the primary.
        // The primary's first report is the floor, so that rule's mutant must drop this limit too.
        let is_disabled = SafetyRule::LagLimit.is_disabled() || SafetyRule::PositionFloor.is_disabled();
        let recent = self.reached_earlier.filter(|_| !is_disabled);
        let is_current = |replica: &ReplicaRecord| {
            replica.may_have_data
                && !replica.is_stale
                && !replica.is_diverged
                && replica.position >= Some(self.lowest_allowed()).max(recent)
        };
        let is_replaced = self.switchover.is_none() && self.replicas.values().any(is_current);
        let replaced = self.primary.as_ref().filter(|_| is_replaced).map(|primary| &primary.run.server);

        self.replicas.iter().filter(move |(name, replica)| {
            let is_covered =
                replica.bound.is_some_and(|bound| bound <= needed || SafetyRule::ExcuseBound.is_disabled());
            let is_excused = is_covered || Some(*name) == replaced || SafetyRule::RoundAwaits.is_disabled();
            replica.may_have_data && replica.position.is_none() && !is_excused
        })
    }

    /// Returns whether a server may win the round, if that does without `may_miss` reports.
    #[must_use]
    pub fn may_promote(&self, server: &ServerName, may_miss: u32) -> bool {
        let replica = self.replicas.get(server).filter(|_| self.is_open);
        let Some(ReplicaRecord { run: Some(run), is_diverged, .. }) = replica else { return false };
        if self.forced.as_ref() == Some(run) {
            return true;
        }
        match &self.switchover {
            _ if *is_diverged => false,
            // Without the old primary's position, only that instance is known to have every write.
            Some(Switchover { from, is_abandoned, .. }) if self.missing().any(|(name, _)| *name == from.server) => {
                *is_abandoned && from == run
            }
            _ => self.position(server) >= Some(self.needed()) && self.missing().count() <= may_miss as usize,
        }
    }

    /// Lists the reported positions.
    #[must_use]
    pub fn describe_positions(&self) -> String {
        let describe = |(name, replica): (&ServerName, &ReplicaRecord)| {
            Some(format!("{name} {}at {}", if replica.is_diverged { "diverged " } else { "" }, replica.position?))
        };
        let reported: Vec<_> = self.replicas.iter().filter_map(describe).collect();
        if reported.is_empty() { "no position reported".to_owned() } else { reported.join(", ") }
    }

    pub(super) fn is_running(&self, run: &HostRun) -> bool {
        self.replicas.get(&run.server).is_some_and(|replica| replica.run.as_ref() == Some(run))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn position_is_one_or_two_integers_with_the_history_first() {
        assert_eq!(Position::parse(" 7\r\n"), Some(Position(0, 7)));
        assert!(Position::parse("2 0") > Position::parse("1 18446744073709551615"));
        for text in ["", "-1", "1 2 3", "1.5", "0/16B3748", "18446744073709551616", "ERR 1"] {
            assert_eq!(Position::parse(text), None, "{text}");
        }
    }
}
