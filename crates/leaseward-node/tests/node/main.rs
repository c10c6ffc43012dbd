//! Tests with real shims and servers.

#[path = "../support/mod.rs"]
mod support;

mod actions;
mod alone;
mod crash_recovery;
mod guarded;
mod mounts;
mod resources;
mod restart;
mod strays;
mod supervise;
