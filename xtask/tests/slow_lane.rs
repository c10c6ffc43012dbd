//! Tests how `.ci/slow` reports failed and skipped steps, with a fake `cargo`.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

/// Fails where the chaos is that overlaps, and has no compiler of another channel. What is left out it says as our tests do: libtest puts the
/// test's name before it if it runs one at a time.
const CARGO: &str = "#!/bin/sh
case \"$*\" in
    *--peer*) echo 'left out: etcd 3.5.16 never had two holders' ;;
    *--for\\ 10m*--overlap*) echo 'anomalies: exclusive 1'; exit 1 ;;
    *--exceed*) echo '\"failure\":\"the server on h1 stopped\"'; exit 1 ;;
    +nightly*) exit 1 ;;
    *'xtask sim'*) echo \"$*\" ;;
    *power_cut*) echo 'LEFT OUT: a file system of its own needs root' ;;
    *'--test it crash'*) echo 'test crash::no_acknowledged_write_is_lost ... left out: needs root' ;;
esac
";

fn said_of(dir: &Path, step: &str) -> String {
    fs::read_to_string(dir.join("said").join(format!("{step}.log"))).expect("it was run")
}

fn slow(dir: &Path, steps: &[&str]) -> Output {
    // A copy, so that it finds the fake scripts.
    let script = dir.join(".ci/slow");
    fs::copy(PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../.ci/slow"), &script).expect("copied");
    let mut command = Command::new("bash");
    command.arg(script).args(steps).env("LEASEWARD_SLOW_OUT", dir.join("said")).env("LEASEWARD_SEED", "7");
    command.env("PATH", format!("{}:/usr/bin:/bin", dir.display())).output().expect("bash is there")
}

#[test]
fn a_failure_does_not_end_the_slow_lane_and_what_was_left_out_is_said() {
    let dir = std::env::temp_dir().join(format!("leaseward-slow-{}", std::process::id()));
    for inner in [".ci", "tests/ansible", "tests/clients", "tests/vm"] {
        fs::create_dir_all(dir.join(inner)).expect("a directory");
    }
    // With an etcd nobody installs one.
    for name in [
        "cargo",
        "rustup",
        "etcd",
        "tests/ansible/run",
        "tests/clients/etcd-upstream",
        "tests/install",
        "tests/vm/systemd",
        "tests/vm/nfs",
    ] {
        fs::write(dir.join(name), CARGO).expect("written");
        fs::set_permissions(dir.join(name), fs::Permissions::from_mode(0o755)).expect("our own");
    }
    let output = slow(&dir, &[]);
    assert!(said_of(&dir, "sim").contains("--from 700000"), "{}", said_of(&dir, "sim"));
    let said = String::from_utf8_lossy(&output.stdout).into_owned();
    assert_eq!(output.status.code(), Some(1), "{said}");
    let (_, summary) = said.rsplit_once("== seed ").expect("a summary");
    let begins = |word: &str| summary.lines().filter(|line| line.starts_with(word)).collect::<Vec<_>>();
    assert!(
        matches!(begins("FAILED")[..], [raft, postgres] if raft.contains("overlap") && postgres.contains("postgres")),
        "{summary}"
    );
    let [peer, crash, cut, fuzz] = begins("LEFT OUT")[..] else { panic!("{summary}") };
    assert!(peer.ends_with("peer: etcd 3.5.16 never had two holders"), "{peer}");
    assert!(crash.ends_with("crash: needs root"), "{crash}");
    assert!(cut.ends_with("power-cut: a file system of its own needs root"), "{cut}");
    assert!(fuzz.contains("fuzz: all of it needs a nightly compiler"), "{fuzz}");
    assert!(begins("held").iter().any(|line| line.contains("soak")), "the last one was not run: {summary}");
    let is_whole = |step: &str| {
        begins("held").iter().any(|line| line.contains(step) && !line.contains("but for what was left out"))
    };
    assert_eq!(["chaos", "power-cut", "fuzz"].map(is_whole), [true, false, false], "{summary}");

    assert_eq!(slow(&dir, &["chaos", "crash"]).status.code(), Some(0), "these hold");
    assert_eq!(slow(&dir, &["caos"]).status.code(), Some(2), "nobody knows this step");
    fs::remove_dir_all(&dir).ok();
}
