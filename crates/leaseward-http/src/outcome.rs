//! Decides the outcome of an action: in progress, done, or failed with a cause. Clients only display it.
//!
//! | Action | Decided by | Served at |
//! |---|---|---|
//! | Start, stop, restart, move, drain | `view/operation.rs` | `GET /v1/operations/ID` |
//! | Publish, roll back, steer a rollout | [`version`] | `GET /v1/configs/SET/members?version=N` |
//! | Move a service | [`service`] | `GET /v1/services/NAME?moved_to=SERVER` |
//! | Run a timer, stop a run | [`timer`] | `GET /v1/timers/NAME/history?run=ID`, or `?stopped=ID` |
//! | Resume a machine | [`resume`] | The response to the request |
//!
//! Invariants:
//! - These functions read only the API's own objects. A node of 0.1.2 serves those objects but no outcome, so during an
//!   upgrade the command line reaches the same result by calling the same function.
//! - Each cause is a string of its own, because a restricted reader's copy ends where a program's output begins.

pub mod rollback;
pub mod service;
pub mod timer;
pub mod version;

use crate::model::{ActionOutcome, Machine};

/// Returns the outcome of resuming a machine, from the machine afterwards.
#[must_use]
pub fn resume(Machine { name, connected, suspected, .. }: &Machine) -> ActionOutcome {
    if *connected && suspected.is_none() {
        return ActionOutcome::done(format!("{name} accepts servers again"));
    }
    let condition = if *connected { "unreachable" } else { "lost" };
    ActionOutcome::done(format!("{name} is no longer cordoned"))
        .warn([format!("{name} is still {condition}, and gets no server until its agent connects")])
        .hint(format!("leaseward explain machine/{name}"), "show its state")
}
