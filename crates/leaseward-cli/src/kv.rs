//! `leaseward kv`.
//!
//! `args.rs` defines the arguments, `commands.rs` calls the API and `output.rs` prints. `kv import` also uses:
//! 1. `gateway.rs`, which connects to etcd's JSON gateway.
//! 2. `source.rs`, which reads every key and lease at one revision.
//! 3. `import.rs`, which sends them to the cluster, and checks that etcd has not changed.

pub(crate) mod commands;
pub(crate) mod gateway;
mod import;
pub(crate) mod output;
pub(crate) mod source;
