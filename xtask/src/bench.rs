//! `cargo xtask bench NAME`: builds the benchmark program and every binary that it starts, then runs it.

use std::process::Command;

use crate::{build_binaries, target};

/// The package and the program of the benchmark `state-machine`, which starts no other binary.
pub(crate) const STATE_MACHINE: &str = "leaseward-state-bench";

/// Runs the named benchmark. `--debug` skips optimisation: that checks a benchmark, but its figures mean nothing.
pub(crate) fn run(arguments: &[String]) -> bool {
    let (debug, names): (Vec<_>, Vec<_>) = arguments.iter().partition(|argument| *argument == "--debug");
    if names.len() != 1 || names[0].starts_with('-') {
        eprintln!("usage: cargo xtask bench NAME [--debug]; benches/README.md lists the names");
        return false;
    }
    let profile = if debug.is_empty() { "release" } else { "debug" };
    let only = (names[0] == "state-machine").then_some(STATE_MACHINE);
    let program = target().join(profile).join(only.unwrap_or("leaseward-benches"));
    build_binaries(profile, only) && Command::new(program).args(names).status().is_ok_and(|status| status.success())
}
