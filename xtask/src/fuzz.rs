//! `cargo xtask fuzz [--for SECONDS] [TARGET…]`: runs cargo-fuzz on the targets of `tests/fuzzing`.
//!
//! Failing inputs go to `tests/fuzzing/corpus/TARGET/`, where the gate replays them. The working corpus stays in
//! `target/fuzz`.

use std::fs;
use std::process::{Command, Stdio};

use crate::{cargo_command, root, target};

/// Using more memory or time than this for a few kilobytes of input is a bug. A slow input is no finding.
const LIMITS: [&str; 3] = ["-rss_limit_mb=1024", "-timeout=60", "-report_slow_units=60"];

/// Runs the targets in sequence, and returns the problems.
pub(crate) fn run(mut arguments: impl Iterator<Item = String>) -> Vec<String> {
    let (mut seconds, mut names) = (Some(60), Vec::new());
    while let Some(argument) = arguments.next() {
        match argument.as_str() {
            "--for" => seconds = arguments.next().and_then(|text| text.parse::<u64>().ok()),
            _ => names.push(argument),
        }
    }
    let Some(seconds @ 1..) = seconds else {
        return vec!["usage: cargo xtask fuzz [--for SECONDS] [TARGET…]".into()];
    };
    let listed = match cargo_fuzz().env_remove("LEASEWARD_FUZZ_TARGET").stderr(Stdio::inherit()).output() {
        Ok(output) if output.status.success() => String::from_utf8_lossy(&output.stdout).into_owned(),
        _ => return vec!["the build failed; it needs g++ and `cargo install --locked cargo-fuzz`".into()],
    };
    let all: Vec<_> = listed.lines().map(str::to_owned).collect();
    if let Some(unknown) = names.iter().find(|name| !all.contains(name)) {
        return vec![format!("unknown target {unknown}; the targets are: {}", all.join(" "))];
    }
    if names.is_empty() { all } else { names }.iter().filter_map(|name| fuzz(name, seconds).err()).collect()
}

fn fuzz(name: &str, seconds: u64) -> Result<(), String> {
    println!("== fuzz {name}: {seconds} s");
    let (working, findings) = (target().join("fuzz/corpus").join(name), root().join("tests/fuzzing/corpus").join(name));
    for dir in [&working, &findings] {
        fs::create_dir_all(dir).map_err(|error| format!("cannot create {}: {error}", dir.display()))?;
    }
    let mut command = cargo_fuzz();
    command.env("LEASEWARD_FUZZ_TARGET", name).env("LEASEWARD_FUZZ_SEEDS", &working);
    command.args([&working, &findings]).arg("--").arg(format!("-max_total_time={seconds}")).args(LIMITS);
    command.arg("-max_len=16384").arg(format!("-artifact_prefix={}/", findings.display()));
    match command.status() {
        Ok(status) if status.success() => Ok(()),
        _ => Err(format!("{name} failed; its input is in {}", findings.display())),
    }
}

/// The parsers are safe Rust, so they need no sanitizer, and therefore no nightly compiler.
fn cargo_fuzz() -> Command {
    let mut command = cargo_command(&["fuzz", "run", "--sanitizer=none", "--codegen-units=16"], &[]);
    command.arg("--fuzz-dir").arg(root().join("tests/fuzzing/libfuzzer"));
    command.arg("--target-dir").arg(target().join("fuzz")).arg("target");
    command
}
