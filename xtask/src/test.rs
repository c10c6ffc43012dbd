//! `cargo xtask test`: runs the tests with nextest, and reports their skips and times (tests/README.md).
//!
//! Cargo gives a workspace's tests the union of their features, such as `simulation` and `mutants`. So the tests do not
//! start that build's `leaseward`, but a separate one with the shipped features.
//!
//! `.config/nextest.toml` decides which tests overlap. `tests/timed` and `left_out!` append to the report.

use std::collections::BTreeSet;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use crate::suites::{self, Suite, Target};
use crate::times::{has_run, summary};
use crate::{cargo, cargo_command, package, previous, report, root, step, target};

/// Test binaries that are built and ready to run.
struct Build {
    /// Whether to leave out the README's suite.
    is_rest: bool,
    /// Arguments for `cargo nextest run`. Without any, every test runs.
    arguments: Vec<String>,
    /// The targets to run.
    targets: Vec<Target>,
    dir: PathBuf,
    /// The `leaseward` that the tests start.
    binary: PathBuf,
}

/// Builds and runs the tests. Returns whether they passed.
pub(crate) fn run(arguments: &[String]) -> bool {
    let mut build = None;
    step("build", || {
        build = Build::new(arguments);
        build.is_some()
    });
    let Some(build) = build else { return false };
    let doctests_passed = !build.is_unfiltered() || step("doctests", || build.run_doctests());
    step("tests", || build.run()) && doctests_passed
}

/// Returns `LEASEWARD_BIN`, or else builds the binary with the shipped features.
fn binary_under_test() -> Result<PathBuf, String> {
    if let Some(path) = std::env::var_os("LEASEWARD_BIN") {
        return std::path::absolute(&path).map_err(|error| format!("LEASEWARD_BIN is no path: {error}"));
    }
    // The next build of the tests replaces the original. Tests put the copy's directory in their PATH.
    let (built, dir) = (package::build("debug", None)?, target().join("shipped"));
    let (partial, copy) = (dir.join("partial"), dir.join("leaseward"));
    fs::create_dir_all(&dir)
        .and_then(|()| fs::copy(built, &partial))
        .and_then(|_| fs::rename(&partial, &copy))
        .map_err(|error| format!("cannot write {}: {error}", copy.display()))?;
    Ok(copy)
}

impl Build {
    /// Builds the tests, and the programs that they start. `--rest` in `arguments` leaves out the README's suite.
    fn new(arguments: &[String]) -> Option<Self> {
        let (rest, arguments): (Vec<_>, _) = arguments.iter().cloned().partition(|argument| argument == "--rest");
        let is_rest = !rest.is_empty();
        let mut targets = suites::targets().inspect_err(|reason| eprintln!("{reason}")).ok()?;
        targets.retain(|target| !is_rest || target.suite == Some(Suite::Rest));

        if !cargo_command(&["nextest", "--version"], &[]).output().is_ok_and(|output| output.status.success()) {
            eprintln!("cannot run cargo-nextest; install it with `cargo install --locked cargo-nextest`");
            return None;
        }
        let binary = binary_under_test().inspect_err(|reason| eprintln!("{reason}")).ok()?;
        let build = Self { is_rest, arguments, targets, dir: target().join("tests"), binary };
        let created = fs::create_dir_all(&build.dir).and_then(|()| File::create(build.binaries()));
        let list = created.inspect_err(|error| eprintln!("cannot write to {}: {error}", build.dir.display())).ok()?;

        // The saved list lets nextest run without cargo's lock, so that another build can run at the same time.
        let mut nextest = cargo_command(&["nextest", "list", "--locked"], &[]);
        nextest.args(build.targets.iter().map(|target| &target.flag).collect::<BTreeSet<_>>());
        nextest.args(build.packages()).args(["--list-type=binaries-only", "--message-format=json"]).stdout(list);
        let is_built = nextest.status().is_ok_and(|status| status.success())
            && build.cargo(&["build", "--locked", "--examples"])
            // A release takes minutes to build, so a selection of tests uses one only if it is there.
            && (is_rest || !build.is_unfiltered() || previous::baselines().next_back().is_some_and(previous::build));
        is_built.then_some(build)
    }

    fn is_unfiltered(&self) -> bool {
        self.arguments.is_empty()
    }

    fn binaries(&self) -> PathBuf {
        self.dir.join("binaries.json")
    }

    fn packages(&self) -> Vec<String> {
        if self.is_rest { suites::rest_packages() } else { vec!["--workspace".to_owned()] }
    }

    fn cargo(&self, arguments: &[&str]) -> bool {
        let packages = self.packages();
        cargo(&arguments.iter().copied().chain(packages.iter().map(String::as_str)).collect::<Vec<_>>(), &[])
    }

    /// Runs the doctests, which nextest does not.
    fn run_doctests(&self) -> bool {
        self.cargo(&["test", "--locked", "--doc", "--quiet"])
    }

    /// Runs the tests, and prints the report. Returns whether they passed.
    fn run(&self) -> bool {
        self.try_run().unwrap_or_else(|reason| report("test", &[reason]))
    }

    fn try_run(&self) -> Result<bool, String> {
        // A selection of tests leaves the report of the last whole run in place.
        let path = self.dir.join(if self.is_unfiltered() { "report.txt" } else { "selection.txt" });
        let failed = |error| format!("cannot write {}: {error}", path.display());
        // A test that runs as another user appends its skips too.
        File::create(&path).and_then(|file| file.set_permissions(Permissions::from_mode(0o666))).map_err(failed)?;

        let mut nextest = cargo_command(&["nextest", "run"], &[]);
        nextest.arg("--binaries-metadata").arg(self.binaries()).env("LEASEWARD_TEST_REPORT", &path);
        nextest.env("LEASEWARD_BIN", &self.binary);
        // The gate runs the same tests whichever releases have been built.
        if !self.is_rest {
            nextest.env("LEASEWARD_RELEASES", target().join("previous"));
        }
        nextest.arg(format!("--config=target.'cfg(unix)'.runner = [{:?}]", root().join("tests/timed")));
        if self.is_unfiltered() {
            // `--lib` also builds the libraries that have no tests, or that the README's command has tested.
            nextest.args(self.targets.iter().map(|target| format!("--filterset=binary_id(={})", target.id)));
        }
        let passed = nextest.args(&self.arguments).status().is_ok_and(|status| status.success());

        let text = fs::read_to_string(&path).map_err(|error| format!("cannot read {}: {error}", path.display()))?;
        print!("{}", summary(&text));
        let idle = self.targets.iter().filter(|target| self.is_unfiltered() && !has_run(&text, &target.id));
        let idle: Vec<_> = idle.map(|target| format!("no test of {} has run", target.id)).collect();
        Ok(report("test", &idle) && passed)
    }
}
