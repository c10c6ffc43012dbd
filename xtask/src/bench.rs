//! `cargo xtask bench NAME`: builds the benchmark program and every binary that it starts, then runs it.

use std::process::Command;

use crate::{build_binaries, target};

/// Runs the named benchmark. `--debug` skips optimisation: that checks a benchmark, but its figures mean nothing.
pub(crate) fn run(arguments: &[String]) -> bool {
    let (debug, names): (Vec<_>, Vec<_>) = arguments.iter().partition(|argument| *argument == "--debug");
    if names.len() != 1 || names[0].starts_with('-') {
        eprintln!("usage: cargo xtask bench NAME [--debug]; docs/benchmarks.md lists the names");
        return false;
    }
    let profile = if debug.is_empty() { "release" } else { "debug" };
    let program = target().join(profile).join("leaseward-benches");
    build_binaries(profile) && Command::new(program).args(names).status().is_ok_and(|status| status.success())
}
