//! `cargo xtask upgrade`: builds the baseline release, and upgrades a running cluster from it.

use crate::{cargo, previous, root, target};

const BASELINE: &str = include_str!("../../tests/compat/BASELINE");

pub(crate) fn run() -> bool {
    let built = previous::binary(&root(), &target(), BASELINE.trim(), "debug");
    let Ok(binary) = built.inspect_err(|why| eprintln!("{why}")) else { return false };
    let test = ["test", "--workspace", "--locked", "compat::running_cluster", "--", "--nocapture"];
    cargo(&test, &[("LEASEWARD_BASELINE_BIN", &binary.to_string_lossy())])
}
