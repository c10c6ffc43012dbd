//! Leaseward's replicated state machine: sessions, leases, machines, servers, config sets and keys.
//!
//! [`State`] is a value. [`State::apply`] takes an [`Entry`] with one [`Command`], and returns a [`Reply`] and
//! [`Event`]s. It uses no clock, disk, network or randomness, so the same entries produce the same state on every
//! node. Only generated text, such as that of events and refusals, may differ between releases.
//!
//! Invariants:
//! - `apply` never fails: a refusal is a [`Reply`].
//! - Each entry is one revision.
//! - [`State::check_invariants`] holds after each entry.
//!
//! This crate is internal to `leaseward`: its interface can change in any release.

pub mod access;
pub mod apply;
pub mod audit;
mod authorize;
mod bytes;
mod clock_step;
pub mod code;
pub mod command;
pub mod config;
pub mod diff;
pub mod doc;
pub mod event;
pub mod extension;
#[cfg(test)]
mod extension_tests;
mod failure;
pub mod feature;
pub mod format;
pub mod invariants;
pub mod kv;
pub mod label;
pub mod lease;
pub mod limits;
pub mod machine;
pub mod name;
pub mod named_polls;
mod nested;
pub mod network;
pub mod notify;
pub mod order;
pub mod plain_errors;
pub mod policy;
pub mod poll;
mod process;
pub mod propose;
mod queue;
pub mod record;
pub mod refusal;
pub mod rules;
#[cfg(test)]
mod seeded;
pub mod server;
pub mod service;
pub mod session;
pub mod shares;
pub mod standby;
pub mod state;
mod table;
pub mod text;
pub mod timer;
pub mod tls;
pub mod token;
pub mod unit;
pub mod value;

pub use code::Code;
pub use command::{Command, Entry, Reply, Request};
pub use event::Event;
pub use failure::Failure;
pub use name::{BadName, LeaseName, MachineName, ServerName, ServiceName, SetName, TimerName, TokenName};
pub use refusal::Refusal;
pub use state::{Applied, State};
pub use token::{ClusterMillis, FencingToken, Generation, RequestKey, Revision, SessionId, Term, UnixMillis};
