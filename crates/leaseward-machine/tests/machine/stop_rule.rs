//! Tests which processes of a command get the stop signal, behind each kind of wrapper and master.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

use std::path::{Path, PathBuf};
use std::time::Duration;

use leaseward_machine::{BootInstant, GuardOrder, Job, fence};
use leaseward_state::timer::{Schedule, TimerSpec};
use leaseward_state::{FencingToken, LeaseName};
use leaseward_test_support::left_out;
use leaseward_test_support::wait::until;

use crate::support::{Fixture, WAIT_MAX};

/// Logs each signal, takes a moment to finish, and starts a cleanup program that a signal would end. The trap ends the
/// `sleep`, because the signal may come before the `wait`.
const WORKER: &str = r#"trap 'echo $1 signalled >>log; sleep 0.2 && echo $1 done >>log; is_done=1; kill $! 2>/dev/null' TERM
sleep 600 & : >$1.up; until [ "$is_done" ]; do wait; done; exit 0"#;

/// Stops its workers one after the other.
const MASTER: &str = "sh worker a & a=$!; until [ -e a.up ]; do sleep 0.01; done; sh worker w & w=$!
trap 'for pid in $a $w; do kill $pid; wait $pid; done; exit' TERM; : >master.up; wait";

const ONCE: &str = "w signalled\nw done\n";

const IN_ORDER: &str = "a signalled\na done\nw signalled\nw done\n";

/// Returns the state and the counts of context switches of each process whose directory is `dir`.
fn activity(dir: &Path) -> Vec<String> {
    let processes = std::fs::read_dir("/proc").unwrap().flatten().map(|entry| entry.path());
    let own = processes.filter(|process| process.join("cwd").read_link().is_ok_and(|cwd| cwd == dir));
    let is_relevant = |line: &&str| line.starts_with("Pid:") || line.starts_with("State:") || line.contains("ctxt");
    let status = |process: PathBuf| std::fs::read_to_string(process.join("status")).unwrap_or_default();
    own.map(|process| status(process).lines().filter(is_relevant).collect()).collect()
}

/// Returns whether all processes of a script were asleep at one moment. One scan could miss that they wake each other.
fn is_settled(dir: &Path) -> bool {
    let first = activity(dir);
    !first.is_empty() && first.iter().all(|process| process.contains("(sleeping)")) && first == activity(dir)
}

/// Runs a script until its worker `w` is up and nothing else is starting, and stops it. Returns the workers' log and the output.
async fn stop(shell: &str, script: &str, grace: Duration, unfenced: bool) -> (String, String) {
    let fixture = Fixture::new(None);
    let dir = fixture.path();
    std::fs::write(dir.join("worker"), WORKER).unwrap();
    std::fs::write(dir.join("master"), MASTER).unwrap();
    let order = GuardOrder {
        shim_exe: fixture.lab(),
        shim_arguments: vec!["shim".into()],
        command: [shell, "-c", script].map(Into::into).into(),
        environment: Vec::new(),
        machine: None,
        lease: LeaseName::new("job").unwrap(),
        token: FencingToken(1),
        deadline: BootInstant::now() + 10 * WAIT_MAX,
        real_time: false,
    };
    let (records, mut timer) = (Job::new(dir, &order.lease, order.token), TimerSpec::new(Schedule::Every(1_000)));
    (timer.directory, timer.stop_grace_ms) = (Some(dir.display().to_string()), 60_000);
    let files = leaseward_machine::JobFiles { env_file: None, log_dir: dir, heading: "attempt" };
    let job = records.start(order, &timer, files, Duration::ZERO, unfenced).await.unwrap();

    let is_up = |name: &str| dir.join(name).with_extension("up").exists();
    until("the worker is up", || is_up("w") && (is_up("master") || !script.contains("master"))).await;
    // On a busy machine, the worker can be up before the shell has forked or connected the rest of its pipeline.
    let real_dir = dir.canonicalize().unwrap();
    until("the script has settled", || is_settled(&real_dir)).await;
    job.stop(grace).await.unwrap();
    // A repeated request must not repeat the signal.
    job.stop(grace).await.unwrap();
    tokio::time::timeout(WAIT_MAX, job.wait()).await.expect(script).unwrap();

    let output = records.output().await;
    (std::fs::read_to_string(dir.join("log")).unwrap_or_default(), output)
}

/// Checks each script under both common shells, with and without a namespace. The grace period never ends.
async fn check(scripts: &[&str], expected: &str) {
    let can_fence = fence::namespaces_forbidden().is_none();
    for (shell, unfenced) in [("/bin/sh", !can_fence), ("/bin/bash", !can_fence), ("/bin/sh", true)] {
        if !Path::new(shell).exists() {
            left_out!("{shell} is not installed");
            continue;
        }
        for script in scripts {
            let (log, output) = stop(shell, script, Duration::MAX, unfenced).await;
            assert_eq!(log, expected, "{shell} -c {script:?}, unfenced: {unfenced}; {output}");
        }
    }
}

#[tokio::test]
async fn program_behind_a_wrapper_gets_one_signal_and_finishes() {
    let scripts = [
        "sh worker w; echo next",
        "sh -c 'sh -c \"sh worker w; true\"; true'; true",
        "sh worker w & wait",
        "setsid -f sh worker w; exec sleep 600",
        "trap '' TERM; env --default-signal sh worker w",
    ];
    check(&scripts, ONCE).await;
}

#[tokio::test]
async fn shell_that_postpones_its_trap_does_not_hold_the_signal_back() {
    let scripts = [
        "trap 'echo cleanup' TERM; sh worker w; true",
        "trap 'echo cleanup' TERM; result=$(sh worker w); true",
        "trap 'echo cleanup' TERM; sh worker w | cat",
    ];
    check(&scripts, ONCE).await;
}

#[tokio::test]
async fn reader_of_a_pipe_outlives_the_program_that_writes_to_it() {
    // The worker's log passes through the reader.
    let pipelines = [
        "sh piped w | tee log",
        "sh piped w 2>&1 | cat | while read -r line; do echo $line >>log; done",
        "trap : TERM; sh piped w | tee log; true",
        "mkfifo fifo; cat <fifo >log & sh piped w >fifo; true",
        "mkfifo fifo; cat <fifo >log & exec sh piped w >fifo",
    ];
    let scripts = pipelines.map(|pipeline| format!("sed 's/>>log//g' worker >piped; {pipeline}"));
    check(&scripts.each_ref().map(String::as_str), ONCE).await;
}

#[tokio::test]
async fn reader_that_ignores_the_end_of_its_input_gets_the_signal() {
    check(&["sleep 600 | sh worker w"], ONCE).await;
}

#[tokio::test]
async fn daemon_that_keeps_a_pipe_open_does_not_hold_up_the_stop() {
    check(&["trap : TERM; { setsid -f sleep 600; sleep 0.2; exec sh worker w; } | cat"], ONCE).await;
}

#[tokio::test]
async fn wrapper_that_forwards_the_signal_is_not_doubled() {
    let scripts = [
        "trap 'kill $!' TERM; sh worker w & wait $!; wait $!",
        "trap 'kill $!' TERM; sh worker w & until wait $!; do :; done",
    ];
    check(&scripts, ONCE).await;
}

#[tokio::test]
async fn master_stops_its_workers_in_its_own_order() {
    check(&[". ./master", "sh master; true", "trap : TERM; sh master; true"], IN_ORDER).await;
}

#[tokio::test]
async fn background_cleanup_may_finish_and_a_new_daemon_is_stopped() {
    let script = "trap '(sleep 0.1; echo cleaned >>log) & sleep 600 & exit' TERM; : >w.up; sleep 600 & wait";
    assert_eq!(stop("/bin/sh", script, Duration::MAX, true).await.0, "cleaned\n");
}

#[tokio::test]
async fn parent_that_never_forwards_costs_three_quarters_of_the_grace_and_the_kill_is_named() {
    let script = "trap : TERM; sh worker w & mkfifo never; while :; do read _ <>never; done";
    let (log, output) = stop("/bin/sh", script, Duration::from_secs(4), true).await;
    assert_eq!(log, ONCE);
    assert!(output.contains("sent SIGKILL, because the grace period of 4s (stop_grace) is over"), "{output}");
}
