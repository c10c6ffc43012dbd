//! Thin wrappers around Linux: clocks, processes, cgroups, resource limits and the hardware watchdog.

pub(crate) mod cgroup;
pub mod clock;
pub mod file_limit;
pub(crate) mod kernel;
pub(crate) mod process;
pub(crate) mod spawn;
pub mod watchdog;
