//! Manages machines through the system's SSH client, in one of two modes:
//! - With Leaseward on the remote machine, a normal agent runs there. [`local_end`] runs `ssh` and connects to the voters,
//!   and [`remote_end`] tunnels the agent's connections through that stream.
//! - Without it, [`control`] holds the machine's session locally and calls a remote control script.
//!
//! Invariants:
//! - The tunnel grants no authority. The remote agent renews its own session, so losing SSH means losing its leases,
//!   and its shims stop the servers by kernel timers.
//! - The remote end selects voters by index, so it cannot make the local end connect to anything else.

pub mod control;
pub(crate) mod frame;
pub mod local_end;
pub(crate) mod mux;
pub mod remote_end;
pub(crate) mod sentinel;
pub mod ssh;

pub use leaseward_state::machine::MANAGER_LABEL;
