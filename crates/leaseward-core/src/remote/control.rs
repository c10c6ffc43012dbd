//! Manages a machine without Leaseward, by calling a control script over SSH. This process holds the machine's session.
//!
//! Invariants:
//! - The fence level is F0. Nothing stops a server at its deadline; it is only asked to stop, if SSH still works.
//! - No response means *unknown*, never *dead*. A report frees the lease only if the script said that nothing runs.
//!   Otherwise the leader waits for the configured grace period.
//! - No death certificate is issued, since that needs evidence from the kernel.
//!
//! Health checks, addresses, mounts, hooks and config sets are not supported. The script's `status` serves as the
//! health check.

mod invoke;
mod manage;
pub(crate) mod request;
mod started_servers;
mod supervise;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use leaseward_state::MachineName;

use crate::remote::ssh::Ssh;

/// The settings of a machine managed through a control script.
#[derive(Debug, Clone)]
pub struct ControlConfig {
    /// The machine's name in the cluster.
    pub machine: MachineName,
    /// How to connect to the machine.
    pub ssh: Ssh,
    /// The remote script, called as `CONTROL start|stop|kill|status SERVER [COMMAND…]`.
    pub control: String,
    /// Local directory that records the session and the servers that may be running. It must persist across restarts.
    pub data: PathBuf,
    /// The session's TTL. Renewals stop once SSH has not responded for this long.
    pub ttl: Duration,
    /// Interval between status checks of a server.
    pub poll: Duration,
    /// Labels for placement; `manager=ssh` is added.
    pub labels: BTreeMap<String, String>,
    /// Total weight of the servers that the machine can run; `None` is unlimited.
    pub capacity: Option<u32>,
    /// Maximum concurrent server starts; 0 is unlimited.
    pub start_slots: u32,
}

pub use manage::run;
