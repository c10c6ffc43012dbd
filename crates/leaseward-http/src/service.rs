//! Services in the API.
//!
//! `PUT /v1/services/NAME` passes through these files:
//! 1. `routes.rs` reads the body as a `ServiceFile`.
//! 2. `spec.rs` validates it and fills in the defaults. The route commits the result.
//! 3. `view.rs` builds the response, a type of `model.rs`. For a dry run, it predicts the moves instead.
//!
//! The leader then picks a host. `events.rs` describes each step, and `explain.rs` says why a service is not active.

pub(crate) mod events;
pub(crate) mod explain;
pub(crate) mod model;
pub(crate) mod replicas;
pub(crate) mod routes;
pub(crate) mod spec;
pub(crate) mod view;
