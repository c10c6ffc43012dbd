//! `leaseward timer`.
//!
//! `timer apply` passes through these files:
//! 1. `args.rs` defines the arguments and the help.
//! 2. `commands.rs` validates every spec file, sends each to the API, and waits briefly for a worker.
//! 3. `output.rs` prints the timer and its next runs.

pub(crate) mod commands;
mod output;
