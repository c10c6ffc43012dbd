//! Reruns a test in a child process with a low limit on open files, because the limit applies to a whole process.

use std::process::Command;

/// The environment variable that marks the child process.
const MARK: &str = "LEASEWARD_TEST_FEW_FILES";

/// Returns whether this process is the child that is limited to `most` open files. Otherwise runs the test `name` in
/// such a child, and asserts that it passes.
pub(crate) fn are_allowed(most: usize, name: &str) -> bool {
    if std::env::var_os(MARK).is_some() {
        return true;
    }
    let script = format!("ulimit -n {most} && exec \"$0\" --exact \"$1\" --nocapture --test-threads=1");
    let mut command = Command::new("sh");
    command.args(["-c", &script]).arg(std::env::current_exe().expect("test binary")).arg(name).env(MARK, "1");
    let output = command.output().expect("a shell");
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{printed}{}", String::from_utf8_lossy(&output.stderr));
    assert!(printed.contains("1 passed"), "no test is called {name}: {printed}");
    false
}
