//! The reset of a connected machine whose agent cannot end a server, as happens on dead storage.
//!
//! 1. The leader drains the machine, so that its other work moves without a loss.
//! 2. The leader ends the machine's session. The stuck instance then outlives its deadline, so a watchdog resets the
//!    host, and the fence hook runs even if the agent connects again.
//! 3. The drain ends once nothing is stuck. A machine that a hook has cut off stays drained until it has booted.
//!
//! Invariants:
//! - Only the machine's own agent can cause a reset, and only in the boot on which it has reported.
//! - A pause of any server on the machine prevents a reset, and ends one that has begun.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::Cordon;
use crate::doc::document;
use crate::feature::PROOFS;
use crate::name::{MachineName, ServerName};
use crate::server::proof::stuck_instance;
use crate::server::{FenceLevel, HookStep, Placement, Server, Wanted};
use crate::state::State;

document! {
    /// A reset that has begun.
    pub struct Reset {
        /// The boot that is stuck.
        pub(super) boot_id: String = since PROOFS,
        /// The cordon that the machine gets back afterwards.
        pub(super) cordon: Option<Cordon> = since PROOFS,
        /// Whether the hand-over has ended, so that the machine may be switched off.
        pub is_due: bool = since PROOFS,
        /// Whether a fence hook has succeeded against the machine.
        pub is_fenced: bool = since PROOFS,
    }
}

/// A step of a reset.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ResetStep {
    /// Drains the machine.
    HandOver,
    /// Ends its session, and lets fence hooks run against it.
    Fence,
    /// Restores its cordon.
    End,
}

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

/// Returns the machine on which a server may be alive.
fn host(server: &Server) -> Option<&MachineName> {
    match &server.placement {
        Placement::Assigned(at) => Some(&at.machine),
        Placement::Expired(lost) if lost.fence.is_none() => Some(&lost.machine),
        _ => None,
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
    pub fn reset_obstacle(&self, server: &Server) -> Option<ResetObstacle<'_>> {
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
        let paused = self.servers().find(|(_, other)| host(other) == host(server) && self.pause_of(other).is_some());
        let upgrade = (self.feature_level() < PROOFS).then_some(ResetObstacle::Upgrade);
        paused.map(|(name, _)| ResetObstacle::Paused(name)).or(upgrade)
    }

    /// Returns each machine that should be reset, with a server that is stuck on it. A machine may appear repeatedly.
    pub fn wanted_resets(&self) -> impl Iterator<Item = (&MachineName, &ServerName)> {
        self.servers().filter_map(|(name, server)| {
            let stuck = stuck_instance(self, name).filter(|stuck| stuck.needs_reset)?;
            self.reset_obstacle(server).is_none().then_some((stuck.machine, name))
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
        let Some(machine) = self.server(name).and_then(host).filter(|machine| self.reset(machine).is_some()) else {
            return false;
        };
        let related = self.group(name).into_iter().chain(self.dependents(name)).map(|(other, _)| other);
        let mut stuck = related.chain([name]).filter_map(|other| stuck_instance(self, other));
        stuck.any(|stuck| stuck.needs_reset && stuck.machine == machine)
    }
}
