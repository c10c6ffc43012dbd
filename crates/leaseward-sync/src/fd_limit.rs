//! Reruns a test in a child process with a low limit on open files, because the limit applies to a whole process.

use std::process::Command;

/// The environment variable that marks the child process.
const CHILD_ENV: &str = "LEASEWARD_TEST_FEW_FILES";

/// Returns whether this process is the child that is limited to `max_files` open files. Otherwise runs the test `name`
/// in such a child, and asserts that it passes.
pub(crate) fn is_limited_child(max_files: usize, name: &str) -> bool {
    if std::env::var_os(CHILD_ENV).is_some() {
        return true;
    }
    let script = format!("ulimit -n {max_files} && exec \"$0\" --exact \"$1\" --nocapture --test-threads=1");
    let mut command = Command::new("sh");
    command.args(["-c", &script]).arg(std::env::current_exe().expect("test binary")).arg(name).env(CHILD_ENV, "1");
    let output = command.output().expect("a shell");
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{stdout}{}", String::from_utf8_lossy(&output.stderr));
    assert!(stdout.contains("1 passed"), "no test is called {name}: {stdout}");
    false
}
