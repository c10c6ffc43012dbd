//! Tests how `.ci/slow` reports failed and skipped steps, with fakes for the programs that it runs.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

const FAKE: &str = r#"#!/bin/sh
case "$0 $*" in
    *--for\ 10m*postgres) echo 'anomalies: exclusive 1'; exit 1 ;;
    *--for\ 10m*) echo 'left out: upgrade needs --previous BINARY' ;;
    *--exceed*) echo '"failure":"the server on h1 stopped"'; exit 1 ;;
    *'xtask sim'*) echo "$*" ;;
    *'deny fetch'*) exit 1 ;;
    *'--profile slow') echo "left out: it needs the binary of 6acb461"; echo "left out: a: it needs crm_simulate" ;;
    *'xtask upgrade') echo "left out: it needs the binary of 6acb461" ;;
    tests/vm/nfs*) echo 'left out: the guest needs root' ;;
    *timed::sites::) echo 'test timed::sites::link_breaks ... left out: needs root' ;;
esac
"#;

const FAKED: [&str; 15] = [
    "apt-get",
    "cargo",
    "cargo-deny",
    "cargo-fuzz",
    "tests/ansible/run",
    "tests/clients/etcd-upstream",
    "tests/clients/kubernetes",
    "tests/clients/rabbitmq",
    "tests/hooks/redis-guide",
    "tests/install",
    "tests/units/run",
    "tests/vm/nfs",
    "tests/vm/nfs-lvm",
    "tests/vm/run",
    "tests/vm/systemd",
];

/// Returns the exit code and the summary's lines, without their durations.
fn slow(dir: &Path, steps: &[&str]) -> (i32, Vec<String>) {
    let mut command = Command::new("bash");
    command.arg(dir.join(".ci/slow")).args(steps).env_clear().env("LEASEWARD_SEED", "7");
    let output = command.env("PATH", format!("{}:/usr/bin:/bin", dir.display())).output().expect("bash runs");
    let stdout = String::from_utf8_lossy(&output.stdout);
    let lines =
        stdout.lines().skip_while(|line| *line != "== seed 7").skip(1).filter_map(|line| line.split(',').next());
    let summary = lines.map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
    (output.status.code().expect("an exit code"), summary)
}

#[test]
fn only_a_step_that_ran_in_full_passes() {
    let dir = std::env::temp_dir().join(format!("leaseward-slow-{}", std::process::id()));
    let real = [
        (".ci/slow", include_str!("../../.ci/slow")),
        (".ci/tools.sh", include_str!("../../.ci/tools.sh")),
        ("tests/compat/BASELINES", "6acb461"),
    ];
    for (name, text) in FAKED.map(|name| (name, FAKE)).into_iter().chain(real) {
        let path = dir.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, text).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    }

    let (code, mut summary) = slow(&dir, &[]);
    assert_eq!((code, summary.last().unwrap().as_str()), (1, "passed soak"), "a failure must not end the run");
    summary.retain(|line| !line.starts_with("passed"));
    let expected = [
        "INCOMPLETE advisories",
        "left out: cannot fetch the database of advisories",
        "INCOMPLETE sites",
        "left out: needs root",
        "FAILED chaos-postgres",
        "INCOMPLETE upgrade",
        "left out: it needs the binary of 6acb461",
        "INCOMPLETE nfs",
        "left out: the guest needs root",
        "INCOMPLETE nfs-lvm",
        "left out: the guest needs root",
    ];
    assert_eq!(summary, expected);
    assert!(fs::read_to_string(dir.join("target/slow/sim.log")).unwrap().contains("--from 700000"));

    assert_eq!(slow(&dir, &["chaos", "repeats"]).0, 0, "other steps cover what these skip");
    assert_eq!(slow(&dir, &["nfs", "chaos"]).0, 3);
    assert_eq!(slow(&dir, &["nfs", "chaos-postgres"]).0, 1);
    assert_eq!(slow(&dir, &["chaos", "caos"]), (2, Vec::new()));
    fs::remove_dir_all(&dir).ok();
}

#[test]
fn scheduled_workflow_runs_every_step_once() {
    let (_, script) = include_str!("../../.ci/slow").split_once("\nsteps=(").expect("the list of steps");
    let mut steps: Vec<_> = script.split(')').next().unwrap().split_whitespace().collect();
    let (_, matrix) = include_str!("../../.github/workflows/ci.yml").split_once("matrix:\n").expect("the matrix");
    let jobs = matrix.lines().skip(1).map_while(|line| line.trim().strip_prefix("- "));
    let mut scheduled: Vec<_> = jobs.flat_map(str::split_whitespace).collect();
    steps.sort_unstable();
    scheduled.sort_unstable();
    assert_eq!(scheduled, steps);
}
