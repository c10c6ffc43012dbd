//! Supervises the servers of one machine, and has the kernel kill them when their lease expires.
//!
//! This crate is internal to `leaseward`: its interface can change in any release.
//!
//! Every server runs under a *shim*: a single-threaded process that arms a kernel timer on itself (`CLOCK_BOOTTIME`,
//! absolute, `SIGKILL`) before it forks. The server runs in a PID namespace whose init dies with the shim, and the
//! kernel then kills every process in the namespace. Neither the agent nor the shim has to run any code at the
//! deadline.
//!
//! [`Supervisor`] manages servers with their mounts, addresses, hooks and health checks. [`Guarded`] runs one command
//! under a lease.
//!
//! Invariants:
//! - A server's first instruction runs after its deadline is armed. None runs after the deadline plus the grace period
//!   of the machine's [`fence::level`].
//! - A deadline only moves forward, and only for the token and boot for which it was issued.
//! - A [`leaseward_state::server::Certificate`] is issued only after the kernel reports that the namespace's init has
//!   exited. At fence level F0, which has no namespace and no grace period, the kernel must report that init or the
//!   shim has no descendants left.
//! - A systemd unit is fenced by its cgroup instead of a namespace, which takes systemd or one more process.
//! - Shims outlive the agent. A new agent adopts them through their sockets.
//!
//! Out of scope:
//! - Other machines and placement; see `leaseward-failover`.
//! - Effects that outlive a process, such as dirty pages and queued packets.
//! - A paused virtual machine, whose clock stops together with its servers.
//! - A server that has a daemon outside its namespace run something, or that runs as the agent's user and abuses its
//!   shim's socket. Run untrusted servers as a separate user.

pub mod address;
pub mod doctor;
pub mod error;
mod feeder;
pub mod fence;
mod files;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
pub mod guarded;
pub mod hook;
mod job;
pub mod limits;
pub mod os;
mod piped;
mod resources;
pub mod shim;
mod spawn_error;
pub mod supervisor;
mod unit;

pub use doctor::attack::unit::attack_units;
pub use doctor::unit::check_unit;
pub use error::Error;
pub use files::{DURABLE_LINK, JOBS_DIR, live_shims};
pub use guarded::{GuardOrder, Guarded};
pub use hook::HookOutcome;
pub use job::{Job, JobExit, JobFiles};
pub use os::clock::{BootInstant, boot_id};
pub use os::disk::disk_faults;
pub use piped::run_piped;
pub use resources::mount::stray::MountScanner;
pub use shim::context::{Exec, ExecFailure, ExecOutput};
pub use spawn_error::SpawnError;
pub use supervisor::owner::condition::Condition;
pub use supervisor::owner::held_mounts::HeldMounts;
pub use supervisor::{
    Adopted, StartOrder, StopMode, Supervisor, SupervisorConfig, SupervisorEvent, SupervisorEventKind, logs, timer_logs,
};
pub use unit::guard::UnitGuards;
pub use unit::inspect::{UnitInspection, inspect_unit};
pub use unit::setup::{UnitSetup, inspect_setup};

/// The result of this crate's operations.
pub type Result<T, E = Error> = std::result::Result<T, E>;
