//! `cargo xtask upgrade`: builds each baseline release, and upgrades running clusters from it.

use crate::{previous, test};

pub(crate) fn run() -> bool {
    previous::baselines().all(previous::build) && test::run(&["compat::upgrade::".to_owned()])
}
