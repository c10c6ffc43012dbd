//! `cargo xtask bench NAME...`: builds the benchmark program and every binary that it starts, then runs it.
//!
//! With `--against COMMIT`, the same program measures that commit's binary and the current one in turn.

mod compare;

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::Value;

use crate::{build_binaries, previous, root, target};

/// The package and the program of the benchmark `state-machine`, which starts no other binary.
pub(crate) const STATE_MACHINE: &str = "leaseward-state-bench";

const USAGE: &str =
    "usage: cargo xtask bench NAME... [--against COMMIT [--pairs N]] [--debug]; benches/README.md lists the names";

#[derive(Debug, PartialEq)]
struct Options<'a> {
    names: Vec<&'a str>,
    /// `debug` skips optimisation: that checks a benchmark, but its figures mean nothing.
    profile: &'static str,
    against: Option<&'a str>,
    pairs: usize,
}

impl<'a> Options<'a> {
    fn parse(arguments: &'a [String]) -> Option<Self> {
        let mut options = Self { names: Vec::new(), profile: "release", against: None, pairs: 3 };
        let mut arguments = arguments.iter().map(String::as_str);
        while let Some(argument) = arguments.next() {
            match argument {
                "--debug" => options.profile = "debug",
                "--against" => options.against = Some(arguments.next()?),
                "--pairs" => options.pairs = arguments.next()?.parse().ok().filter(|pairs| *pairs > 0)?,
                name if !name.starts_with('-') => options.names.push(name),
                _ => return None,
            }
        }
        (!options.names.is_empty()).then_some(options)
    }
}

/// Runs the named benchmarks.
pub(crate) fn run(arguments: &[String]) -> bool {
    let options = Options::parse(arguments).ok_or_else(|| USAGE.to_owned());
    options.and_then(|options| run_all(&options)).inspect_err(|reason| eprintln!("{reason}")).unwrap_or(false)
}

fn run_all(options: &Options<'_>) -> Result<bool, String> {
    let Options { names, profile, against, pairs } = options;
    let is_state_machine = |name: &&str| *name == "state-machine";
    if against.is_some() && names.iter().any(is_state_machine) {
        return Err("`state-machine` starts no binary to compare; run it in a checkout of each commit".into());
    }
    let earlier = against.map(|commit| Earlier::build(commit, profile)).transpose()?;
    if !build_binaries(profile, names.iter().all(is_state_machine).then_some(STATE_MACHINE)) {
        return Ok(false);
    }

    let mut passed = true;
    for name in names {
        let program = if is_state_machine(name) { STATE_MACHINE } else { "leaseward-benches" };
        let command = || {
            let mut command = Command::new("env");
            // One row of `peers` adds firewall rules, which must not be the host's.
            if *name == "peers" && fs::metadata("/proc/self").is_ok_and(|process| process.uid() == 0) {
                command.args(["unshare", "--net", "sh", "-c", r#"ip link set lo up && exec "$@""#, "sh"]);
            }
            command.arg(target().join(profile).join(program)).arg(name);
            command
        };
        passed &= match &earlier {
            Some(earlier) => earlier.compare(command, *pairs)?,
            None => command().status().is_ok_and(|status| status.success()),
        };
    }
    Ok(passed)
}

/// The commit to compare with.
struct Earlier<'a> {
    commit: &'a str,
    binary: PathBuf,
    /// Its hooks, examples and guides are part of what is measured.
    source: PathBuf,
}

impl<'a> Earlier<'a> {
    fn build(commit: &'a str, profile: &str) -> Result<Self, String> {
        let built = previous::binary_in(profile, &root(), &target(), commit)?;
        // Scripts find the binary by its name.
        let binary = target().join("previous/bin/leaseward");
        copy(&built, &binary).map_err(|error| format!("cannot write {}: {error}", binary.display()))?;
        Ok(Self { commit, binary, source: previous::source(&root(), &target(), commit)? })
    }

    /// Prints the lines of both sides as they come, and then a comparison for each benchmark. Returns whether the current
    /// binary's runs passed: a guarantee that the earlier one broke under load is a result.
    fn compare(&self, command: impl Fn() -> Command, pairs: usize) -> Result<bool, String> {
        let (mut earlier, mut current, mut passed) = (Vec::new(), Vec::new(), true);
        // Each pair reverses the order, so that a machine that slows down favours neither side.
        for is_earlier in [true, false, false, true].into_iter().cycle().take(2 * pairs) {
            let mut command = command();
            if is_earlier {
                command.env("LEASEWARD_BIN", &self.binary).env("LEASEWARD_SOURCE", &self.source);
            }
            let output = command.stderr(Stdio::inherit()).output();
            let output = output.map_err(|error| format!("cannot run the benchmark: {error}"))?;
            passed &= is_earlier || output.status.success();

            let (side, lines) = if is_earlier { (self.commit, &mut earlier) } else { ("current", &mut current) };
            let printed = String::from_utf8_lossy(&output.stdout);
            let results: Vec<Value> = printed.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
            let results: Vec<_> = results.into_iter().filter(|line| line.get("bench").is_some()).collect();
            if results.is_empty() {
                return Err(format!("the benchmark gave no result for the binary `{side}`; see its messages above"));
            }
            for mut line in results {
                line["binary"] = side.into();
                println!("{line}");
                lines.push(line);
            }
        }
        compare::table(self.commit, &earlier, &current).iter().for_each(|row| eprintln!("{row}"));
        Ok(passed)
    }
}

fn copy(from: &Path, to: &Path) -> std::io::Result<u64> {
    to.parent().map(fs::create_dir_all).transpose()?;
    fs::copy(from, to)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_checked() {
        let words = |line: &str| line.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
        let expected = Options { names: vec!["tls", "sync"], profile: "release", against: Some("abc"), pairs: 2 };
        assert_eq!(Options::parse(&words("tls --against abc sync --pairs 2")), Some(expected));
        for wrong in ["", "--debug", "tls --against", "tls --pairs 0", "tls --fast"] {
            assert_eq!(Options::parse(&words(wrong)), None, "{wrong}");
        }
    }
}
