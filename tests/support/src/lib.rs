//! What the tests of every crate share: reporting a skip, waiting for a condition, finding system programs and free
//! ports, the tolerated faults, and the key-value workload.

pub mod keys;
pub mod ports;
pub mod tolerated;
pub mod wait;

use std::ffi::OsStr;
use std::fs::File;
use std::io::Write;
use std::process::Command;

/// If set, only skips whose message contains one of its lines are allowed. Lines that start with `#` are comments.
const ALLOWED: &str = "LEASEWARD_ALLOWED_SKIPS";

/// If set, names a file to which skips are appended. `cargo xtask test` prints it, because nextest hides the output of
/// a test that passes.
const REPORT: &str = "LEASEWARD_TEST_REPORT";

/// Reports that the running test leaves something out, with the reason as for `format!`.
#[macro_export]
macro_rules! left_out {
    ($($reason:tt)+) => { $crate::report_skip(&format!($($reason)+)) };
}

/// Ends a long test with a skip, unless `LEASEWARD_SLOW` is set, as it is in `.ci/slow`.
#[macro_export]
macro_rules! only_in_slow_suite {
    () => {
        if std::env::var_os("LEASEWARD_SLOW").is_none() {
            return $crate::left_out!("it takes long; set LEASEWARD_SLOW=1");
        }
    };
}

/// Implements [`left_out!`].
///
/// # Panics
/// If `LEASEWARD_ALLOWED_SKIPS` is set, and does not list this skip.
#[track_caller]
pub fn report_skip(reason: &str) {
    let message = match std::thread::current().name().filter(|name| *name != "main") {
        Some(test) => format!("{test}: {reason}"),
        None => reason.to_owned(),
    };
    let line = format!("left out: {message}\n");
    // The test harness captures only the printing macros, and hides their output when a test passes.
    std::io::stderr().write_all(line.as_bytes()).ok();
    if let Some(report) = std::env::var_os(REPORT) {
        File::options().append(true).open(report).and_then(|mut file| file.write_all(line.as_bytes())).ok();
    }
    if let Ok(allowed) = std::env::var(ALLOWED) {
        assert!(is_listed(&allowed, &message), "this skip is not listed in {ALLOWED} (.ci/skips): {message}");
    }
}

fn is_listed(list: &str, message: &str) -> bool {
    list.lines().filter(|line| !line.trim().is_empty() && !line.starts_with('#')).any(|line| message.contains(line))
}

/// Returns whether a program is installed. Otherwise it reports that the running test is left out.
#[must_use]
#[track_caller]
pub fn has_program(program: &str) -> bool {
    let found = system_command("sh").args(["-c", "command -v \"$0\"", program]).output();
    let is_installed = found.is_ok_and(|output| output.status.success());
    if !is_installed {
        left_out!("it needs {program}");
    }
    is_installed
}

/// Returns a command whose `PATH` includes the `sbin` directories, which an ordinary Debian user lacks.
pub fn system_command(program: impl AsRef<OsStr>) -> Command {
    let mut path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into());
    path.push(":/usr/sbin:/sbin");
    let mut command = Command::new(program);
    command.env("PATH", path);
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listed_skips_are_allowed() {
        let list = "# needs nft\n\nneeds root\n";
        assert!(is_listed(list, "mounts::bind: needs root"));
        assert!(!is_listed(list, "fence::drops: # needs nft") && !is_listed("", "needs root"));
    }
}
