//! Development tasks, run as `cargo xtask TASK`.

mod bench;
mod book;
mod chaos;
mod claims;
mod client_only;
mod cycles;
mod dependencies;
mod fuzz;
mod layers;
mod links;
mod package;
#[cfg(test)]
mod packaged;
mod previous;
mod sim;
mod size;
mod suites;
mod test;
mod tidy;
mod times;
mod upgrade;

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Instant;

const USAGE: &str = "cargo xtask TASK
  check        run `lint`, then `test`; changes nothing. --rest leaves out the README's tests
  test         run every test, or those that nextest's arguments select (tests/README.md)
  lint         run every check that is no test, the cheapest first
  fix          apply clippy's and rustfmt's fixes
  tidy         check the source tree and the docs, without a build
  book         build the manual in target/book/site and check its links; needs mdbook
  size         check that the generated code has not grown (CONTRIBUTING.md)
  client-only  lint the client-only builds and check their dependencies
  deb          build the Debian package (docs/how-to/install.md)
  rpm          build the RPM package (docs/how-to/install.md)
  bench NAME   build and run benchmarks, also against an earlier commit (benches/README.md)
  sim          run simulations (tests/sim/README.md)
  chaos        inject faults into a real cluster (tests/chaos.md)
  fuzz         fuzz the decoders
  upgrade      upgrade a running cluster from the previous release";

/// Enables the comparison with ZooKeeper. It changes no other crate's features.
const PEERS: &str = "--features=leaseward-benches/peers";

fn main() -> ExitCode {
    let task = std::env::args().nth(1).unwrap_or_default();
    let arguments: Vec<_> = std::env::args().skip(2).collect();
    let done = match task.as_str() {
        "check" if arguments.iter().all(|argument| argument == "--rest") => lint() && test::run(&arguments),
        "test" => test::run(&arguments),
        "lint" => lint(),
        "fix" => fix(),
        "deb" => report("deb", package::deb(&arguments).err().as_slice()),
        "rpm" => report("rpm", package::rpm(&arguments).err().as_slice()),
        "bench" => bench::run(&arguments),
        "chaos" => chaos::chaos(&arguments),
        "upgrade" => upgrade::run(),
        "fuzz" => report("fuzz", &fuzz::run(arguments.into_iter())),
        "sim" => sim::run(&arguments),
        "client-only" => step("client-only", client_only::check),
        "size" => report("size", size::check().err().as_slice()),
        "tidy" => step("tidy", is_tidy),
        "book" => step("book", build_book),
        _ => {
            eprintln!("{USAGE}");
            return ExitCode::from(2);
        }
    };
    if done { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn root() -> PathBuf {
    // Prefer the run-time value: another checkout that shares the target directory may have built this binary.
    let manifest_dir = std::env::var_os("CARGO_MANIFEST_DIR").unwrap_or_else(|| env!("CARGO_MANIFEST_DIR").into());
    Path::new(&manifest_dir).parent().expect("xtask lies in the workspace").to_owned()
}

fn target() -> PathBuf {
    // Cargo runs in the root, so a relative path starts there.
    root().join(std::env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into()))
}

/// Runs every check that is no test, the cheapest first.
fn lint() -> bool {
    step("format", || cargo(&["fmt", "--all", "--check"], &[]))
        && step("tidy", is_tidy)
        && step("book", build_book)
        && step("dependencies", || report("dependencies", &dependencies::problems(&root())))
        && step("features", || report("features", &sim::shipped()))
        && step("clippy", || clippy(&["--locked", "--", "-D", "warnings"]))
        && step("client-only", client_only::check)
        && step("docs", || cargo(&["doc", "--workspace", "--no-deps", "--locked"], &[("RUSTDOCFLAGS", "-D warnings")]))
}

fn clippy(options: &[&str]) -> bool {
    // `--all-targets` leaves out the tests that have `test = false`, and overrides their names.
    ["--all-targets", "--test=*"]
        .into_iter()
        .all(|targets| cargo(&[&["clippy", "--workspace", targets, PEERS], options].concat(), &[]))
}

/// Builds the binaries that benchmarks and chaos runs start, in the profile `release` or `debug`. Both use one package
/// list, so that neither recompiles the other's work with different features.
fn build_binaries(profile: &str, only: Option<&str>) -> bool {
    let packages =
        ["leaseward-cli", "leaseward-tests", "leaseward-wall-clock", "leaseward-benches", bench::STATE_MACHINE];
    let mut build = vec!["build", "--locked", PEERS];
    build.extend(packages.into_iter().flat_map(|package| ["-p", package]));
    build.extend(only.into_iter().flat_map(|binary| ["--bin", binary]));
    if profile == "release" {
        build.push("--release");
    }
    cargo(&build, &[])
}

fn is_tidy() -> bool {
    let checks = [tidy::problems, claims::problems, links::problems, suites::problems];
    report("tidy", &checks.map(|problems| problems(&root())).concat())
}

fn build_book() -> bool {
    report("book", &book::build(&root(), &target().join("book")))
}

fn fix() -> bool {
    clippy(&["--fix", "--allow-dirty", "--allow-staged"]) && cargo(&["fmt", "--all"], &[])
}

fn step(name: &str, run: impl FnOnce() -> bool) -> bool {
    println!("== {name}");
    #[expect(clippy::disallowed_methods, reason = "a stopwatch for people; nothing depends on it")]
    let began = Instant::now();
    let passed = run();
    println!("== {name}: {} after {:.0} s", if passed { "ok" } else { "FAILED" }, began.elapsed().as_secs_f64());
    passed
}

fn report(name: &str, problems: &[String]) -> bool {
    for problem in problems {
        eprintln!("{name}: {problem}");
    }
    problems.is_empty()
}

fn cargo(arguments: &[&str], environment: &[(&str, &str)]) -> bool {
    cargo_command(arguments, environment).status().is_ok_and(|status| status.success())
}

fn cargo_command(arguments: &[&str], environment: &[(&str, &str)]) -> Command {
    let mut command = Command::new(std::env::var("CARGO").unwrap_or_else(|_| "cargo".into()));
    command.args(arguments).current_dir(root()).envs(environment.iter().copied());
    // Tests that rewrite their expected output could not fail.
    command.env_remove("UPDATE_GOLDENFILES").env_remove("UPDATE_EXPECT");
    clear_package_env(&mut command);
    command
}

fn clear_package_env(command: &mut Command) {
    // `cargo run` sets these for xtask. ring's build script watches them, so a plain `cargo build` and a task would each
    // rebuild what the other has built.
    for (name, _) in std::env::vars_os() {
        if name.to_str().is_some_and(|name| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_")) {
            command.env_remove(name);
        }
    }
}
