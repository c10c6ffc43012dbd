//! Leaseward's peer protocol: messages, their encoding, connections and TLS, and the host interfaces under them.
//!
//! This is the part of `leaseward-raft` that clients need too, and that crate re-exports it. The `server` feature adds
//! the listener, machine certificates, the CA and the conversions to openraft's types.
//!
//! Log filters match by prefix, so `leaseward_raft=debug` covers this crate.
//!
//! This crate is internal to `leaseward`: its interface can change in any release.

#![cfg_attr(not(feature = "server"), allow(dead_code, reason = "the full build finds what no feature uses"))]

pub mod cluster_id;
pub mod codec;
pub mod limits;
pub mod net;
pub mod rules;
pub mod runtime;
#[cfg(feature = "server")]
pub mod store;
pub mod stored;
pub mod tls;
pub mod types;
