//! Builds the binary of an earlier commit, for upgrade tests and benchmarks.
//!
//! The build uses its own tree below `target/previous`, and its result is cached. It shares the dependencies that other
//! commits have built with the same profile.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::{clear_package_env, root, target};

/// Returns the commits of the baseline releases, oldest first.
pub(crate) fn baselines() -> impl DoubleEndedIterator<Item = &'static str> {
    include_str!("../../tests/compat/BASELINES").lines()
}

/// Builds a commit of this repository unless it is cached. Prints why that failed, and returns whether it succeeded.
pub(crate) fn build(commit: &str) -> bool {
    binary(&root(), &target(), commit).inspect_err(|reason| eprintln!("{reason}")).is_ok()
}

/// Makes a debug build of a commit unless it is cached. Returns the binary's path, or an error message.
pub(crate) fn binary(root: &Path, target: &Path, commit: &str) -> Result<PathBuf, String> {
    binary_in("debug", root, target, commit)
}

/// As [`binary`], in the profile `debug` or `release`.
pub(crate) fn binary_in(profile: &str, root: &Path, target: &Path, commit: &str) -> Result<PathBuf, String> {
    let hash = resolve(root, commit)?;
    let home = target.join("previous");
    let built = home.join(format!("leaseward-{profile}-{hash}"));
    if built.is_file() {
        return Ok(built);
    }
    println!("== build {hash}");
    let tree = source(root, target, &hash)?;
    let out = home.join("build");
    let mut cargo = Command::new("cargo");
    // It has a toolchain file of its own.
    cargo.env_remove("RUSTUP_TOOLCHAIN").env("CARGO_TARGET_DIR", &out).current_dir(&tree);
    // Cargo keeps the crates of a workspace apart by the name of their wrapper. Without one, the old crates would replace
    // the current ones in the shared directory.
    cargo.env("CARGO_BUILD_BUILD_DIR", target).env("RUSTC_WORKSPACE_WRAPPER", "/usr/bin/env");
    clear_package_env(&mut cargo);
    cargo.args(["build", "--locked", "-p", "leaseward-cli", "--bin", "leaseward"]);
    cargo.args((profile == "release").then_some("--release"));
    if !cargo.status().is_ok_and(|status| status.success()) {
        return Err(format!("{hash} could not be built"));
    }
    // Use a temporary name first, so that a binary under the final name is always complete.
    let partial = home.join("leaseward-half");
    fs::copy(out.join(profile).join("leaseward"), &partial)
        .and_then(|_| fs::rename(&partial, &built))
        .map_err(|error| format!("keep {}: {error}", built.display()))?;
    Ok(built)
}

/// Returns a tree with a commit's files. The next call or build reuses the tree.
pub(crate) fn source(root: &Path, target: &Path, commit: &str) -> Result<PathBuf, String> {
    let tree = target.join("previous/tree");
    check_out(root, &tree, &resolve(root, commit)?)?;
    Ok(tree)
}

fn resolve(root: &Path, commit: &str) -> Result<String, String> {
    git(root, &["rev-parse", "--verify", "--quiet", "--end-of-options", &format!("{commit}^{{commit}}")])
        .map_err(|_| format!("there is no commit `{commit}` here; of a shallow clone: `git fetch --unshallow`"))
}

/// Checks out a commit. Unchanged files keep their timestamps, so that cargo rebuilds only what changed.
fn check_out(root: &Path, tree: &Path, hash: &str) -> Result<(), String> {
    // `cargo clean` may have deleted the worktree.
    git(root, &["worktree", "prune"])?;
    if tree.join(".git").exists() {
        return git(tree, &["checkout", "--quiet", "--force", "--detach", hash]).map(drop);
    }
    let tree = tree.display().to_string();
    git(root, &["worktree", "add", "--quiet", "--force", "--detach", &tree, hash]).map(drop)
}

fn git(dir: &Path, arguments: &[&str]) -> Result<String, String> {
    let output =
        Command::new("git").args(arguments).current_dir(dir).output().map_err(|error| format!("git: {error}"))?;
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned()),
        false => Err(format!("git {}: {}", arguments.join(" "), String::from_utf8_lossy(&output.stderr).trim())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn commit(dir: &Path, text: &str) -> String {
        fs::write(dir.join("file"), text).expect("written");
        git(dir, &["add", "file"]).expect("added");
        let identity = ["-c", "user.name=a", "-c", "user.email=a@a.example"];
        git(dir, &[&identity[..], &["commit", "--quiet", "-m", text]].concat()).expect("a commit");
        git(dir, &["rev-parse", "HEAD"]).expect("a commit hash")
    }

    #[test]
    fn checkout_matches_each_commit_and_leaves_the_main_tree_unchanged() {
        let dir = std::env::temp_dir().join(format!("leaseward-previous-{}", std::process::id()));
        fs::create_dir_all(&dir).expect("a directory");
        git(&dir, &["init", "--quiet"]).expect("a repository");
        let (first, second) = (commit(&dir, "first"), commit(&dir, "second"));
        let tree = dir.join("target/previous/tree");
        let text = |tree: &Path| fs::read_to_string(tree.join("file")).unwrap_or_default();
        for (hash, expected) in [(&first, "first"), (&second, "second"), (&first, "first")] {
            check_out(&dir, &tree, hash).expect("checked out");
            assert_eq!(text(&tree), expected);
            assert_eq!(text(&dir), "second");
        }
        // As after `cargo clean`.
        fs::remove_dir_all(dir.join("target")).expect("removed");
        check_out(&dir, &tree, &first).expect("checked out");
        assert_eq!(text(&tree), "first");

        let unknown = binary(&dir, &dir.join("target"), "nobody").expect_err("no such commit");
        assert!(unknown.contains("no commit `nobody`"), "{unknown}");
        // A cached binary is reused. A build would fail in this repository.
        let built = dir.join(format!("target/previous/leaseward-debug-{first}"));
        fs::write(&built, "").expect("written");
        assert_eq!(binary(&dir, &dir.join("target"), "HEAD~1"), Ok(built));
        fs::remove_dir_all(&dir).ok();
    }
}
