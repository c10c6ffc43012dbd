//! Config sets: versioned directory trees. The library handles are in [`publish`], [`watch`] and `sync`.
//!
//! The path of a version:
//!
//! 1. `config/publish.rs` or the CLI scans the files with `leaseward-sync/src/scan.rs`, and uploads the missing chunks.
//! 2. On the voter, `content/publication.rs` validates the version, and `content/quorum.rs` makes its content durable.
//! 3. `leaseward-state/src/config/apply.rs` records the version, under the policy in
//!    `leaseward-state/src/config/spec.rs`.
//! 4. `config/leader/rollouts.rs` proposes the steps that `leaseward-sync/src/rollout.rs` plans.
//! 5. `server/agent.rs` receives the machine's view, from which `config/agent.rs` takes the wanted versions.
//! 6. `leaseward-sync/src/member/task.rs` downloads through `fetch.rs`, then renders, checks and switches. It drains
//!    through `config/agent/drain_slots.rs`, and reloads servers through `config/agent/reload.rs`.
//! 7. `agent/reports.rs` delivers the member's status, which allows the next rollout step.
//!
//! A program replaces steps 5 to 7 with `config/watch.rs`, or with `config/sync.rs` for a whole directory.

#[cfg(feature = "server")]
pub(crate) mod agent;
#[cfg(feature = "server")]
mod inputs;
#[cfg(feature = "server")]
pub(crate) mod leader;
pub(crate) mod publish;
#[cfg(feature = "server")]
pub(crate) mod sync;
pub(crate) mod watch;
