//! Tells which machines should be reset, and why others should not.

use std::fmt;
use std::sync::Arc;

use super::Reset;
use crate::feature::PROOFS;
use crate::name::{MachineName, ServerName};
use crate::server::held_mounts::query::instance_machine;
use crate::server::proof::stuck_instance;
use crate::server::{FenceLevel, HookStep, Placement, Wanted};
use crate::state::State;

/// Why the leader does not reset a machine for a stuck server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResetObstacle<'a> {
    /// Nothing could switch the machine off.
    NoMeans,
    /// No other machine waits for the server.
    Stopped,
    /// An operator has paused this server on the machine.
    Paused(&'a ServerName),
    /// The cluster's feature level is too low.
    Upgrade,
}

impl fmt::Display for ResetObstacle<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoMeans => f.write_str("the server has neither a fence hook nor a watchdog"),
            Self::Stopped => f.write_str("the server should not run"),
            Self::Paused(server) => write!(f, "server {server} is paused"),
            Self::Upgrade => f.write_str("the cluster's upgrade is not finished"),
        }
    }
}

impl State {
    /// Returns a machine's reset, if one has begun.
    #[must_use]
    pub fn reset(&self, machine: &MachineName) -> Option<&Reset> {
        self.machines.resets.get(machine).map(Arc::as_ref)
    }

    /// Returns every reset that has begun.
    pub fn resets(&self) -> impl Iterator<Item = (&MachineName, &Reset)> {
        self.machines.resets.iter().map(|(machine, reset)| (machine, &**reset))
    }

    /// Returns why the leader would not reset the machine of a stuck server, apart from the quorum.
    #[must_use]
    pub fn reset_obstacle(&self, name: &ServerName) -> Option<ResetObstacle<'_>> {
        let (server, machine) = (self.server(name)?, instance_machine(self, name));
        let level = match &server.placement {
            Placement::Assigned(at) => at.fence.level,
            Placement::Expired(lost) => lost.earned.level,
            Placement::Unplaced { .. } | Placement::Failed { .. } => FenceLevel::F0,
        };
        if level < FenceLevel::F4 && !server.spec.hooks.contains_key(&HookStep::Fence) {
            return Some(ResetObstacle::NoMeans);
        }
        if server.wanted == Wanted::Stopped {
            return Some(ResetObstacle::Stopped);
        }
        let paused = self
            .servers()
            .find(|(other, record)| self.pause_of(record).is_some() && instance_machine(self, other) == machine);
        let upgrade = (self.feature_level() < PROOFS).then_some(ResetObstacle::Upgrade);
        paused.map(|(name, _)| ResetObstacle::Paused(name)).or(upgrade)
    }

    /// Returns each machine that should be reset, with a server that is stuck on it. A machine may appear repeatedly.
    pub fn wanted_resets(&self) -> impl Iterator<Item = (&MachineName, &ServerName)> {
        self.servers().filter_map(|(name, _)| {
            let stuck = stuck_instance(self, name).filter(|stuck| stuck.needs_reset)?;
            self.reset_obstacle(name).is_none().then_some((stuck.machine, name))
        })
    }

    /// Returns whether a fence hook may run against a machine although it is connected.
    #[must_use]
    pub fn is_reset_due(&self, machine: &MachineName) -> bool {
        self.reset(machine).is_some_and(|reset| reset.is_due) && self.wanted_resets().any(|(it, _)| it == machine)
    }

    /// Returns whether a machine's reset has nothing left to do.
    #[must_use]
    pub fn is_reset_over(&self, machine: &MachineName) -> bool {
        let Some((reset, record)) = self.reset(machine).zip(self.machine(machine)) else { return false };
        record.incarnation.boot_id != reset.boot_id
            || !reset.is_fenced && self.wanted_resets().all(|(it, _)| it != machine)
    }

    /// Returns whether a server cannot leave its machine before a reset: it, its group or a dependent is stuck there.
    #[must_use]
    pub fn waits_for_reset(&self, name: &ServerName) -> bool {
        let Some(machine) = instance_machine(self, name).filter(|machine| self.reset(machine).is_some()) else {
            return false;
        };
        let related = self.group(name).into_iter().chain(self.dependents(name)).map(|(other, _)| other);
        let mut stuck = related.chain([name]).filter_map(|other| stuck_instance(self, other));
        stuck.any(|stuck| stuck.needs_reset && stuck.machine == machine)
    }
}
