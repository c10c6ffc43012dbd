//! Notifications. `docs/design/notifications.md` explains the design.
//!
//! The state machine queues events itself, and `tracker.rs` adds the starts and ends of problems. `leader.rs` runs the
//! loops of one term. `delivery.rs` works through one receiver's backlog, and `send.rs` makes one attempt.

mod delivery;
pub(crate) mod leader;
pub(crate) mod send;
pub(crate) mod term;
mod tracker;
