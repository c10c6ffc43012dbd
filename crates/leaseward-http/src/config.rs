//! Config sets in the API.
//!
//! A publish passes through these files:
//! 1. `routes/blobs.rs` and `routes/patches.rs` receive the content that this node lacks.
//! 2. `routes/publish.rs` makes the content durable and commits the version. `routes/changes.rs` and `routes/adopt.rs`
//!    also end there, after building a manifest from single files or from a member's disk.
//! 3. `view.rs` builds the response, a type of `model.rs`.
//! 4. `routes.rs` serves the version, and `routes/members.rs` the progress of each member and the outcome.
//!
//! `routes/policy.rs` stores the policy of `spec.rs` and controls rollouts. `events.rs` describes each step, and
//! `explain.rs` says why a member is behind.

pub(crate) mod events;
pub(crate) mod explain;
pub(crate) mod model;
pub(crate) mod routes;
pub(crate) mod spec;
pub(crate) mod view;
