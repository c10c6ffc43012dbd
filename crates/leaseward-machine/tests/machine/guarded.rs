//! Tests that a guarded command keeps its caller's terminal and dies with its lease, whatever happens to the caller.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

use std::io::Write;
use std::process::{Command, Stdio};
use std::time::Duration;

use leaseward_machine::BootInstant;
use rustix::process::Signal;

use crate::support::{Fixture, LabProcess, WAIT_MAX, is_root, open, signal, wait_for, wait_for_exit};

/// The victim's main process, found by its parents: caller, shim, init, victim.
fn init_of(lab_process: &LabProcess) -> u32 {
    let child = |pid: u32| {
        let children = std::fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).ok()?;
        children.split_ascii_whitespace().next()?.parse().ok()
    };
    let shim = || {
        // Any of the caller's threads may have started it.
        let tasks = std::fs::read_dir(format!("/proc/{}/task", lab_process.pid())).ok()?;
        tasks.flatten().find_map(|task| {
            let children = std::fs::read_to_string(task.path().join("children")).ok()?;
            children.split_ascii_whitespace().next()?.parse::<u32>().ok()
        })
    };
    wait_for("shim and init", WAIT_MAX, || child(shim()?))
}

#[test]
fn command_shares_its_callers_streams_and_returns_its_exit_code() {
    let fixture = Fixture::new(None);
    let script = "cat; echo $GREETING $LEASEWARD_TOKEN $LEASEWARD_LEASE; exit 3";
    let mut run = Command::new(fixture.lab());
    run.args(["run", "sh", "-c", script]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut run = run.spawn().unwrap();
    run.stdin.take().unwrap().write_all(b"from outside\n").unwrap();
    let output = run.wait_with_output().unwrap();
    assert_eq!(String::from_utf8(output.stdout).unwrap(), "from outside\nhello 7 batch/nightly\n");
    assert_eq!(output.status.code(), Some(3));
}

mod timed {
    use super::*;

    #[test]
    fn command_gets_sigterm_when_its_caller_is_killed() {
        let fixture = Fixture::new(None);
        let mark = fixture.path().join("asked");
        // The caller's first deadline is twenty seconds away.
        let script =
            format!("trap 'echo asked > {}; exit 0' TERM; echo up; while :; do sleep 0.05; done", mark.display());
        let mut lab_process = fixture.spawn_lab(&["run", "sh", "-c", &script]);
        assert_eq!(lab_process.line(), "up");
        let process = open(init_of(&lab_process));
        lab_process.kill();
        wait_for_exit(&process, Duration::from_secs(5)).expect("the process exits");
        assert!(mark.exists(), "the command did not receive SIGTERM");
    }
}

mod alone {
    use super::*;

    #[test]
    fn command_dies_with_its_lease_after_any_caller_fault() {
        for attack in [Signal::KILL, Signal::STOP] {
            let fixture = Fixture::new(None);
            let mut lab_process = fixture.spawn_lab(&["guard", fixture.path().to_str().unwrap(), "2000"]);
            lab_process.wait_until_ready();
            fixture.stamps_of_all(0);
            let process = open(init_of(&lab_process));
            signal(lab_process.pid(), attack);
            let text = std::fs::read_to_string(fixture.path().join("deadline")).unwrap();
            let deadline = BootInstant(text.parse().unwrap());
            wait_for_exit(&process, WAIT_MAX).expect("the kernel's proof");
            assert_eq!(fixture.survivors(0), 0, "{attack:?}");
            let last = fixture.stamps(0).into_iter().max().unwrap();
            let epsilon = (last as f64 - deadline.0 as f64) / 1e6;
            println!("run, caller {attack:?}: epsilon ms {epsilon:.2}");
            assert!(epsilon <= if is_root() { 100.0 } else { 2_000.0 });
            signal(lab_process.pid(), Signal::CONT);
        }
    }
}
