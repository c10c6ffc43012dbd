//! `cargo xtask upgrade`: builds each baseline release, and upgrades running clusters from it.

use crate::{previous, root, target, test};

/// The commits, oldest first.
const BASELINES: &str = include_str!("../../tests/compat/BASELINES");

pub(crate) fn run() -> bool {
    BASELINES.lines().all(build) && test::run(&["compat::upgrade::".to_owned()])
}

/// Builds the newest baseline, from which a plain `cargo xtask test` upgrades.
pub(crate) fn build_newest() -> bool {
    BASELINES.lines().next_back().is_some_and(build)
}

fn build(commit: &str) -> bool {
    previous::binary(&root(), &target(), commit).inspect_err(|reason| eprintln!("{reason}")).is_ok()
}
