//! `cargo xtask chaos`: builds the product and the chaos harness, then runs the harness.

use std::process::Command;

use crate::{build_binaries, previous, root};

/// Builds the harness and runs it with these arguments. `--debug` skips optimisation. `--from-commit COMMIT` also
/// builds that commit, as the agents' initial version. Returns whether the run passed.
pub(crate) fn chaos(arguments: &[String]) -> bool {
    let mut passed = Vec::new();
    let (mut profile, mut from) = ("release", None);
    let mut arguments = arguments.iter();
    while let Some(argument) = arguments.next() {
        match argument.as_str() {
            "--debug" => profile = "debug",
            "--from-commit" => {
                let Some(commit) = arguments.next() else {
                    eprintln!("--from-commit needs a commit, such as HEAD~1");
                    return false;
                };
                from = Some(commit);
            }
            _ => passed.push(argument),
        }
    }
    if !build_binaries(profile, None) {
        return false;
    }
    let target = crate::target();
    let mut chaos = Command::new(target.join(profile).join("leaseward-chaos"));
    chaos.args(passed);
    if let Some(commit) = from {
        match previous::binary(&root(), &target, commit) {
            Ok(binary) => chaos.arg("--previous").arg(binary),
            Err(reason) => {
                eprintln!("{reason}");
                return false;
            }
        };
    }
    chaos.status().is_ok_and(|status| status.success())
}
