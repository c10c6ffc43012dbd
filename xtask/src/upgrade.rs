//! `cargo xtask upgrade`: builds each baseline release, and upgrades running clusters from it.

use crate::{cargo, previous, root, target};

const BASELINES: &str = include_str!("../../tests/compat/BASELINES");

pub(crate) fn run() -> bool {
    BASELINES.lines().all(|commit| {
        let built = previous::binary(&root(), &target(), commit);
        let Ok(binary) = built.inspect_err(|why| eprintln!("{why}")) else { return false };
        let filter = format!("compat::upgrade::from_{}", &commit[..7]);
        let test = ["test", "--workspace", "--locked", "--test=it", &filter, "--", "--nocapture"];
        cargo(&test, &[("LEASEWARD_BASELINE_BIN", &binary.to_string_lossy())])
    })
}
