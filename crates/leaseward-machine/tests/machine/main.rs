//! Tests with real shims and servers.

#[path = "../support/mod.rs"]
mod support;

mod alone;
mod guarded;

/// The supervisor gives a shim one second to respond, and a disk half of that. Some tests also set short deadlines.
#[path = "."]
mod timed {
    mod actions;
    mod crash_recovery;
    mod dead_ends;
    mod mounts;
    mod resources;
    mod restart;
    mod stop_rule;
    mod strays;
    mod supervise;
}
