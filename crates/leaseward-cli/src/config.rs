//! `leaseward config`.
//!
//! `config publish` passes through these files:
//! 1. `args.rs` defines the arguments and the help, and `commands.rs` dispatches the subcommand.
//! 2. `publish.rs` selects the source: a directory, a tar file (`archive.rs`) or a member.
//! 3. `prepare.rs` scans, encrypts and checks the tree. `origin.rs` refuses a source that lacks a later version.
//! 4. `plan.rs` shows the changes and asks for confirmation.
//! 5. `upload.rs` sends the content that the cluster lacks, and commits the version.
//! 6. `permissions.rs` warns about wider access, `output.rs` formats the version, and `wait.rs` follows its rollout.

pub(crate) mod archive;
mod checks;
pub(crate) mod commands;
mod contents;
mod diff;
mod edit;
mod export;
mod files;
mod links;
mod local_files;
mod monitor;
pub(crate) mod multi_publish;
mod origin;
mod output;
mod permissions;
mod plan;
pub(crate) mod policy;
mod prepare;
mod publish;
mod query;
mod render;
mod secrets;
pub(crate) mod synced;
mod takeover;
pub(crate) mod upload;
mod wait;
