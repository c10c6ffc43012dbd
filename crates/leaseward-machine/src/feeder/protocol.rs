//! The messages between a supervisor and the feeder, one line of JSON each.
//!
//! Invariant: a feeder survives upgrades, so a new field needs a default, and none is removed.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use leaseward_state::token::FencingToken;
use serde::{Deserialize, Serialize};

use crate::os::clock::BootInstant;

/// The shim's first argument for the role of the feeder. The run directory follows.
pub(crate) const ROLE: &str = "--watchdog";

/// Returns the socket on which the feeder of a run directory listens.
pub(super) fn socket(run_dir: &Path) -> PathBuf {
    run_dir.join("watchdog-socket")
}

/// The agent's watchdog settings.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Setting {
    /// A device, or [`crate::os::watchdog::AUTO`].
    pub(crate) device: PathBuf,
    pub(crate) timeout: Duration,
    /// Whether the feeder requests real-time scheduling and locked memory.
    pub(crate) real_time: bool,
}

/// What shows that an instance is released, besides the death of its processes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Release {
    /// Nothing: the kernel ends all of it.
    Exit,
    /// An agent has completed the teardown, and so deleted the record of the resources.
    Teardown,
    /// The supervisor no longer lists it.
    Report,
}

/// An instance of which a process or a resource may exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HeldInstance {
    pub(crate) token: FencingToken,
    pub(crate) deadline: BootInstant,
    pub(crate) release: Release,
}

/// The machine's instances, by the name of their server.
pub(crate) type HeldInstances = BTreeMap<String, HeldInstance>;

/// Everything that the supervisor knows. Each request replaces the last.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Request {
    /// `None` if the agent has no watchdog. The instances of earlier agents then stay guarded.
    pub(super) setting: Option<Setting>,
    pub(super) holdings: HeldInstances,
}

/// A watchdog that is in use, or that will be.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Device {
    pub(super) path: PathBuf,
    pub(super) timeout: Duration,
    /// Why it may fail to reset the machine, if it may.
    pub(super) weakness: Option<String>,
}

/// The feeder's state after a request.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Reply {
    /// The device, or why none can be used.
    pub(super) device: Result<Device, String>,
    pub(super) is_armed: bool,
    /// The server for which keepalives are withheld.
    pub(super) overdue: Option<String>,
}
