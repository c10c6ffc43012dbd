//! Tests the fence by attacking real processes. Used by `leaseward doctor --fence` and the test suite.
//!
//! A round starts an agent with a few victims: servers that resist termination with threads, children and continuously
//! forking daemons. It kills or stops the agent, shim and init. The victims' timestamps then show when their last
//! instruction ran.
//!
//! Invariants:
//! - A round leaves no process behind, however it ends. Everything it starts stays a descendant of this process, even
//!   when orphaned.
//! - Real-time priority is taken only by a shim, and only until its deadline.
//! - The network fence is attacked in private network namespaces.
//! - The machine is suspended only at the operator's request.
//!
//! Out of scope: the watchdog, which would reset the machine, and paused virtual machines.

mod agent;
pub(crate) mod cgroup;
mod descendants;
pub(crate) mod namespace;
mod round;
pub mod suspend;
pub(crate) mod test_network;
pub(crate) mod unit;
mod verdict;
mod victim;

use std::ffi::OsString;
use std::process::ExitCode;

pub use cgroup::Cgroup;
pub use round::{Arena, Trial};
pub use verdict::{Cell, Verdict, verdict};

/// The word before the roles of [`main`] on a program's command line.
pub const WORD: &str = "attack";

/// Why an attack produced no trial.
#[derive(Debug, thiserror::Error)]
pub enum Fault {
    /// The attack was cancelled.
    #[error("cancelled")]
    Abandoned,
    /// This machine or user does not allow the attack.
    #[error("{0}")]
    LeftOut(String),
    /// The machine was too busy to attack in time. Try again.
    #[error("{0}")]
    Missed(String),
    /// Something other than the fence failed.
    #[error("{0}")]
    Broken(String),
}

impl Fault {
    /// Returns whether the same attack may succeed later.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Missed(_))
    }
}

/// The signal that an attack sends to a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProcessAction {
    /// Nothing.
    Spare,
    /// SIGSTOP.
    Stop,
    /// SIGKILL.
    Kill,
}

/// An additional condition under which an attack runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExtraCondition {
    /// Nothing.
    Nothing,
    /// Every process of the server gets SIGTERM, and ignores it.
    Terminate,
    /// Several daemons of the server fork continuously.
    Swarm,
    /// Every process of the server is frozen in a cgroup.
    Freeze,
    /// The server has addresses behind the network fence, on which another process keeps sending and receiving.
    Packets,
    /// The same without the fence. It shows that the attack detects a missing fence.
    PacketsUnfenced,
    /// The machine sleeps while the deadline passes.
    Suspend,
}

/// One attack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Attack {
    /// The attack's name in a report.
    pub name: &'static str,
    /// The signal for the agent. An agent that is spared keeps extending the deadlines.
    pub agent: ProcessAction,
    /// The signal for the shim.
    pub shim: ProcessAction,
    /// The signal for the init of the server's namespace.
    pub init: ProcessAction,
    /// An additional condition.
    pub beside: ExtraCondition,
}

const fn attack(
    name: &'static str,
    agent: ProcessAction,
    shim: ProcessAction,
    init: ProcessAction,
    beside: ExtraCondition,
) -> Attack {
    Attack { name, agent, shim, init, beside }
}

/// Every attack.
pub const MATRIX: [Attack; 11] = {
    use ExtraCondition::{Freeze, Nothing, Swarm, Terminate};
    use ProcessAction::{Kill, Spare, Stop};
    [
        attack("agent killed", Kill, Spare, Spare, Nothing),
        attack("agent stopped", Stop, Spare, Spare, Nothing),
        attack("agent killed, shim stopped", Kill, Stop, Spare, Nothing),
        attack("agent killed, shim killed", Kill, Kill, Spare, Nothing),
        attack("agent stopped, shim stopped", Stop, Stop, Spare, Nothing),
        attack("agent stopped, shim killed", Stop, Kill, Spare, Nothing),
        attack("agent stopped, init stopped", Stop, Spare, Stop, Nothing),
        attack("agent killed, shim and init stopped", Kill, Stop, Stop, Nothing),
        attack("server ignores SIGTERM", Kill, Spare, Spare, Terminate),
        attack("daemons fork on and on", Kill, Stop, Spare, Swarm),
        attack("cgroup frozen", Kill, Stop, Spare, Freeze),
    ]
};

/// The attack on the network fence, which must stop packets from any process.
pub const PACKETS: Attack = attack(
    "packets of a fenced address",
    ProcessAction::Stop,
    ProcessAction::Stop,
    ProcessAction::Spare,
    ExtraCondition::Packets,
);

/// The same attack without a fence, in which packets must be seen to cross.
pub const PACKETS_UNFENCED: Attack = Attack { beside: ExtraCondition::PacketsUnfenced, ..PACKETS };

/// The attack that puts the whole machine to sleep.
pub const SUSPENDED: Attack = attack(
    "machine suspended",
    ProcessAction::Stop,
    ProcessAction::Spare,
    ProcessAction::Spare,
    ExtraCondition::Suspend,
);

/// The main function of the processes that a round starts. `arguments` are those after [`WORD`]. A program that runs
/// rounds must call this from `main`, before it does anything else.
pub fn main(arguments: Vec<OsString>) -> ExitCode {
    let arguments: Option<Vec<String>> = arguments.into_iter().map(|each| each.into_string().ok()).collect();
    let arguments = arguments.unwrap_or_default();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let result = match arguments.as_slice() {
        ["victim", stamps] => victim::main(stamps, victim::FULL),
        ["victim", stamps, kind] => victim::main(stamps, kind),
        ["part", stamps, part] => victim::part(stamps, part),
        ["agent", dir, count, ttl_ms, first_ms, kind, shim_arguments @ ..] => {
            agent::main(dir, count, (ttl_ms, first_ms), kind, shim_arguments)
        }
        other => Err(format!("unknown attack role {other:?}")),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(reason) => {
            // The parent process reads this line in place of `ready`.
            println!("{reason}");
            ExitCode::FAILURE
        }
    }
}
