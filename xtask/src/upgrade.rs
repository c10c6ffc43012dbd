//! `cargo xtask upgrade`: upgrades running clusters from the previous release, and checks that the one before it is
//! refused.

use crate::{previous, test};

pub(crate) fn run() -> bool {
    previous::baselines().rev().take(2).all(previous::build) && test::run(&["compat::upgrade::".to_owned()])
}
