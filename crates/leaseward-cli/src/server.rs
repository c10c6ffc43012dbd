//! `leaseward server`.
//!
//! `server move` passes through these files:
//! 1. `args.rs` defines the arguments and the help.
//! 2. `commands.rs` builds the request.
//! 3. `operation.rs` shows the prediction, asks for confirmation, starts the operation and prints its steps.
//! 4. `specs.rs` derives the time limit of that wait from the servers' specs.
//!
//! `output.rs` formats servers and their history. `commands/actions.rs` has `exec` and `reload`.

pub(crate) mod commands;
pub(crate) mod operation;
mod output;
pub(crate) mod specs;
pub(crate) mod steady;
