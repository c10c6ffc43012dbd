//! `leaseward notify`.
//!
//! `args.rs` defines the arguments and the help. `commands.rs` calls the API and prints the receivers.

pub(crate) mod commands;
