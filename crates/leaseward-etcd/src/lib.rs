//! The etcd v3 API, over gRPC and JSON, on Leaseward's key-value store.
//!
//! A request passes through these files:
//! 1. `listener.rs` accepts its connection, and `routes.rs` finds its method.
//! 2. `inbox.rs` receives the message, in one of the two encodings of `format.rs`.
//! 3. `access.rs` identifies the caller.
//! 4. `kv.rs`, `lease.rs`, `watch.rs`, `queue.rs` or `cluster.rs` handles it. They reach the cluster through `node.rs`.
//! 5. `call.rs` finds memory for the response in a pool of `budget.rs`, and `body.rs` sends it.
//!
//! Invariants:
//! - The rules of the store are in `leaseward-state`. This crate only translates, authorizes and limits.
//! - A node that cannot serve closes connections, because many clients leave a server for no other reason.
//! - A call that waits for its client holds no `State`, which would keep a whole old store alive.
//!
//! This crate is internal to `leaseward`: its interface can change in any release.

mod access;
mod advertise;
mod authority;
mod body;
mod budget;
mod call;
mod cluster;
mod convert;
mod format;
mod hub;
mod inbox;
mod json;
mod kv;
mod lease;
mod listener;
mod metrics;
mod multiplex;
mod node;
mod queue;
mod routes;
mod share;
mod status;
mod watch;

pub mod limits;
#[expect(missing_docs, reason = "etcd's API defines the messages and their fields")]
pub mod messages;

pub use advertise::{Endpoint, withdraw_client_url};
#[cfg(feature = "fuzzing")]
pub use authority::rewrite_authority;
pub use convert::transaction;
pub use format::{Format, Splitter};
pub use listener::serve;
pub use status::Status;
