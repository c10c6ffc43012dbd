//! `cargo xtask deb` and `cargo xtask rpm`: build the release binary, and package it with `config/debian/build` or
//! `config/rpm/build`. Both print the package's path.
//!
//! `deb --from-commit` packages the debug build of an earlier commit with that commit's own script, for upgrade tests.
//! So the path and the arguments of `config/debian/build` must not change.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::{cargo, previous, root, target};

pub(crate) fn deb(arguments: &[String]) -> Result<(), String> {
    match arguments {
        [flag, commit] if flag == "--from-commit" => package_commit(commit),
        _ => package_checkout("debian", arguments, "deb [--binary PATH | --target TRIPLE | --from-commit COMMIT]"),
    }
}

pub(crate) fn rpm(arguments: &[String]) -> Result<(), String> {
    package_checkout("rpm", arguments, "rpm [--binary PATH | --target TRIPLE]")
}

/// `format` names the script's directory in `config`, and the package's directory in `target`.
fn package_checkout(format: &str, arguments: &[String], usage: &str) -> Result<(), String> {
    let (binary, generator) = match arguments {
        [] => build("release", None).map(|binary| (binary.clone(), binary))?,
        [flag, path] if flag == "--binary" => {
            let binary = fs::canonicalize(path).map_err(|error| format!("cannot read {path}: {error}"))?;
            (binary.clone(), binary)
        }
        // The man pages and completions need a binary that runs here.
        [flag, triple] if flag == "--target" => (build("release", Some(triple))?, build("debug", None)?),
        _ => return Err(format!("usage: cargo xtask {usage}")),
    };
    let script = root().join("config").join(format).join("build");
    package(&script, &binary, &generator, &target().join(format))
}

fn package_commit(commit: &str) -> Result<(), String> {
    let built = previous::binary(&root(), &target(), commit)?;
    let script = previous::source(&root(), &target(), commit)?.join("config/debian/build");
    // The script of c21254e2 does not strip the binary.
    let binary = built.with_file_name("leaseward-stripped");
    output(Command::new("strip").arg("-o").args([&binary, &built]))?;
    package(&script, &binary, &binary, &built.with_file_name("debian"))
}

fn package(script: &Path, binary: &Path, generator: &Path, out: &Path) -> Result<(), String> {
    // The binary may be of another release than this checkout.
    let version = output(Command::new(generator).arg("--version"))?;
    // dpkg and rpm sort a pre-release before its release only after a tilde.
    let version = version.trim_start_matches("leaseward ").replace('-', "~");
    let path = output(Command::new(script).args([binary, generator]).arg(version).arg(out))?;
    println!("{path}");
    Ok(())
}

/// Runs a command, and returns its trimmed standard output.
fn output(command: &mut Command) -> Result<String, String> {
    let program = command.get_program().to_string_lossy().into_owned();
    match command.stderr(Stdio::inherit()).output() {
        Ok(ended) if ended.status.success() => Ok(String::from_utf8_lossy(&ended.stdout).trim().to_owned()),
        Ok(ended) => Err(format!("{program} failed with {}", ended.status)),
        Err(error) => Err(format!("cannot run {program}: {error}")),
    }
}

/// Builds the binary alone, so that it has no test features, and returns its path.
pub(crate) fn build(profile: &str, triple: Option<&str>) -> Result<PathBuf, String> {
    let mut arguments = vec!["build", "--locked", "--package", "leaseward-cli"];
    arguments.extend((profile == "release").then_some("--release"));
    arguments.extend(triple.into_iter().flat_map(|triple| ["--target", triple]));
    let binary = target().join(triple.unwrap_or_default()).join(profile).join("leaseward");
    if cargo(&arguments, &[]) { Ok(binary) } else { Err("the build failed".into()) }
}
