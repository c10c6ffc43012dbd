//! The status that a machine reports for a server that it runs. `format/status.rs` has its stored form.

use std::fmt;

use super::HookStep;
use crate::failure::Failure;

/// The status that a machine reports for a server that it runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ServerStatus {
    /// The assignment is committed, and the agent has not reported yet.
    Ordered,
    /// The server's resources are being prepared: config sets, mounts, addresses, hooks.
    Preparing {
        /// The current step.
        step: String,
    },
    /// The process runs; it has not passed its first check.
    Starting {
        /// Its process id on the machine.
        pid: u32,
    },
    /// It passed its check.
    Running {
        /// Its process id on the machine.
        pid: u32,
    },
    /// Its checks fail.
    Unhealthy {
        /// Its process id on the machine.
        pid: u32,
        /// The reason that the check failed.
        why: Failure,
    },
    /// It keeps its lease and its resources, but an operator or a package manager has taken it out of service.
    Idle {
        /// Its process id on the machine.
        pid: u32,
        /// Why it serves nothing.
        cause: IdleCause,
    },
    /// It ended and waits for its restart in place.
    Restarting {
        /// How it ended.
        why: Failure,
    },
    /// It is being stopped.
    Stopping,
    /// The instance is dead, but its cleanup is blocked, for example by a busy mount or a failed hook.
    Stuck {
        /// The blocked step.
        step: StuckStep,
        /// The cause.
        why: Failure,
    },
}

impl ServerStatus {
    /// Returns whether the server has passed its start, and its run has not begun to end.
    #[must_use]
    pub fn is_started(&self) -> bool {
        matches!(self, Self::Running { .. } | Self::Unhealthy { .. } | Self::Idle { .. })
    }

    /// Returns whether an operator has frozen the server's processes.
    #[must_use]
    pub fn is_suspended(&self) -> bool {
        matches!(self, Self::Idle { cause: IdleCause::Suspended, .. })
    }

    /// Returns whether the server's cleanup is blocked. The `pre_stop` hook is tried once and blocks nothing.
    #[must_use]
    pub fn is_stuck(&self) -> bool {
        matches!(self, Self::Stuck { step, .. } if *step != StuckStep::Hook(HookStep::PreStop))
    }

    /// Returns whether the agent is stuck on something that only a reset of the machine is sure to end. A healthy
    /// mount that is merely busy is no such thing.
    #[must_use]
    pub fn needs_reset(&self) -> bool {
        matches!(self, Self::Stuck { step: StuckStep::Kill | StuckStep::DeadStorage, .. })
    }
}

/// Why a server that keeps its lease serves nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IdleCause {
    /// An operator has frozen its processes.
    Suspended,
    /// It is paused, and its unit is stopped.
    UnitStopped,
    /// A package manager has stopped its unit.
    UnitUpgrading,
}

impl fmt::Display for IdleCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Suspended => "suspended",
            Self::UnitStopped => "its unit is stopped; start it with systemctl, or end the pause",
            Self::UnitUpgrading => "its unit is stopped while a package manager runs",
        })
    }
}

/// The step at which an instance is stuck.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StuckStep {
    /// A step of the lifecycle, whether a hook or the agent performs it.
    Hook(HookStep),
    /// The agent cannot end the server, for example a process that survives SIGKILL.
    Kill,
    /// The agent cannot release a file system whose storage has failed.
    DeadStorage,
    /// The agent cannot release what an earlier instance left.
    PreviousInstance,
    /// A step that only another release knows.
    Other(String),
}

impl StuckStep {
    /// Returns the name that operators see.
    #[must_use]
    pub fn name(&self) -> &str {
        match self {
            Self::Hook(step) => step.name(),
            Self::Kill => "kill",
            Self::DeadStorage => "dead storage",
            Self::PreviousInstance => "its previous instance",
            Self::Other(name) => name,
        }
    }
}

impl fmt::Display for StuckStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
