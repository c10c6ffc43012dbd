//! Tests with real shims and servers. Those whose servers keep every processor busy run alone (`.config/nextest.toml`).

#[path = "../support/mod.rs"]
mod support;

mod actions;
mod attacks;
mod guarded;
mod mounts;
mod resources;
mod restart;
mod supervise;
mod wrong_moment;
