//! The HTTP API and web console that Leaseward's voters serve.
//!
//! [`serve`] and [`serve_local`] run an [`Api`] on a TCP port and on a UNIX socket. [`model`] has the request and
//! response types, and [`document`] returns the OpenAPI document.
//!
//! Invariants:
//! - Every voter serves every route. A follower forwards to the leader in one hop.
//! - Reads are linearizable unless the caller requests weaker consistency.
//! - Every response names the revision that it reflects.
//! - Every error is a [`model::Problem`] with a stable code.
//! - An API route cannot be served unless it is in the OpenAPI document.
//!
//! An enrolled node accepts TLS on the TCP port, and refuses plaintext once its cluster requires that.

pub mod access;
mod advice;
mod api;
mod console;
mod content;
mod extract;
mod leasing;
pub mod limits;
mod metrics;
pub mod model;
mod node_stats;
mod openapi;
mod page;
pub mod problem;
mod response;
mod routes;
mod server;
pub mod suggest;
mod view;

pub use advice::delegation::delegation_warning;
pub use advice::{fence_hook_warning, open_access_warning, reload_warning};
pub use api::Api;
pub use content::{Backup, Base, Content, ContentError, Ready};
pub use extract::can_be_tried;
pub use openapi::document;
pub use server::embedded::{HttpServer, serve_embedded};
pub use server::local::serve_local;
pub use server::{router, serve};
pub use view::describe::describe;
pub use view::{Remaining, lease, machine, phase, server, session};
