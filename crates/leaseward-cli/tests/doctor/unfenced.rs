//! Tests the demo, `run` and servers on a machine that forbids namespaces.

use std::fs;
use std::process::Stdio;

use leaseward_test_support::left_out;
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::sandbox::{Sandbox, UNSHARE};
use crate::{text, wait_for};

/// Starts a daemon that sheds its parent, session and environment. Logs whether the previous run's daemon still lives.
const SERVER: &str = r#"#!/bin/sh
grep -qs ') [RS]' "/proc/$(tail -n 1 @/daemons)/stat" && touch @/overlap
(setsid env -i sh -c 'echo $$ >>@/daemons; exec sleep 200' >/dev/null 2>&1 &)
exec sleep 200
"#;

const SPEC: &str =
    "command = ['@/server']\nrequires_fence = 'F0'\ngrace = '1h'\nrestart = { in_place = 9, backoff = ['0s'] }";

fn container() -> Sandbox {
    let mut sandbox = Sandbox::new("");
    sandbox.refused = Some((UNSHARE, Errno::PERM));
    sandbox.write("server", SERVER);
    sandbox.write("daemons", "");
    sandbox.write("pay.toml", SPEC);
    sandbox
}

fn daemons(sandbox: &Sandbox) -> Vec<i32> {
    fs::read_to_string(sandbox.path("daemons")).expect("readable").lines().flat_map(str::parse).collect()
}

/// Waits for the daemon of the given run, counted from 0.
fn daemon(sandbox: &Sandbox, run: usize) -> i32 {
    wait_for("the server's daemon", || daemons(sandbox).len() > run);
    assert!(!sandbox.path("overlap").exists(), "two instances ran at once");
    daemons(sandbox)[run]
}

/// Returns the ID of the server's `shim` or `init`.
fn process(sandbox: &Sandbox, role: &str) -> i32 {
    let record = fs::read(sandbox.path("data/agent/run/pay.live")).expect("a record");
    serde_json::from_slice::<Value>(&record).expect("JSON")[role]["pid"].as_i64().expect("an ID") as i32
}

fn signal(pid: i32, signal: Signal) {
    kill_process(Pid::from_raw(pid).expect("an ID"), signal).expect("the process exists");
}

fn is_alive(pid: i32) -> bool {
    fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z"))
}

#[test]
fn user_namespace_that_cannot_be_set_up_gives_f0() {
    let mut sandbox = container();
    sandbox.refused = None;
    // Without CAP_SETFCAP, UID 0 can create a user namespace but not write its map, like a user on Ubuntu 24.04.
    if !sandbox.wrap(&["unshare", "-Ur", "setpriv", "--bounding-set=-all"]) {
        return;
    }
    sandbox.start_agent();
    assert!(sandbox.expect(0, "machine ls").contains("F0"));
    sandbox.expect(0, "server apply -f pay.toml");
    let daemon = daemon(&sandbox, 0);
    sandbox.expect(0, "server stop pay --yes");
    assert!(!is_alive(daemon));
}

#[test]
fn whole_server_is_killed_while_the_shim_or_init_survives() {
    let mut sandbox = container();
    sandbox.start_agent();
    sandbox.write("strict.toml", "command = ['@/server']");
    assert!(sandbox.expect(1, "server apply -f strict.toml").contains("LW0344"));
    sandbox.expect(0, "server apply -f pay.toml");
    for (run, victim) in ["shim", "init"].into_iter().enumerate() {
        daemon(&sandbox, run);
        signal(process(&sandbox, victim), Signal::KILL);
    }
    // Only the deadline is left to stop the server.
    let last = daemon(&sandbox, 2);
    sandbox.kill_agent();
    signal(process(&sandbox, "init"), Signal::STOP);
    wait_for("the deadline", || !is_alive(last));
    sandbox.start_agent();
    daemon(&sandbox, 3);
    sandbox.expect(0, "server stop pay --yes");
    assert!(!daemons(&sandbox).into_iter().any(is_alive));
}

#[test]
fn forking_daemon_and_exec_are_killed_with_the_server() {
    let mut sandbox = container();
    sandbox.start_agent();
    sandbox.write("server", &SERVER.replace("\nexec sleep 200", ""));
    sandbox.write("pay.toml", &format!("type = 'forking'\npid_file = '@/daemons'\n{SPEC}"));
    sandbox.expect(0, "server apply -f pay.toml");
    sandbox.expect(0, &format!("server exec pay -- {}", sandbox.path("server").display()));
    wait_for("both daemons", || daemons(&sandbox).into_iter().filter(|pid| is_alive(*pid)).count() == 2);
    sandbox.expect(0, "server stop pay --yes");
    assert!(!daemons(&sandbox).into_iter().any(is_alive));
}

#[test]
fn no_proof_of_death_after_both_shim_and_init_are_killed() {
    let mut sandbox = container();
    sandbox.start_agent();
    sandbox.expect(0, "server apply -f pay.toml");
    let survivor = daemon(&sandbox, 0);
    let (shim, init) = (process(&sandbox, "shim"), process(&sandbox, "init"));
    signal(shim, Signal::STOP);
    signal(init, Signal::KILL);
    signal(shim, Signal::KILL);
    sandbox.wait_for_output("server get pay -o json", "pay.unfenced");

    // A new agent has no proof either.
    sandbox.kill_agent();
    sandbox.start_agent();
    assert!(sandbox.agent_log().contains("pay.unfenced"));
    sandbox.expect(7, "server stop pay --yes --timeout 5s");
    assert!(is_alive(survivor) && daemons(&sandbox).len() == 1);

    signal(survivor, Signal::KILL);
    fs::remove_file(sandbox.path("data/agent/run/pay.unfenced")).unwrap();
    sandbox.wait_for_output("server get pay -o field=.phase", "stopped");
}

#[test]
fn container_restart_proves_death() {
    let mut sandbox = container();
    sandbox.refused = None;
    if !sandbox.wrap(&["unshare", "-Urp", "--kill-child", "--mount-proc", "setpriv", "--bounding-set=-all"]) {
        return;
    }
    sandbox.start_agent();
    sandbox.expect(0, "server apply -f pay.toml");
    daemon(&sandbox, 0);
    sandbox.kill_agent();
    wait_for("the container to stop", || !sandbox.run("machine ls").status.success());
    assert!(sandbox.path("data/agent/run/pay.unfenced").exists());
    sandbox.start_agent();
    wait_for("a second run", || daemons(&sandbox).len() == 2);
}

#[test]
fn adopted_server_that_requires_fencing_never_restarts_unfenced() {
    let mut sandbox = container();
    if leaseward_machine::fence::namespaces_forbidden().is_some() {
        return left_out!("needs namespaces");
    }
    let refused = sandbox.refused.take();
    sandbox.write("node.toml", &fs::read_to_string(sandbox.path("node.toml")).unwrap().replace("'10s'", "'30s'"));
    sandbox.write("pay.toml", "command = ['@/server']");
    sandbox.start_agent();
    sandbox.expect(0, "server apply -f pay.toml");
    daemon(&sandbox, 0);
    sandbox.kill_agent();
    sandbox.refused = refused;
    sandbox.start_agent();
    signal(process(&sandbox, "init"), Signal::KILL);
    wait_for("the refusal", || sandbox.agent_log().contains("requires fence level F1"));
    assert_eq!(daemons(&sandbox).len(), 1);
}

#[test]
fn run_needs_an_explicit_flag() {
    let mut sandbox = container();
    sandbox.start_agent();
    let refusal = sandbox.expect(125, "run --lease a -- touch ran");
    assert!(["LW0322", "seccomp", "--allow-unfenced"].iter().all(|part| refusal.contains(part)), "{refusal}");
    assert!(!sandbox.path("ran").exists());
    assert!(sandbox.expect(1, "run --lease a --ttl 10s --allow-unfenced -- false").contains("warning: fence level F0"));

    let mut run = sandbox.command("run --lease a --ttl 10s --allow-unfenced -- ./server");
    let run = run.stderr(Stdio::piped()).spawn().unwrap();
    let daemon = daemon(&sandbox, 0);
    signal(run.id().cast_signed(), Signal::STOP);
    wait_for("the deadline", || !is_alive(daemon));
    signal(run.id().cast_signed(), Signal::CONT);
    let output = run.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(75));
    assert!(text(&output.stderr).contains("may have outlived the lease"));
}

/// The demo's machines have the default TTL of 3 s.
mod timed {
    use super::*;

    #[test]
    fn demo_runs_with_a_warning() {
        let printed = container().expect(0, "dev --exit-after-demo");
        for part in ["warning: fence level F0", "seccomp", "m3), fence level F0", "out of service for", "is back"] {
            assert!(printed.contains(part), "no {part:?} in {printed}");
        }
    }
}
