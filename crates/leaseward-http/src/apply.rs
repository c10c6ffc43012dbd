//! Applies the changes of a spec folder together.
//!
//! `leaseward apply` passes through these files:
//! 1. `change.rs` converts each file to commands, drops those that are done, and detects conflicts.
//! 2. `round.rs` orders the changes that are possible now into one transaction.
//! 3. `plan.rs` runs all rounds on a copy of the state, to find every error and every interruption.
//! 4. `routes.rs` commits one round for each request.
//!
//! Invariant: nothing is stored between rounds, so any node can continue an interrupted apply.

mod change;
pub(crate) mod model;
mod plan;
mod round;
pub(crate) mod routes;
