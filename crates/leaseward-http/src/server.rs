//! Servers in the API.
//!
//! `PUT /v1/servers/NAME` passes through these files:
//! 1. `routes.rs` reads the body as the `ServerFile` of `spec.rs`. `spec/options.rs` rejects contradictory keys.
//! 2. `spec/convert.rs` and `spec/resources.rs` validate it and fill in the defaults.
//! 3. `routes.rs` checks that some machine could run the server, and commits the spec.
//! 4. `view.rs` builds the response, a type of `model.rs`.
//!
//! The leader then places the server. `events.rs` describes each step, `history.rs` groups the events into incidents,
//! and `explain.rs` gives the reason for the placement. `routes/actions.rs` and `routes/logs.rs` query the agent.

pub(crate) mod events;
pub(crate) mod explain;
mod history;
pub(crate) mod instances;
pub(crate) mod model;
pub(crate) mod routes;
pub(crate) mod spec;
pub(crate) mod standby;
pub(crate) mod unit;
pub(crate) mod view;
