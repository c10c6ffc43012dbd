//! `leaseward service`.
//!
//! `service apply` passes through these files:
//! 1. `args.rs` defines the arguments and the help.
//! 2. `commands.rs` validates every spec file, sends each to the API, and waits until the service is active.
//!
//! `output.rs` has the table that `ls` and `get` print.

pub(crate) mod commands;
mod output;
