//! systemd units as servers.
//!
//! systemd starts a unit, so its processes cannot be in the shim's PID namespace. They are all in one cgroup, and that
//! is what the fence kills. `shim/unit.rs` runs a unit under a lease; this module has the parts that the agent needs.
//!
//! Invariants:
//! - A unit starts only while its *lease unit* runs. That is a transient unit whose main process dies with the shim.
//!   The *guard*, a drop-in on every candidate, enforces this against every other way to start it.
//! - A run has ended only when the kernel reports that the cgroups of the unit, of its dependents and of its
//!   context are empty.
//! - Leaseward stops no instance that it has not started or adopted under the lease.

pub(crate) mod cgroup;
pub(crate) mod dependents;
pub(crate) mod downtime;
pub(crate) mod drop_ins;
pub(crate) mod guard;
pub(crate) mod inspect;
pub(crate) mod names;
pub(crate) mod run;
pub(crate) mod setup;
mod shared;
pub(crate) mod systemd;
