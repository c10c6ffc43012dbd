//! Receivers of notifications in the API.
//!
//! `PUT /v1/receivers/NAME` passes through these files:
//! 1. `routes.rs` reads the body as a `ReceiverFile`.
//! 2. `spec.rs` validates it. The route commits the result.
//! 3. `view.rs` builds the response, a type of `model.rs`.
//!
//! Invariant: a spec holds secrets, so only an administrator reads or writes it. Other roles see the status.

pub(crate) mod explain;
pub(crate) mod model;
pub(crate) mod routes;
pub(crate) mod spec;
pub(crate) mod view;
