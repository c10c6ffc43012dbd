//! Checks the client-only builds of `leaseward-core` by themselves. A workspace build always enables `server`.

use std::collections::BTreeSet;

use crate::{cargo, cargo_command, report};

/// The features of each build, and how many crates it may have, including its own and the build dependencies.
const BUILDS: [(&str, usize); 2] = [("--features=", 92), ("--features=config", 149)];

/// Crates that only nodes and agents need.
const BANNED: &[&str] = &[
    "hyper",
    "leaseward-failover",
    "leaseward-machine",
    "leaseward-raft",
    "openraft",
    "prost",
    "rcgen",
    "sled",
    "x509-parser",
];

/// Returns whether each build is small and passes clippy.
pub(crate) fn check() -> bool {
    BUILDS.into_iter().all(|(features, crates_max)| {
        let build = ["--locked", "--package", "leaseward-core", "--no-default-features", features];
        let tree = cargo_command(&["tree", "--edges", "normal,build", "--prefix", "none"], &[]).args(build).output();
        let problems = match tree {
            Ok(tree) if tree.status.success() => problems(&String::from_utf8_lossy(&tree.stdout), crates_max),
            _ => vec!["cargo tree fails: is Cargo.lock up to date?".into()],
        };
        report(&format!("leaseward-core {features}"), &problems)
            && cargo(&[&["clippy"], &build[..], &["--", "-D", "warnings"]].concat(), &[])
    })
}

fn problems(tree: &str, crates_max: usize) -> Vec<String> {
    let crates: BTreeSet<_> = tree.lines().filter_map(|line| line.split(" (").next()?.split_once(' ')).collect();
    let banned = crates.iter().filter(|(name, _)| BANNED.contains(name));
    let banned = banned.map(|(name, _)| format!("{name} is in the build: put it behind the feature `server`"));
    let count = crates.len();
    banned.chain((count > crates_max).then(|| format!("{count} crates exceed the limit of {crates_max}"))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn banned_crates_and_growth_are_reported() {
        let tree = "leaseward-raft-proto v0.1.0 (/src)\nsyn v2.0.0\nsyn v3.0.0\nsyn v3.0.0 (*)";
        assert_eq!(problems(tree, 3).len(), 0);
        assert_eq!(problems(tree, 2), ["3 crates exceed the limit of 2"]);
        assert_eq!(problems("sled v0.34.7", 3).len(), 1);
    }
}
