//! Tests recovery from badly timed power loss, agent death and full disks.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

use std::assert_matches;
use std::fs;
use std::io::Write;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};
use std::time::Duration;

use leaseward_machine::{BootInstant, StopMode};
use leaseward_state::server::HookStep;
use nix::sys::prctl::set_child_subreaper;
use rustix::process::Signal;
use tokio::time::timeout;

use crate::support::node::{TOKEN, event_summaries, later, order, server_name, shell, supervise};
use crate::support::resources::{add_hooks, lines};
use crate::support::{Fixture, WAIT_MAX, is_alive, signal, wait_for};

#[tokio::test]
async fn records_torn_by_a_power_cut_block_no_start() {
    let fixture = Fixture::new(None);
    let run = fixture.path().join("run");
    fs::create_dir(&run).unwrap();
    // Empty records from another boot, as a power loss leaves them.
    for name in ["pay-0.around", "pay-0.token", "pay-0.exit", "pay-0.live"] {
        fs::write(run.join(name), "").unwrap();
    }
    fs::write(run.join("boot"), "another").unwrap();
    let mut spec = shell("exec sleep 60");
    add_hooks(&mut spec, &[HookStep::PostStop], "true");
    let (supervisor, ..) = supervise(&fixture).await;
    supervisor.start(order(spec)).await.unwrap();
    timeout(WAIT_MAX, supervisor.stop(&server_name(), TOKEN, StopMode::Force))
        .await
        .expect("the stop completes")
        .unwrap();
    // The records of this boot are all kept.
    drop(supervisor);
    let (supervisor, ..) = supervise(&fixture).await;
    let old = supervisor
        .start(leaseward_machine::StartOrder { token: leaseward_state::token::FencingToken(6), ..order(shell("true")) })
        .await;
    assert_matches!(old, Err(leaseward_machine::Error::StaleToken { .. }));
}

#[tokio::test]
async fn full_disk_does_not_block_a_teardown() {
    let fixture = Fixture::new(None);
    let done = fixture.path().join("done");
    let mut spec = shell("exec sleep 60");
    add_hooks(&mut spec, &[HookStep::PostStop], &format!("echo x >> {}", done.display()));
    let (supervisor, _, mut events) = supervise(&fixture).await;
    supervisor.start(order(spec)).await.unwrap();
    event_summaries(&mut events, "ready").await;
    // Make every further write of a record fail.
    for name in ["pay-0.around.new", "pay-0.hook.new"] {
        fs::create_dir(fixture.path().join("run").join(name)).unwrap();
    }
    timeout(WAIT_MAX, supervisor.stop(&server_name(), TOKEN, StopMode::Force))
        .await
        .expect("the stop completes")
        .unwrap();
    assert_eq!(lines(&done), ["x"], "the hook runs exactly once");
}

#[tokio::test]
async fn shim_starts_nothing_if_its_agent_died_first() {
    let fixture = Fixture::new(None);
    let started_marker = fixture.path().join("started");
    let (supervisor, _, mut events) = supervise(&fixture).await;
    supervisor.start(order(shell(&format!("echo x >> {}; exec sleep 60", started_marker.display())))).await.unwrap();
    event_summaries(&mut events, "ready").await;
    wait_for("the server's line", WAIT_MAX, || (lines(&started_marker).len() == 1).then_some(()));
    // Keep the shim's order, to send it to other shims.
    let live = fs::read(fixture.path().join("run/pay-0.live")).unwrap();
    let mut record: serde_json::Value = serde_json::from_slice(&live).unwrap();
    supervisor.stop(&server_name(), TOKEN, StopMode::Force).await.unwrap();
    record["order"]["deadline"] = later().0.into();
    record["order"]["attempt"] = 1.into();
    let start_shim = |agent_survives: bool| {
        let (mut ours, theirs) = UnixStream::pair().unwrap();
        ours.write_all(format!("x{}\n", record["order"]).as_bytes()).unwrap();
        let ours = agent_survives.then_some(ours);
        let mut shim = Command::new(fixture.lab());
        shim.args(["shim", "--"]).stdin(Stdio::from(OwnedFd::from(theirs))).stdout(Stdio::null()).stderr(Stdio::null());
        (ours, shim.spawn().unwrap())
    };
    // An init outlives its shim only briefly, but holds the server's lock meanwhile. As a child of this process, it
    // stays visible.
    set_child_subreaper(true).unwrap();
    let (_, mut shim) = start_shim(false);
    let ended = shim.wait().unwrap();
    set_child_subreaper(false).unwrap();
    assert!(!ended.success());
    assert_eq!(lines(&started_marker).len(), 1, "the server started without an agent");
    let live = fs::read(fixture.path().join("run/pay-0.live")).unwrap();
    let init = serde_json::from_slice::<serde_json::Value>(&live).unwrap()["init"]["pid"].as_u64().unwrap();
    assert!(!fs::exists(format!("/proc/{init}")).unwrap(), "a leftover init blocks the next start");

    let (_ours, mut shim) = start_shim(true);
    wait_for("the line of a server whose agent stays", WAIT_MAX, || (lines(&started_marker).len() == 2).then_some(()));
    shim.kill().unwrap();
    shim.wait().unwrap();
}

/// Returns the process that guards the hook of this agent.
fn guard_of(agent: u32) -> Option<u32> {
    let listed =
        fs::read_dir("/proc").unwrap().filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<u32>().ok());
    let is_guard = |pid: &u32| {
        let read = |name: &str| fs::read_to_string(format!("/proc/{pid}/{name}")).unwrap_or_default();
        read("cmdline").contains("\0--hook\0") && read("status").contains(&format!("\nPPid:\t{agent}\n"))
    };
    listed.into_iter().find(is_guard).filter(|pid| is_alive(*pid))
}

/// Which processes are killed, and in which order.
#[derive(Debug, PartialEq)]
enum KillOrder {
    Agent,
    AgentStopped,
    GuardThenAgent,
    /// No process is left that could kill the hook.
    AgentThenGuard,
}

#[tokio::test]
async fn hook_ends_with_its_lease_after_any_agent_fault() {
    for kill_order in [KillOrder::Agent, KillOrder::AgentStopped, KillOrder::GuardThenAgent, KillOrder::AgentThenGuard]
    {
        let mut ttl = Duration::from_secs(1);
        while !is_ended_in_time(&kill_order, ttl).await {
            ttl *= 2;
            assert!(ttl < WAIT_MAX, "the machine is too busy for this test");
        }
    }
}

/// Returns false if the lease expired before any process was killed.
async fn is_ended_in_time(kill_order: &KillOrder, ttl: Duration) -> bool {
    let fixture = Fixture::new(None);
    let pids = fixture.path().join("pids");
    let ignore_term = "trap '' TERM; while :; do sleep 0.01; done";
    // No subshell is used, because `$$` would not name it, and the test could not kill it.
    let hook = format!("{{ echo $$; sh -c 'echo $$; {ignore_term}' & {ignore_term}; }} >> {}", pids.display());
    let mut spec = shell("exec sleep 60");
    add_hooks(&mut spec, &[HookStep::PreStart], &hook);
    fs::write(fixture.path().join("spec.json"), serde_json::to_vec(&spec).unwrap()).unwrap();
    let deadline = BootInstant::now() + ttl;
    let mut agent = fixture.spawn_lab(&["serve", fixture.path().to_str().unwrap(), &ttl.as_millis().to_string()]);
    let find_pids = || Some((lines(&pids), guard_of(agent.pid())?)).filter(|(pids, _)| pids.len() == 2);
    let (hook, guard) = wait_for("the hook and its guard, or the deadline", WAIT_MAX, || match find_pids() {
        None if BootInstant::now() > deadline => Some((Vec::new(), 0)),
        found => found,
    });
    if guard == 0 {
        return false;
    }
    let hook: Vec<u32> = hook.iter().map(|pid| pid.parse().unwrap()).collect();
    if *kill_order == KillOrder::GuardThenAgent {
        signal(guard, Signal::KILL);
        let is_new = |other: &u32| *other != guard;
        let other = wait_for("another guard", WAIT_MAX, || match guard_of(agent.pid()).filter(is_new) {
            None if BootInstant::now() > deadline => Some(0),
            found => found,
        });
        if other == 0 {
            hook.iter().for_each(|pid| signal(*pid, Signal::KILL));
            return false;
        }
    }
    signal(agent.pid(), if *kill_order == KillOrder::AgentStopped { Signal::STOP } else { Signal::KILL });
    if *kill_order == KillOrder::AgentThenGuard {
        signal(guard, Signal::KILL);
    }
    let was_in_time = BootInstant::now() < deadline;
    let has_exited = || !hook.iter().any(|pid| is_alive(*pid));
    if *kill_order == KillOrder::AgentThenGuard {
        tokio::time::sleep(ttl * 3 / 2).await;
        assert!(!was_in_time || !has_exited(), "the hook ended without an agent or a guard");
    } else {
        wait_for(&format!("the end of the hook: {kill_order:?}"), WAIT_MAX, || has_exited().then_some(()));
    }
    hook.iter().for_each(|pid| signal(*pid, Signal::KILL));
    agent.kill();
    was_in_time
}
