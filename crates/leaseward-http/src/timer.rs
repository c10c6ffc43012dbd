//! Timers in the API.
//!
//! `PUT /v1/timers/NAME` passes through these files:
//! 1. `routes.rs` reads the body as a `TimerFile`.
//! 2. `spec.rs` validates it and fills in the defaults. The route commits the result.
//! 3. `view.rs` builds the response, a type of `model.rs`, with the next due times.
//!
//! The leader then schedules the runs. `events.rs` describes changes of a timer, and `explain.rs` says why it waits.

pub(crate) mod events;
pub(crate) mod explain;
mod logs;
pub(crate) mod model;
pub(crate) mod routes;
pub(crate) mod spec;
pub(crate) mod view;
