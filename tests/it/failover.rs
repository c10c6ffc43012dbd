//! Server failover: only one instance executes, and the server recovers promptly from every kind of failure.
//!
//! `leaseward-victim` records the boot clock and its token while it executes. No two instances may overlap, whether
//! their tokens differ or not.

use std::fs;
use std::time::Duration;

use leaseward_tests::relay::{Link, Who};
use leaseward_tests::stamps::boot_ns;
use leaseward_tests::{Lab, Plan, signal};
use reqwest::Method;
use rustix::process::Signal;
use serde_json::Value;

use crate::backends::on_both_backends;
use crate::scenario::{GRACE_AND_START, NAME, Scenario, TTL, after, machine_of, token_of, victim};

#[tokio::test]
async fn an_agent_that_comes_back_at_once_adopts_its_server() {
    let Some(mut scenario) = Scenario::start_on(Plan::default(), &[], "").await else { return };
    let before = scenario.phase("running").await;
    let here = machine_of(&before);
    let old = scenario.newest().await;
    scenario.lab.kill_agent(here);
    scenario.lab.start_machine(here);
    scenario.outlives_ttl(&old).await;
    let now = scenario.phase("running").await;
    assert_eq!((&now["pid"], &now["token"], &now["machine"]), (&before["pid"], &before["token"], &before["machine"]));
    assert_eq!(scenario.stamps.exclusive().len(), 1, "it was started again");
}

#[tokio::test]
async fn a_server_that_always_crashes_is_restarted_then_moved_then_failed() {
    let Some(scenario) = Scenario::planned(Plan::default()).await else { return };
    let crash = scenario.path("crash");
    fs::write(&crash, "").expect("written");
    let crash_if = ["--crash-if", crash.to_str().expect("text")];
    let settings = "candidates = [\"m1\", \"m2\"]\n[restart]\nin_place = 1\ncluster = 4\nbackoff = [\"0s\"]";
    scenario.define(&crash_if, settings, &["--no-wait"]);
    let failed = scenario.phase("failed").await;
    let lives = scenario.stamps.exclusive();
    assert_eq!(lives.len(), 4, "once, once more, and both again elsewhere: {lives:?}");
    assert_eq!(lives[0].token, lives[1].token);
    assert!(lives[1].token < lives[2].token);
    assert_eq!(lives[2].token, lives[3].token);
    let failures = failed["failures"].as_array().expect("a list");
    let machines: Vec<_> = failures.iter().map(|failure| failure["machine"].as_str().expect("a name")).collect();
    assert_eq!(machines, ["m1", "m1", "m2", "m2"], "{failed}");

    fs::remove_file(&crash).expect("removed");
    assert_eq!(scenario.operate(&["server", "start", NAME]), 0);
    let new = scenario.next_instance(lives[3].token).await;
    scenario.lives_beyond(&new, new.first + TTL.as_nanos() as u64).await;
    assert_eq!(scenario.stamps.exclusive().len(), 5);
}

on_both_backends!(an_operator_stops_starts_and_moves, slow_on_postgres);
async fn an_operator_stops_starts_and_moves(base: Plan) {
    let settings = "candidates = [\"m2\", \"m3\", \"m1\"]";
    let Some(mut scenario) = Scenario::start_on(base, &["--ignore-term"], settings).await else { return };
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

    // The best candidate is cordoned: the next one is taken.
    assert_eq!(scenario.operate(&["machine", "cordon", "m2", "-m", "its fan is loud"]), 0);
    scenario.lab.kill_machine(0);
    scenario.next_instance(moved.token).await;
    assert_eq!(scenario.machine().await, 2, "not the cordoned one");
    let lives = scenario.stamps.exclusive();
    assert_eq!(lives.len(), 4, "{lives:?}");
}

#[tokio::test]
async fn a_hung_server_is_started_again() {
    let Some(scenario) = Scenario::planned(Plan::default()).await else { return };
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
    scenario.lives_beyond(&new, new.first + TTL.as_nanos() as u64).await;
    assert_eq!(scenario.stamps.exclusive().len(), 2);
    let (status, _) = scenario.lab.call(Method::GET, &format!("/v1/servers/{NAME}"), None).await.expect("an answer");
    assert_eq!(status, 200);
}

mod timed {
    use super::*;

    on_both_backends!(a_machine_dies_and_its_server_goes_elsewhere);
    async fn a_machine_dies_and_its_server_goes_elsewhere(base: Plan) {
        let Some(mut scenario) = Scenario::start_on(base.short_ttl(), &[], "").await else { return };
        let here = scenario.machine().await;
        let old = scenario.newest().await;
        let killed = boot_ns();
        scenario.lab.kill_machine(here);
        let new = scenario.next_instance(old.token).await;
        after("machine killed", killed, &new, scenario.lab.ttl() + GRACE_AND_START);
        assert_ne!(scenario.machine().await, here);
        scenario.stamps.exclusive();
    }

    #[tokio::test]
    async fn an_agent_dies_for_good_and_the_kernel_ends_its_server_in_time() {
        let Some(mut scenario) = Scenario::start(&["--ignore-term", "--daemon"], "").await else { return };
        let here = scenario.machine().await;
        let old = scenario.newest().await;
        let killed = boot_ns();
        scenario.lab.kill_agent(here);
        let new = scenario.next_instance(old.token).await;
        after("agent killed", killed, &new, TTL + GRACE_AND_START);
        assert_ne!(scenario.machine().await, here);
        let lives = scenario.stamps.exclusive();
        assert!(lives[0].last > killed, "it should have outlived its agent");
        assert!(lives[0].last < killed + TTL.as_nanos() as u64, "it outlived its deadline");
        assert_eq!(lives[0].processes, 2, "its daemon never stamped: {lives:?}");
    }

    /// A reload may take longer than the session lives: until it is over, servers are renewed.
    #[tokio::test]
    async fn an_agent_that_is_started_again_in_the_middle_of_a_reload_adopts_its_server() {
        let Some(mut scenario) = Scenario::start(&[], "").await else { return };
        let before = scenario.phase("running").await;
        let here = machine_of(&before);
        let old = scenario.newest().await;
        let reload = r#"reload.command=["sh", "-c", "touch $LEASEWARD_TARGET.loads; sleep 5"]"#;
        scenario.lab.works(&["config", "policy", "app", reload]);
        scenario.lab.works(&["config", "put", "app", "a", "--text", "1", "--no-wait"]);
        let loads = scenario.lab.set_dir(here, "app.loads");
        scenario.lab.until("it loads", async |_| Some(loads.exists()), true).await;
        scenario.lab.stop_agent(here).await;
        scenario.lab.start_machine(here);
        scenario.lives_beyond(&old, boot_ns() + 2 * TTL.as_nanos() as u64).await;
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
    async fn an_agent_whose_run_directory_was_wiped_vouches_for_nothing() {
        let Some(mut scenario) = Scenario::start(&["--ignore-term"], "").await else { return };
        let here = scenario.machine().await;
        let old = scenario.newest().await;
        let killed = boot_ns();
        scenario.lab.kill_agent(here);
        fs::remove_dir_all(scenario.path(&format!("run/m{}", here + 1))).expect("removed");
        scenario.lab.start_machine(here);
        let new = scenario.other_instance(&old).await;
        scenario.lives_beyond(&new, new.first + TTL.as_nanos() as u64).await;
        let lives = scenario.stamps.exclusive();
        assert!(lives[0].last > killed, "it should have outlived its agent");
        assert!(new.token > old.token, "it was started twice under one token");
    }

    #[tokio::test]
    async fn stalled_agent_loses_its_server_first() {
        let Some(scenario) = Scenario::start(&["--ignore-term"], "").await else { return };
        let here = scenario.machine().await;
        let old = scenario.newest().await;
        let stopped = boot_ns();
        scenario.lab.signal_agent(here, Signal::STOP);
        let new = scenario.next_instance(old.token).await;
        after("agent stopped", stopped, &new, TTL + GRACE_AND_START);
        scenario.lives_beyond(&new, stopped + 2 * TTL.as_nanos() as u64).await;
        scenario.lab.signal_agent(here, Signal::CONT);
        let woke = boot_ns();
        let connected = async |lab: &Lab| lab.status().await?["machines"]["connected"].as_u64();
        scenario.lab.until("all machines are connected", connected, 3).await;
        scenario.lives_beyond(&new, woke + TTL.as_nanos() as u64).await;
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
            let every = |link| scenario.lab.relays().iter().for_each(|relay| relay.set(Who::Client, link));
            let cut = boot_ns();
            every(link);
            let new = scenario.next_instance(old.token).await;
            after(&format!("machine cut off ({link:?})"), cut, &new, TTL + GRACE_AND_START);
            assert_ne!(scenario.machine().await, 0);
            let lives = scenario.stamps.exclusive();
            assert!(lives[0].last > cut, "it should have run on for a while");
            assert!(lives[0].last < cut + TTL.as_nanos() as u64, "it outlived its deadline");
            assert_eq!(lives[0].processes, 2, "its daemon never stamped: {lives:?}");

            // Back on the network, it starts nothing by itself.
            every(Link::Open);
            let healed = boot_ns();
            let connected = async |lab: &Lab| lab.status().await?["machines"]["connected"].as_u64();
            scenario.lab.until("all machines are connected", connected, 3).await;
            scenario.lives_beyond(&new, healed + TTL.as_nanos() as u64).await;
            assert_eq!(scenario.stamps.exclusive().len(), 2, "the one that came back moved something");
        }
    }

    #[tokio::test]
    async fn a_shim_or_a_server_dies_and_is_started_again_in_place() {
        let Some(scenario) = Scenario::start(&["--daemon"], "[restart]\nin_place = 5\nbackoff = [\"0s\"]").await else {
            return;
        };
        let before = scenario.phase("running").await;
        let here = machine_of(&before);
        let old = scenario.newest().await;

        let killed = boot_ns();
        for shim in scenario.lab.shims(here) {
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
        let here = scenario.machine().await;
        let old = scenario.newest().await;
        for shim in scenario.lab.shims(here) {
            signal(shim, Signal::STOP);
        }
        let killed = boot_ns();
        scenario.lab.kill_agent(here);
        let new = scenario.next_instance(old.token).await;
        after("shim stopped, agent killed", killed, &new, TTL + GRACE_AND_START);
        scenario.stamps.exclusive();
    }

    on_both_backends!(the_leader_dies_with_the_machine);
    async fn the_leader_dies_with_the_machine(base: Plan) {
        let Some(mut scenario) = Scenario::start_on(base.short_ttl(), &[], "").await else { return };
        let here = scenario.machine().await;
        let old = scenario.newest().await;
        let leader = scenario.lab.leader().await;
        let killed = boot_ns();
        scenario.lab.kill_voter(leader);
        scenario.lab.kill_machine(here);
        let new = scenario.next_instance(old.token).await;
        after("leader and machine killed", killed, &new, scenario.lab.ttl() + Duration::from_secs(4));
        assert_ne!(scenario.machine().await, here);
        scenario.stamps.exclusive();
    }
}
