//! Tests with real shims and servers. Most take turns, because the servers keep every processor busy.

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
