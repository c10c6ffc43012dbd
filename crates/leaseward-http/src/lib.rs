//! The HTTP API and web console that Leaseward's voters serve.
//!
//! [`serve`] and [`serve_local`] run an [`Api`] on a TCP port and on a UNIX socket. [`model`] has the request and
//! response types, and [`document`] returns the OpenAPI document. [`desired`] reads and validates spec files.
//! [`outcome`] decides whether an action has succeeded.
//!
//! Keys, timers, services, servers and config each have a folder; `capabilities.rs` describes its layout. `model`,
//! `view` and `routes` hold what belongs to the cluster itself, such as leases, machines and nodes.
//!
//! Invariants:
//! - Every voter serves every route. A follower forwards to the leader in one hop.
//! - Reads are linearizable unless the caller requests weaker consistency.
//! - Every response names the revision that it reflects.
//! - Every error is a [`model::Problem`] with a stable code.
//! - An API route cannot be served unless it is in the OpenAPI document.
//!
//! An enrolled node accepts TLS on the TCP port, and refuses plaintext once its cluster requires that.
//!
//! This crate is internal to `leaseward`: its interface can change in any release.

pub mod access;
mod agent_logs;
mod api;
mod apply;
mod capabilities;
mod config;
mod console;
mod content;
pub mod desired;
mod extract;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod kv;
mod leasing;
pub mod limits;
mod listener;
mod metrics;
pub mod model;
mod notify;
mod openapi;
pub mod outcome;
mod page;
pub mod problem;
mod response;
mod routes;
mod server;
mod service;
pub mod suggest;
mod timer;
mod view;

pub use api::Api;
pub use content::{Backup, Base, Content, ContentError, Ready};
pub use extract::can_be_tried;
pub use kv::import::BATCH_LEASES_MAX;
pub use kv::view::key_text;
pub use listener::embedded::{HttpServer, serve_embedded, serve_with_embedded_node};
pub use listener::local::serve_local;
pub use listener::serve;
pub use listener::unopened::{serve_unopened, serve_unopened_local};
pub use openapi::document;
pub use server::spec::convert::inherited_timeouts;
pub use timer::spec::{crontab_warnings, timer_warnings};
