//! Servers: their specs, placements and status.
//!
//! Invariants:
//! - A server is assigned only while the machine's session holds the lease `server/<name>` under the assignment's
//!   token.
//! - The lease of an expired assignment is not granted again until fencing is proven or the grace period has
//!   passed.
//!
//! `leaseward-machine` runs servers, and `leaseward-failover` places them.
//!
//! The main path through `server/`:
//! 1. `spec.rs` describes how the server runs, and `runnable.rs` refuses a spec that no agent could run.
//! 2. `command.rs` defines the leader's assignment and the agent's reports.
//! 3. `apply/define.rs` stores the spec, which `apply/validate.rs` checks, and `apply/assign.rs` assigns the server.
//!    `apply/control.rs` stops or restarts it, and `apply/moves.rs` moves it. `apply/group.rs` extends changes to
//!    related servers, and `apply/companions.rs` ties a server to a service.
//! 4. `apply/reports.rs` records the instance's status, failures and termination.
//! 5. `apply/failover_target.rs` has another machine prepare if the host is suspected. `apply/fence.rs` expires a lost
//!    assignment and records the fencing proof.
//! 6. `query.rs` returns the servers, and what blocks a start or stop.
//!
//! `instance.rs` and `apply/instances.rs` turn a per-machine server into one ordinary server for each machine.
//! `rearrange.rs` and `apply/rearrange.rs` displace servers, and move those that violate their placement rules.
//! `survivor.rs` and `proof.rs` decide when elapsed time may stand in for a proof of death.
//! `addresses.rs` and `apply/addresses.rs` follow the addresses that a running server gains and loses.
//! `retry.rs` follows a server that has failed everywhere, and `held_mounts.rs` one whose mounts cannot be released.

pub(crate) mod addresses;
pub(crate) mod apply;
pub(crate) mod command;
pub(crate) mod delegation;
pub(crate) mod durations;
pub(crate) mod held_mounts;
mod hook;
pub(crate) mod instance;
pub(crate) mod kind;
pub(crate) mod marks;
pub(crate) mod poll;
pub(crate) mod proof;
pub(crate) mod query;
pub(crate) mod rearrange;
mod relations;
pub(crate) mod retry;
mod route;
mod runnable;
pub(crate) mod signal;
pub(crate) mod spec;
mod status;
pub(crate) mod survivor;

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use self::relations::Relations;
use crate::failure::Failure;
use crate::format::server_extension::ServerExtension;
use crate::name::{MachineName, ServerName};
use crate::policy::Pause;
use crate::table::Table;
use crate::token::{FencingToken, Revision, SessionId, UnixMillis};

pub use addresses::AddressOrders;
pub use delegation::{delegate, escape_warning, unit_delegate};
pub use durations::{DRAIN_BASE, DRAIN_MARGIN, INSTANCE_SOAK, cycle_time, stop_time};
pub use held_mounts::query::{MountPin, failed_move, held_on, mount_pin};
pub use hook::Hook;
pub use instance::{Instance, InstanceAction, InstanceCommand, InstanceStatus, instance_name};
pub use kind::{CheckContext, OcfResource, Reload, ServerKind};
pub use marks::{HeldMounts, ServerCommand};
pub use poll::TeardownPoll;
pub use proof::{StuckInstance, fence_error, grace_runs, server_grace_ms, stuck_instance};
pub use query::{is_pruned, is_serving, restart_count, resumes_on};
pub use rearrange::{Departure, PlannedMove, Rearrange, Violation};
pub use retry::Retrying;
pub use retry::query::{failure_budget, failure_of, has_failure_limit, is_retried, retrying};
pub use runnable::HttpTarget;
pub use signal::SignalName;
pub use spec::{
    Announce, Failback, FloatingAddress, FloatingRoute, HealthCheck, HookStep, InheritedTimeouts, ManagerKind, Mount,
    Probe, ResourceLimits, RestartPolicy, ServerSpec, is_link_local,
};
pub use status::{IdleCause, ServerStatus, StuckStep};
pub use survivor::Survivor;

/// How reliably a machine can stop a server whose lease has ended. The level determines how long the leader waits
/// without a certificate.
///
/// The grace periods come from the attack matrix that `doctor` runs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum FenceLevel {
    /// A guard in user space only.
    #[default]
    F0,
    /// An unprivileged user and PID namespace with a kernel timer.
    F1,
    /// A PID namespace as root, real-time priority, locked memory.
    F2,
    /// F2 and a network fence.
    F3,
    /// F2 and a watchdog.
    F4,
    /// F4 and a storage reservation or a power hook.
    F5,
}

impl FenceLevel {
    /// Every level, ascending.
    pub const ALL: [Self; 6] = [Self::F0, Self::F1, Self::F2, Self::F3, Self::F4, Self::F5];

    /// Returns how long the leader waits after expiry before it may grant again without a certificate, in milliseconds;
    /// `None` if the level has no default, so the operator must decide.
    #[must_use]
    pub fn grace_ms(self) -> Option<u64> {
        match self {
            Self::F0 | Self::F4 | Self::F5 => None,
            Self::F1 => Some(2_000),
            Self::F2 | Self::F3 => Some(100),
        }
    }
}

/// How long after its timeout a watchdog may fire, in milliseconds.
const WATCHDOG_LATE_MS: u64 = 1_000;

/// A machine's fencing capability at the time when an instance was started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FenceCapability {
    /// The level.
    pub level: FenceLevel,
    /// The time-out of its watchdog, in milliseconds, if it has one.
    pub watchdog_ms: Option<u64>,
}

impl FenceCapability {
    /// Returns how long the leader waits after expiry before it may grant again without a certificate, in milliseconds:
    /// the shortest grace period of the available levels from `required` up. `None` if the operator must decide.
    #[must_use]
    pub fn grace_ms(self, required: FenceLevel) -> Option<u64> {
        let graces = FenceLevel::ALL.into_iter().filter(|level| (required..=self.level).contains(level));
        let grace = |level| match level {
            FenceLevel::F4 => self.watchdog_ms.map(|timeout| timeout.saturating_add(WATCHDOG_LATE_MS)),
            level => level.grace_ms(),
        };
        graces.filter_map(grace).min()
    }

    /// Returns the fencing that remains under an agent that provides `other`. An instance that this agent restarts in
    /// place has no stronger fence than that.
    #[must_use]
    pub fn under(self, other: Self) -> Self {
        Self { level: self.level.min(other.level), watchdog_ms: self.watchdog_ms.max(other.watchdog_ms) }
    }
}

impl fmt::Display for FenceLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}

/// A TCP connection to a floating address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Connection {
    /// The floating address and its port.
    pub local: SocketAddr,
    /// The client.
    pub peer: SocketAddr,
}

/// The desired state of a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Wanted {
    /// It should run on exactly one machine.
    Running,
    /// It should run nowhere.
    Stopped,
}

/// A server as the cluster knows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Server {
    /// The operator's spec.
    pub spec: ServerSpec,
    /// The spec's version, from 1.
    pub version: u64,
    /// The entry that made it.
    pub created: Revision,
    /// The entry that changed it last.
    pub modified: Revision,
    /// Whether it should run.
    pub wanted: Wanted,
    /// While it is set, the server is neither restarted nor moved. Its lease is renewed, and still fences it.
    pub paused: Option<Pause>,
    /// The lifecycle state.
    pub placement: Placement,
    /// Newest last, at most [`crate::limits::FAILURES_KEPT_MAX`].
    pub failures: Vec<FailedAttempt>,
    /// Recent clients of its floating addresses. The next owner of the addresses wakes them.
    pub clients: Vec<Connection>,
    /// The machine that prepares to take over if the current machine stays unreachable.
    pub heir: Option<FailoverTarget>,
    /// The greatest token it ever ran under.
    pub last_token: Option<FencingToken>,
    /// The machine it last ran on.
    pub last_machine: Option<MachineName>,
}

impl Server {
    /// Returns its assignment, if a machine has it.
    #[must_use]
    pub fn assignment(&self) -> Option<&Assignment> {
        match &self.placement {
            Placement::Assigned(assignment) => Some(assignment),
            _ => None,
        }
    }

    /// Returns whether the server is assigned, and is neither stopping nor due to stop.
    #[must_use]
    pub fn is_staying(&self) -> bool {
        let is_ending = |status: &_| matches!(status, ServerStatus::Stopping | ServerStatus::Stuck { .. });
        self.wanted == Wanted::Running
            && self.assignment().is_some_and(|at| at.moving.is_none() && !is_ending(&at.status))
    }

    /// Returns the failover target for the current instance, if any.
    #[must_use]
    pub fn failover_target(&self) -> Option<&FailoverTarget> {
        let token = match &self.placement {
            Placement::Assigned(assignment) => assignment.token,
            Placement::Expired(expired) => expired.token,
            Placement::Unplaced { .. } | Placement::Failed { .. } => return None,
        };
        self.heir.as_ref().filter(|heir| heir.token == token)
    }
}

/// A machine that prepares to run a server, in case the current instance is lost.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailoverTarget {
    /// The machine.
    pub machine: MachineName,
    /// The token of the instance that may be lost. The target applies to no other instance.
    pub token: FencingToken,
    /// The status of the preparation.
    pub readiness: Readiness,
}

/// The status of a failover target's preparation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Readiness {
    /// The machine is running its checks and preparing.
    Preparing,
    /// The machine could start the server.
    Ready,
    /// The machine lacks a requirement, which the text describes.
    Lacking(Failure),
}

/// The lifecycle state of a server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Placement {
    /// The server is proven not to run anywhere.
    Unplaced {
        /// The next destination, if one was requested.
        next: Option<Destination>,
    },
    /// A machine holds its lease.
    Assigned(Assignment),
    /// The machine's session ended. The instance may run until fencing is proven or the grace period ends.
    Expired(Expired),
    /// It failed too often; an operator must start it again.
    Failed {
        /// The reason.
        why: Failure,
    },
}

/// A machine's right to run a server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assignment {
    /// The machine.
    pub machine: MachineName,
    /// The machine's session, which is what is renewed.
    pub session: SessionId,
    /// The assignment's fencing token.
    pub token: FencingToken,
    /// The machine's fencing capability at the time of the assignment. An agent that returns with more privileges does
    /// not strengthen the fence of an instance that was started earlier.
    pub fence: FenceCapability,
    /// The time of the assignment.
    pub at: UnixMillis,
    /// The reason for the assignment.
    pub cause: Cause,
    /// The last reported status.
    pub status: ServerStatus,
    /// Restarts in place under this token.
    pub restarts: u32,
    /// Whether it passed its check under this token.
    pub ready: bool,
    /// The destination, while a move is in progress.
    pub moving: Option<Destination>,
    /// Where it came from, if it should go back there when it cannot be started here.
    pub back_to: Option<MachineName>,
}

/// Where a server should go.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Destination {
    /// The machine.
    pub machine: MachineName,
    /// The reason for the move.
    pub cause: Cause,
    /// Where it should go back to, if it cannot be started there.
    pub back_to: Option<MachineName>,
}

/// Why a server was placed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    /// It was started for the first time, or by an operator.
    Started,
    /// Its machine's session expired.
    MachineLost,
    /// Its machine started again under a new incarnation.
    MachineRestarted,
    /// It crashed too often where it was.
    Crashed,
    /// An operator moved it, or the leader did so for a placement rule or a higher priority.
    Moved,
    /// An operator restarted it.
    Restarted,
    /// Its machine is being drained.
    Drained,
    /// The first of its candidates is back.
    FailedBack,
    /// It could not be started where it was moved to.
    RolledBack,
    /// Its machine lost the network of one of its floating addresses, or of its group's.
    NetworkLost,
    /// It follows another member of its group.
    Grouped,
    /// A server that it starts after, or the service that it runs with, was interrupted.
    Dependency,
}

/// An assignment whose session has ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Expired {
    /// The machine that held it.
    pub machine: MachineName,
    /// The expired token.
    pub token: FencingToken,
    /// The machine's fencing capability for this instance.
    pub earned: FenceCapability,
    /// The longest time until the instance's own deadline, in milliseconds: zero if the session expired, and its full
    /// TTL if it ended in another way. The grace period is added to this.
    pub wait_ms: u64,
    /// The entry that ended it.
    pub since: Revision,
    /// Why it ended.
    pub cause: Cause,
    /// The proof that the instance is dead, once there is one.
    pub fence: Option<FenceProof>,
}

/// The proof that no instance of a server is still running.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum FenceProof {
    /// The kernel confirmed that the init process of the server's PID namespace has exited, and with it every process.
    Certificate(Certificate),
    /// The machine booted again.
    Rebooted,
    /// The machine's agent found no process of an earlier run in this boot.
    Swept,
    /// The machine's deadline passed, followed by this many milliseconds on the leader's clock.
    Grace(u64),
    /// An operator confirmed it.
    Operator(String),
    /// The server's fence hook, run on the named node, powered the machine off or isolated it.
    Hook(String),
}

/// The kernel's statement that every process of a server is dead.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificate {
    /// The token that the server ran under.
    pub token: FencingToken,
    /// The boot of the machine in which it ran.
    pub boot_id: String,
    /// When the proof was read, on that machine's boot clock, in nanoseconds.
    pub proven_at_boottime_ns: u64,
    /// How the main process ended.
    pub exit: Exit,
}

/// How a process ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Exit {
    /// With this code.
    Code(i32),
    /// By this signal.
    Signal(i32),
    /// No process remained to observe the exit status.
    Unseen,
}

impl fmt::Display for Exit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Code(code) => write!(f, "exit {code}"),
            Self::Signal(signal) => write!(f, "signal {signal}"),
            Self::Unseen => f.write_str("killed with its shim"),
        }
    }
}

/// One failure of a server, counted once per token and restart.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedAttempt {
    /// The token it ran under.
    pub token: FencingToken,
    /// Which restart under that token, from 0.
    pub attempt: u32,
    /// The machine on which it failed.
    pub machine: MachineName,
    /// When, by the proposer's clock.
    pub at: UnixMillis,
    /// What happened.
    pub why: Failure,
    /// Whether the whole machine was lost, soon after the server was placed on it.
    pub machine_lost: bool,
}

/// The defined servers.
#[derive(Debug, Clone, Default)]
pub(crate) struct Servers {
    pub(crate) all: Table<ServerName, Arc<Server>>,
    /// Repeats settings of the specs as they are stored. Few servers have one, so it is also an index of those.
    pub(crate) extensions: Table<ServerName, Arc<ServerExtension>>,
    instances: Table<ServerName, Arc<instance::Instance>>,
    planned_moves: Table<(ServerName, Revision), Arc<rearrange::PlannedMove>>,
    exemptions: Table<ServerName, Arc<rearrange::Exemption>>,
    tried: Table<ServerName, Arc<rearrange::TriedMachines>>,
    marks: Table<ServerName, Arc<marks::ServerMarks>>,
    retries: Table<ServerName, Arc<retry::Retrying>>,
    mount_holds: Table<ServerName, Arc<held_mounts::MountHold>>,
    /// Not stored: it follows from the specs.
    relations: Relations,
}
