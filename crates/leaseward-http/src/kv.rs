//! The key-value store in the API, for the CLI and the console. Other clients use the etcd port.
//!
//! `PUT /v1/kv/key?key=KEY` passes through these files:
//! 1. `request.rs` decodes the key, and checks that the caller may access it.
//! 2. `routes.rs` commits a transaction, with `If-Match` as its comparison.
//!
//! `view.rs` builds the types of `model.rs`. `import.rs` has the routes behind `leaseward kv import`.

pub(crate) mod import;
pub(crate) mod model;
pub(crate) mod request;
pub(crate) mod routes;
pub(crate) mod view;
