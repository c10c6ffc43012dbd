//! `cargo xtask deb`: builds the release binary, and packages it with `config/debian/build`. Prints the package's path.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use crate::{cargo, root, target};

pub(crate) fn run(arguments: &[String]) -> Result<(), String> {
    let (binary, generator) = match arguments {
        [] => build("release", None).map(|binary| (binary.clone(), binary))?,
        [flag, path] if flag == "--binary" => {
            let binary = fs::canonicalize(path).map_err(|error| format!("cannot read {path}: {error}"))?;
            (binary.clone(), binary)
        }
        // The man pages and completions need a binary that runs here.
        [flag, triple] if flag == "--target" => (build("release", Some(triple))?, build("debug", None)?),
        _ => return Err("usage: cargo xtask deb [--binary PATH | --target TRIPLE]".into()),
    };
    // Debian sorts a pre-release before its release only after a tilde.
    let version = env!("CARGO_PKG_VERSION").replace('-', "~");
    let script = root().join("config/debian/build");
    match Command::new(&script).args([binary, generator]).arg(version).arg(target().join("debian")).status() {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(format!("{} failed with {status}", script.display())),
        Err(error) => Err(format!("cannot run {}: {error}", script.display())),
    }
}

/// Builds the binary alone, so that it has no test features, and returns its path.
fn build(profile: &str, triple: Option<&str>) -> Result<PathBuf, String> {
    let mut arguments = vec!["build", "--locked", "--package", "leaseward-cli"];
    arguments.extend((profile == "release").then_some("--release"));
    arguments.extend(triple.into_iter().flat_map(|triple| ["--target", triple]));
    let binary = target().join(triple.unwrap_or_default()).join(profile).join("leaseward");
    if cargo(&arguments, &[]) { Ok(binary) } else { Err("the build failed".into()) }
}
