//! `cargo xtask sim`: runs the simulation, optimised and with assertions. Also checks that the shipped binary has none
//! of the features that the simulation needs.

use std::process::Command;

use crate::{cargo, root};

/// Features of our crates that no shipped binary has.
const NOT_SHIPPED: &[&str] = &["simulation", "mutants", "fuzzing"];

/// Returns whether the simulation passed.
pub(crate) fn run(arguments: &[String]) -> bool {
    // CI runs with assertions, so a seed that fails one there must fail here too.
    let mut all = vec!["run", "--profile", "sim", "--quiet", "--locked", "--package", "leaseward-sim", "--"];
    all.extend(arguments.iter().map(String::as_str));
    cargo(&all, &[])
}

/// Returns the test-only features that are enabled in the shipped binary.
pub(crate) fn shipped() -> Vec<String> {
    let output = Command::new(std::env::var("CARGO").unwrap_or_else(|_| "cargo".into()))
        .args(["tree", "--locked", "--package", "leaseward-cli", "--edges", "normal,features", "--prefix", "none"])
        .current_dir(root())
        .output();
    match output {
        Ok(output) if output.status.success() => named_in(&String::from_utf8_lossy(&output.stdout)),
        _ => vec!["cargo tree fails".into()],
    }
}

fn named_in(tree: &str) -> Vec<String> {
    let has = |feature: &&&str| tree.lines().any(|line| line.contains(&format!("feature \"{feature}\"")));
    NOT_SHIPPED.iter().filter(has).map(|feature| format!("the binary has the feature {feature}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn test_features_are_detected_and_not_shipped() {
        assert_eq!(named_in("leaseward-raft feature \"mutants\"\nserde feature \"rc\"").len(), 1);
        assert_eq!(shipped(), Vec::<String>::new());
    }
}
