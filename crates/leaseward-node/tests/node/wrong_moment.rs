//! Tests recovery from badly timed power loss, agent death and full disks.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

use std::fs;
use std::io::Write;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};
use std::time::Duration;

use leaseward_node::{BootInstant, StopMode};
use leaseward_state::server::HookStep;
use nix::sys::prctl::set_child_subreaper;
use rustix::process::Signal;
use tokio::time::timeout;

use crate::support::around::{at_steps, lines};
use crate::support::node::{TOKEN, later, order, pay, shell, supervise, words};
use crate::support::{Stage, WAIT_MAX, lives, signal, wait_for};

#[tokio::test]
async fn records_torn_by_a_power_cut_block_no_start() {
    let stage = Stage::new(None);
    let run = stage.path().join("run");
    fs::create_dir(&run).unwrap();
    // Empty records from another boot, as a power loss leaves them.
    for name in ["pay-0.around", "pay-0.token", "pay-0.exit", "pay-0.live"] {
        fs::write(run.join(name), "").unwrap();
    }
    fs::write(run.join("boot"), "another").unwrap();
    let mut spec = shell("exec sleep 60");
    at_steps(&mut spec, &[HookStep::PostStop], "true");
    let (supervisor, ..) = supervise(&stage).await;
    supervisor.start(order(spec)).await.unwrap();
    timeout(WAIT_MAX, supervisor.stop(&pay(), TOKEN, StopMode::Force)).await.expect("it is given up").unwrap();
    // The records of this boot are all kept.
    drop(supervisor);
    let (supervisor, ..) = supervise(&stage).await;
    let old = supervisor
        .start(leaseward_node::StartOrder { token: leaseward_state::token::FencingToken(6), ..order(shell("true")) })
        .await;
    assert!(matches!(old, Err(leaseward_node::Error::StaleToken { .. })), "{old:?}");
}

#[tokio::test]
async fn full_disk_does_not_block_a_teardown() {
    let stage = Stage::new(None);
    let done = stage.path().join("done");
    let mut spec = shell("exec sleep 60");
    at_steps(&mut spec, &[HookStep::PostStop], &format!("echo x >> {}", done.display()));
    let (supervisor, _, mut events) = supervise(&stage).await;
    supervisor.start(order(spec)).await.unwrap();
    words(&mut events, "ready").await;
    // Make every further write of a record fail.
    for name in ["pay-0.around.new", "pay-0.hook.new"] {
        fs::create_dir(stage.path().join("run").join(name)).unwrap();
    }
    timeout(WAIT_MAX, supervisor.stop(&pay(), TOKEN, StopMode::Force)).await.expect("it is given up").unwrap();
    assert_eq!(lines(&done), ["x"], "its hook is run, and once");
}

#[tokio::test]
async fn shim_starts_nothing_if_its_agent_died_first() {
    let stage = Stage::new(None);
    let began = stage.path().join("began");
    let (supervisor, _, mut events) = supervise(&stage).await;
    supervisor.start(order(shell(&format!("echo x >> {}; exec sleep 60", began.display())))).await.unwrap();
    words(&mut events, "ready").await;
    wait_for("the server's line", WAIT_MAX, || (lines(&began).len() == 1).then_some(()));
    // Keep the shim's order, to send it to other shims.
    let live = fs::read(stage.path().join("run/pay-0.live")).unwrap();
    let mut told: serde_json::Value = serde_json::from_slice(&live).unwrap();
    supervisor.stop(&pay(), TOKEN, StopMode::Force).await.unwrap();
    told["order"]["deadline"] = later().0.into();
    told["order"]["attempt"] = 1.into();
    let start_a_shim = |agent_stays: bool| {
        let (mut ours, theirs) = UnixStream::pair().unwrap();
        ours.write_all(format!("x{}\n", told["order"]).as_bytes()).unwrap();
        let ours = agent_stays.then_some(ours);
        let mut shim = Command::new(stage.lab());
        shim.args(["shim", "--"]).stdin(Stdio::from(OwnedFd::from(theirs))).stdout(Stdio::null()).stderr(Stdio::null());
        (ours, shim.spawn().unwrap())
    };
    // An init outlives its shim only briefly, but holds the server's lock meanwhile. As a child of this process, it
    // stays visible.
    set_child_subreaper(true).unwrap();
    let (_, mut shim) = start_a_shim(false);
    let ended = shim.wait().unwrap();
    set_child_subreaper(false).unwrap();
    assert!(!ended.success());
    assert_eq!(lines(&began).len(), 1, "it runs, and nobody knows");
    let live = fs::read(stage.path().join("run/pay-0.live")).unwrap();
    let init = serde_json::from_slice::<serde_json::Value>(&live).unwrap()["init"]["pid"].as_u64().unwrap();
    assert!(!fs::exists(format!("/proc/{init}")).unwrap(), "its init is in the way of the next start");

    let (_ours, mut shim) = start_a_shim(true);
    wait_for("the line of a server whose agent stays", WAIT_MAX, || (lines(&began).len() == 2).then_some(()));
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
    listed.into_iter().find(is_guard).filter(|pid| lives(*pid))
}

/// Which processes are killed, and in which order.
#[derive(Debug, PartialEq)]
enum Gone {
    Agent,
    AgentStands,
    GuardThenAgent,
    /// No process is left that could kill the hook.
    AgentThenGuard,
}

#[tokio::test]
async fn a_hook_ends_with_its_lease_whatever_became_of_its_agent() {
    for gone in [Gone::Agent, Gone::AgentStands, Gone::GuardThenAgent, Gone::AgentThenGuard] {
        let mut ttl = Duration::from_secs(1);
        while !is_ended_in_time(&gone, ttl).await {
            ttl *= 2;
            assert!(ttl < WAIT_MAX, "this machine is too busy to try it");
        }
    }
}

/// Returns false if the lease expired before any process was killed.
async fn is_ended_in_time(gone: &Gone, ttl: Duration) -> bool {
    let stage = Stage::new(None);
    let pids = stage.path().join("pids");
    let stays = "trap '' TERM; while :; do sleep 0.01; done";
    // No subshell is used, because `$$` would not name it, and the test could not kill it.
    let hook = format!("{{ echo $$; sh -c 'echo $$; {stays}' & {stays}; }} >> {}", pids.display());
    let mut spec = shell("exec sleep 60");
    at_steps(&mut spec, &[HookStep::PreStart], &hook);
    fs::write(stage.path().join("spec.json"), serde_json::to_vec(&spec).unwrap()).unwrap();
    let ends = BootInstant::now() + ttl;
    let mut agent = stage.play(&["serve", stage.path().to_str().unwrap(), &ttl.as_millis().to_string()]);
    let look = || Some((lines(&pids), guard_of(agent.pid())?)).filter(|(pids, _)| pids.len() == 2);
    let (hook, guard) = wait_for("the hook and its guard, or the end of its time", WAIT_MAX, || match look() {
        None if BootInstant::now() > ends => Some((Vec::new(), 0)),
        found => found,
    });
    if guard == 0 {
        return false;
    }
    let hook: Vec<u32> = hook.iter().map(|pid| pid.parse().unwrap()).collect();
    if *gone == Gone::GuardThenAgent {
        signal(guard, Signal::KILL);
        let is_new = |other: &u32| *other != guard;
        let other = wait_for("another guard", WAIT_MAX, || match guard_of(agent.pid()).filter(is_new) {
            None if BootInstant::now() > ends => Some(0),
            found => found,
        });
        if other == 0 {
            hook.iter().for_each(|pid| signal(*pid, Signal::KILL));
            return false;
        }
    }
    signal(agent.pid(), if *gone == Gone::AgentStands { Signal::STOP } else { Signal::KILL });
    if *gone == Gone::AgentThenGuard {
        signal(guard, Signal::KILL);
    }
    let was_in_time = BootInstant::now() < ends;
    let over = || !hook.iter().any(|pid| lives(*pid));
    if *gone == Gone::AgentThenGuard {
        tokio::time::sleep(ttl * 3 / 2).await;
        assert!(!was_in_time || !over(), "this test would notice nothing");
    } else {
        wait_for(&format!("the end of the hook: {gone:?}"), WAIT_MAX, || over().then_some(()));
    }
    hook.iter().for_each(|pid| signal(*pid, Signal::KILL));
    agent.kill();
    was_in_time
}
