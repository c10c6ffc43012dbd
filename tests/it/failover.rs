//! Server failover: only one instance executes, and the server recovers promptly from every kind of failure.
//!
//! `leaseward-victim` records the boot clock and its token while it executes. No two instances may overlap, whether
//! their tokens differ or not.

use std::fs;
use std::time::Duration;

use leaseward_tests::relay::{Link, Source};
use leaseward_tests::stamps::boot_ns;
use leaseward_tests::{Lab, Plan, signal};
use reqwest::Method;
use rustix::process::Signal;
use serde_json::Value;

use crate::backends::on_both_backends;
use crate::scenario::{GRACE_AND_START, NAME, Scenario, TTL, after, machine_of, one_voter, token_of, victim};

#[tokio::test]
async fn quickly_restarted_agent_adopts_its_server() {
    let Some(mut scenario) = Scenario::start_on(one_voter(), &[], "").await else { return };
    let before = scenario.phase("running").await;
    let origin = machine_of(&before);
    let old = scenario.newest().await;
    scenario.lab.kill_agent(origin);
    scenario.lab.start_machine(origin);
    scenario.outlives_ttl(&old).await;
    let now = scenario.phase("running").await;
    assert_eq!((&now["pid"], &now["token"], &now["machine"]), (&before["pid"], &before["token"], &before["machine"]));
    assert_eq!(scenario.stamps.exclusive().len(), 1, "it was started again");
}

#[tokio::test]
async fn a_server_that_always_crashes_is_restarted_then_moved_then_failed() {
    let Some(scenario) = Scenario::with_machines(2, one_voter()).await else { return };
    let crash = scenario.path("crash");
    fs::write(&crash, "").expect("written");
    let crash_if = ["--crash-if", crash.to_str().expect("text")];
    let settings = "candidates = [\"m1\", \"m2\"]\n[restart]\nin_place = 1\ncluster = 4\nbackoff = [\"0s\"]";
    scenario.define(&crash_if, settings, &["--no-wait"]);
    let failed = scenario.phase("failed").await;
    let instances = scenario.stamps.exclusive();
    assert_eq!(instances.len(), 4, "once, once more, and both again elsewhere: {instances:?}");
    assert_eq!(instances[0].token, instances[1].token);
    assert!(instances[1].token < instances[2].token);
    assert_eq!(instances[2].token, instances[3].token);
    let failures = failed["failures"].as_array().expect("a list");
    let machines: Vec<_> = failures.iter().map(|failure| failure["machine"].as_str().expect("a name")).collect();
    assert_eq!(machines, ["m1", "m1", "m2", "m2"], "{failed}");

    fs::remove_file(&crash).expect("removed");
    assert_eq!(scenario.operate(&["server", "start", NAME]), 0);
    let new = scenario.next_instance(instances[3].token).await;
    scenario.until_runs_past(&new, new.first + TTL.as_nanos() as u64).await;
    assert_eq!(scenario.stamps.exclusive().len(), 5);
}

on_both_backends!(an_operator_stops_starts_and_moves, slow_on_postgres);
async fn an_operator_stops_starts_and_moves(base: Plan) {
    let Some(scenario) = Scenario::with_machines(2, Plan { voters: 1, ..base }).await else { return };
    scenario.apply(&["--ignore-term"], "candidates = [\"m2\", \"m1\"]");
    scenario.next_instance(0).await;
    assert_eq!(scenario.machine().await, 1, "its first candidate");

    assert_eq!(scenario.operate(&["server", "stop", NAME]), 0);
    assert_eq!(scenario.server().await["phase"], "stopped");
    let stopped = scenario.newest().await;
    assert_eq!(scenario.operate(&["server", "start", NAME]), 0);
    let started = scenario.next_instance(stopped.token).await;

    assert_eq!(scenario.operate(&["server", "move", NAME, "--to", "m1"]), 0);
    assert_eq!(scenario.machine().await, 0);
    let moved = scenario.next_instance(started.token).await;

    assert_eq!(scenario.operate(&["server", "stop", "nobody"]), 3, "there is no such server");
    assert_ne!(scenario.operate(&["server", "move", NAME, "--to", "m9"]), 0, "there is no such machine");
    assert_eq!(scenario.newest().await.first, moved.first, "what was refused did something");

    assert_eq!(scenario.operate(&["machine", "cordon", "m2", "-m", "its fan is loud"]), 0);
    let machine: Value = scenario.lab.get("/v1/machines/m2").await.expect("it is known");
    assert_eq!(machine["cordoned"], "its fan is loud");
    let instances = scenario.stamps.exclusive();
    assert_eq!(instances.len(), 3, "{instances:?}");
}

#[tokio::test]
async fn hung_server_is_restarted() {
    let Some(scenario) = Scenario::with_machines(2, one_voter()).await else { return };
    let hang = scenario.path("hang");
    let check = format!(
        "[restart]\nbackoff = [\"0s\"]\n[check]\ntype = \"command\"\ncommand = [{:?}, \"absent\", {:?}]\n\
         interval = \"100ms\"\ntimeout = \"20s\"\nmisses = 3",
        victim(),
        hang.to_str().expect("text")
    );
    scenario.apply(&["--ignore-term"], &check);
    let old = scenario.next_instance(0).await;
    let token = token_of(&scenario.phase("running").await);
    fs::write(&hang, "").expect("written");
    let new = scenario.other_instance(&old).await;
    fs::remove_file(&hang).expect("removed");
    let now = scenario.phase("running").await;
    assert_eq!((new.token, token_of(&now)), (token, token), "it was not restarted in place");
    scenario.until_runs_past(&new, new.first + TTL.as_nanos() as u64).await;
    assert_eq!(scenario.stamps.exclusive().len(), 2);
    let (status, _) = scenario.lab.call(Method::GET, &format!("/v1/servers/{NAME}"), None).await.expect("a response");
    assert_eq!(status, 200);
}

mod timed {
    use super::*;

    on_both_backends!(server_of_a_dead_machine_fails_over);
    async fn server_of_a_dead_machine_fails_over(base: Plan) {
        let Some(mut scenario) = Scenario::start_on(base.short_ttl(), &[], "").await else { return };
        let origin = scenario.machine().await;
        let old = scenario.newest().await;
        let killed = boot_ns();
        scenario.lab.kill_machine(origin);
        let new = scenario.next_instance(old.token).await;
        after("machine killed", killed, &new, scenario.lab.ttl() + GRACE_AND_START);
        assert_ne!(scenario.machine().await, origin);
        scenario.stamps.exclusive();
    }

    #[tokio::test]
    async fn kernel_kills_the_server_of_a_dead_agent_in_time() {
        let Some(mut scenario) = Scenario::start(&["--ignore-term", "--daemon"], "").await else { return };
        let origin = scenario.machine().await;
        let old = scenario.newest().await;
        let killed = boot_ns();
        scenario.lab.kill_agent(origin);
        let new = scenario.next_instance(old.token).await;
        after("agent killed", killed, &new, TTL + GRACE_AND_START);
        assert_ne!(scenario.machine().await, origin);
        let instances = scenario.stamps.exclusive();
        assert!(instances[0].last > killed, "it should have outlived its agent");
        assert!(instances[0].last < killed + TTL.as_nanos() as u64, "it outlived its deadline");
        assert_eq!(instances[0].processes, 2, "its daemon never stamped: {instances:?}");
    }

    /// A reload may take longer than the session's TTL, so renewals must continue during it.
    #[tokio::test]
    async fn agent_restarted_during_a_reload_adopts_its_server() {
        let Some(mut scenario) = Scenario::start(&[], "").await else { return };
        let before = scenario.phase("running").await;
        let origin = machine_of(&before);
        let old = scenario.newest().await;
        let reload = r#"reload.command=["sh", "-c", "touch $LEASEWARD_TARGET.loads; sleep 5"]"#;
        scenario.lab.works(&["config", "policy", "app", reload]);
        scenario.lab.works(&["config", "put", "app", "a", "--text", "1", "--no-wait"]);
        let loads = scenario.lab.set_dir(origin, "app.loads");
        scenario.lab.until("it loads", async |_| Some(loads.exists()), true).await;
        scenario.lab.stop_agent(origin).await;
        scenario.lab.start_machine(origin);
        scenario.until_runs_past(&old, boot_ns() + 2 * TTL.as_nanos() as u64).await;
        let now = scenario.phase("running").await;
        assert_eq!(
            (&now["pid"], &now["token"], &now["machine"]),
            (&before["pid"], &before["token"], &before["machine"])
        );
        assert_eq!(scenario.stamps.exclusive().len(), 1, "it was started again");
    }

    /// The run directory held every trace of the running servers. An agent that finds it empty must not report them
    /// dead.
    #[tokio::test]
    async fn agent_with_a_wiped_run_directory_confirms_no_stop() {
        let Some(mut scenario) = Scenario::start(&["--ignore-term"], "").await else { return };
        let origin = scenario.machine().await;
        let old = scenario.newest().await;
        let killed = boot_ns();
        scenario.lab.kill_agent(origin);
        fs::remove_dir_all(scenario.path(&format!("run/m{}", origin + 1))).expect("removed");
        scenario.lab.start_machine(origin);
        let new = scenario.other_instance(&old).await;
        scenario.until_runs_past(&new, new.first + TTL.as_nanos() as u64).await;
        let instances = scenario.stamps.exclusive();
        assert!(instances[0].last > killed, "it should have outlived its agent");
        assert!(new.token > old.token, "it was started twice under one token");
    }

    #[tokio::test]
    async fn stalled_agent_loses_its_server_first() {
        let Some(scenario) = Scenario::start(&["--ignore-term"], "").await else { return };
        let origin = scenario.machine().await;
        let old = scenario.newest().await;
        let stopped = boot_ns();
        scenario.lab.signal_agent(origin, Signal::STOP);
        let new = scenario.next_instance(old.token).await;
        after("agent stopped", stopped, &new, TTL + GRACE_AND_START);
        scenario.until_runs_past(&new, stopped + 2 * TTL.as_nanos() as u64).await;
        scenario.lab.signal_agent(origin, Signal::CONT);
        let woke = boot_ns();
        let connected = async |lab: &Lab| lab.status().await?["machines"]["connected"].as_u64();
        scenario.lab.until("all machines are connected", connected, 3).await;
        scenario.until_runs_past(&new, woke + TTL.as_nanos() as u64).await;
        assert_eq!(scenario.stamps.exclusive().len(), 2, "the sleeper moved something");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_machine_is_cut_off_and_its_server_is_dead_before_it_runs_elsewhere() {
        for link in [Link::Silent, Link::Broken] {
            let Some(scenario) = Scenario::planned(Plan { relayed: true, ..Plan::default() }.short_ttl()).await else {
                return;
            };
            scenario.apply(&["--ignore-term", "--daemon"], "candidates = [\"m1\", \"m2\", \"m3\"]");
            let old = scenario.next_instance(0).await;
            assert_eq!(scenario.machine().await, 0, "the one behind the relays");
            let every = |link| scenario.lab.relays().iter().for_each(|relay| relay.set(Source::Client, link));
            let cut = boot_ns();
            every(link);
            let new = scenario.next_instance(old.token).await;
            after(&format!("machine cut off ({link:?})"), cut, &new, TTL + GRACE_AND_START);
            assert_ne!(scenario.machine().await, 0);
            let instances = scenario.stamps.exclusive();
            assert!(instances[0].last > cut, "it should have run on for a while");
            assert!(instances[0].last < cut + TTL.as_nanos() as u64, "it outlived its deadline");
            assert_eq!(instances[0].processes, 2, "its daemon never stamped: {instances:?}");

            // Back on the network, it starts nothing by itself.
            every(Link::Open);
            let healed = boot_ns();
            let connected = async |lab: &Lab| lab.status().await?["machines"]["connected"].as_u64();
            scenario.lab.until("all machines are connected", connected, 3).await;
            scenario.until_runs_past(&new, healed + TTL.as_nanos() as u64).await;
            assert_eq!(scenario.stamps.exclusive().len(), 2, "the one that came back moved something");
        }
    }

    #[tokio::test]
    async fn dead_shim_or_server_is_restarted_in_place() {
        let Some(scenario) = Scenario::start(&["--daemon"], "[restart]\nin_place = 5\nbackoff = [\"0s\"]").await else {
            return;
        };
        let before = scenario.phase("running").await;
        let origin = machine_of(&before);
        let old = scenario.newest().await;

        let killed = boot_ns();
        for shim in scenario.lab.shims(origin) {
            signal(shim, Signal::KILL);
        }
        let second = scenario.other_instance(&old).await;
        after("shim killed", killed, &second, TTL);
        let restarted = async |lab: &Lab| {
            let server: Value = lab.get(&format!("/v1/servers/{NAME}")).await?;
            (server["phase"] == "running" && server["pid"] != before["pid"]).then_some(server)
        };
        let now = scenario.lab.until_some("it runs again", restarted).await;
        assert_eq!((&now["token"], &now["machine"]), (&before["token"], &before["machine"]));

        let killed = boot_ns();
        signal(now["pid"].as_u64().expect("a process") as u32, Signal::KILL);
        let third = scenario.other_instance(&second).await;
        after("server killed", killed, &third, TTL);
        assert_eq!((third.token, second.token), (old.token, old.token));
        assert_eq!(scenario.stamps.exclusive().len(), 3);
    }

    #[tokio::test]
    async fn shim_stalls_and_its_agent_dies() {
        let Some(mut scenario) = Scenario::start(&["--ignore-term", "--daemon"], "").await else { return };
        let origin = scenario.machine().await;
        let old = scenario.newest().await;
        for shim in scenario.lab.shims(origin) {
            signal(shim, Signal::STOP);
        }
        let killed = boot_ns();
        scenario.lab.kill_agent(origin);
        let new = scenario.next_instance(old.token).await;
        after("shim stopped, agent killed", killed, &new, TTL + GRACE_AND_START);
        scenario.stamps.exclusive();
    }

    on_both_backends!(the_leader_dies_with_the_machine);
    async fn the_leader_dies_with_the_machine(base: Plan) {
        let Some(mut scenario) = Scenario::start_on(base.short_ttl(), &[], "").await else { return };
        let origin = scenario.machine().await;
        let old = scenario.newest().await;
        let leader = scenario.lab.leader().await;
        let killed = boot_ns();
        scenario.lab.kill_voter(leader);
        scenario.lab.kill_machine(origin);
        let new = scenario.next_instance(old.token).await;
        after("leader and machine killed", killed, &new, scenario.lab.ttl() + Duration::from_secs(4));
        assert_ne!(scenario.machine().await, origin);
        scenario.stamps.exclusive();
    }
}
