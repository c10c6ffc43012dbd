//! Notifications. `docs/design/notifications.md` explains the design.
//!
//! The state machine queues most of them itself, and `observe.rs` adds what only the leader can see. `leader.rs` works
//! through each receiver's backlog, and `send.rs` makes one attempt.

pub(crate) mod leader;
mod observe;
pub(crate) mod send;
