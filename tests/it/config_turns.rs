//! Which machines say `drain`, and when: turns outside of rollouts, first versions, agents that stand still or die, clones.
//!
//! A real load balancer under load is in `config_programs.rs`.

use std::fs;
use std::process::Command;
use std::time::Duration;

use leaseward_tests::{Lab, PATIENCE, binary, eventually, free_port};
use tokio::time::Instant;

use crate::config::{all_at, lab, members, published};
use crate::config_programs::{Program, checked};

#[tokio::test]
async fn members_that_refused_a_version_take_turns_for_it_and_one_that_dies_in_its_turn_stops_nobody() {
    let checks: Vec<u16> = (0..3).map(|_| free_port()).collect();
    let settings: Vec<String> = checks.iter().map(|port| format!("readiness = \"127.0.0.1:{port}\"")).collect();
    let mut lab = lab(&settings).await;
    lab.works(&["config", "put", "app", "page", "--text", "v1"]);
    let out = async || {
        let mut out = Vec::new();
        for (machine, port) in checks.iter().enumerate() {
            out.extend((checked(*port).await == "drain\n").then_some(machine));
        }
        out
    };
    eventually("all serve", async || out().await.is_empty()).await;
    let (good, hangs) = (lab.dir().join("good"), lab.dir().join("hangs"));
    let check = format!("check.command=[\"sh\", \"-c\", \"test -e {} # {{tree}}\"]", good.display());
    let reload = format!("reload.command=[\"sh\", \"-c\", \"while test -e {}; do sleep 0.05; done\"]", hangs.display());
    let policy =
        ["drain=always", "drain_wait=100ms", "rollout.max_unavailable=2", "rollout.max_failed=3", &check, &reload];
    lab.works(&[&["config", "policy", "app"], &policy[..]].concat());
    published(&lab, "app", &[("page", "v2")]);
    lab.until("all refuse it", async |lab| members(lab, "app").await, all_at("rejected", 1, 3)).await;
    for file in [&hangs, &good] {
        fs::write(file, "").expect("written");
    }
    lab.works(&["config", "sync", "app"]);
    let waits = async |lab: &Lab| {
        let leases = lab.list_at(0, "/v1/leases?prefix=config-drain/").await?;
        (leases.len() == 2 && leases.iter().any(|lease| lease["waiting"].as_array().is_some_and(|all| !all.is_empty())))
            .then_some(())
    };
    lab.until_some("two have their turns, and the third one waits", waits).await;
    eventually("two are out", async || out().await.len() == 2).await;
    let first = out().await;
    for machine in &first {
        lab.kill_agent(*machine);
    }
    fs::remove_file(hangs).expect("removed");
    let third = (0..3).find(|machine| !first.contains(machine)).expect("one serves");
    let page = lab.set_dir(third, "app").join("page");
    eventually("it has its turn", async || fs::read_to_string(&page).is_ok_and(|text| text == "v2")).await;
}

#[tokio::test]
async fn a_first_version_that_fails_takes_out_no_machine_that_served_and_lets_no_new_one_in() {
    let checks = [free_port(), free_port()];
    let lab = lab(&checks.map(|port| format!("readiness = \"127.0.0.1:{port}\""))).await;
    // No load balancer has asked the second one yet.
    eventually("the first one serves", async || checked(checks[0]).await == "ready up\n").await;
    lab.works(&[
        "config",
        "policy",
        "app",
        "drain=first",
        "drain_wait=100ms",
        "rollout.canaries=1",
        "reload.command=[\"false\"]",
    ]);
    let (_, _, why) = lab.run(&["config", "put", "app", "page", "--text", "v1"]);
    assert!(why.contains("stands still"), "{why}");
    let second = async |lab: &Lab| Some(members(lab, "app").await?["m2"].clone());
    lab.until("the second one knows what it lacks", second, ("on_disk".into(), 0)).await;
    assert_eq!([checked(checks[0]).await, checked(checks[1]).await], ["ready up\n", "drain\n"]);
}

#[tokio::test]
async fn a_machine_that_loses_its_turn_comes_back_and_a_reload_that_is_done_again_is_drained_for() {
    let checks = free_port();
    let mut lab = lab(&[format!("readiness = \"127.0.0.1:{checks}\"")]).await;
    lab.works(&["config", "put", "app", "page", "--text", "v1"]);
    let says = async |word: &str| eventually(word, async || checked(checks).await == word).await;
    says("ready up\n").await;
    let (hangs, reloads) = (lab.dir().join("hangs"), lab.dir().join("reloads"));
    fs::write(&hangs, "").expect("written");
    let reload = format!("printf x >> {}; while test -e {}; do sleep 0.05; done", reloads.display(), hangs.display());
    let reload = format!("reload.command=[\"sh\", \"-c\", \"{reload}\"]");
    // Without `session_ports` all of the wait is taken.
    lab.works(&["config", "policy", "app", "drain=always", "drain_wait=10m", &reload]);
    published(&lab, "app", &[("page", "v2")]);
    says("drain\n").await;
    lab.signal_agent(0, rustix::process::Signal::STOP);
    let stopped = Instant::now();
    let cluster = leaseward::Cluster::with_client(lab.client());
    let of_another = cluster.lease("config-drain/0").expect("a name").acquire_timeout(PATIENCE).await.expect("it ends");
    assert!(stopped.elapsed() > Duration::from_secs(10), "its load balancers may still stay away from it");
    lab.signal_agent(0, rustix::process::Signal::CONT);
    says("ready up\n").await;

    lab.works(&["config", "policy", "app", "drain_wait=100ms", "rollout.max_unavailable=1"]);
    of_another.release().await.expect("given back");
    let begun = async |times: &str| {
        eventually("it reloads", async || fs::read_to_string(&reloads).is_ok_and(|text| text == times)).await;
    };
    begun("x").await;
    lab.kill_agent(0);
    lab.start_machine(0);
    // At once, though another one has the turn after its dead agent.
    let of_another = cluster.lease("config-drain/0").expect("a name").priority(1).acquire();
    tokio::select! {
        _ = of_another => panic!("it waits for a turn, half loaded"),
        () = begun("xx") => {}
    }
    assert_eq!(checked(checks).await, "drain\n");
    fs::remove_file(hangs).expect("removed");
    says("ready up\n").await;
}

#[tokio::test]
async fn a_set_that_has_no_version_here_is_not_ready_and_a_server_says_that_it_waits_for_it() {
    let checks = free_port();
    let lab = lab(&[format!("readiness = \"127.0.0.1:{checks}\"")]).await;
    lab.works(&["config", "policy", "app", "check.command=[\"sh\", \"-c\", \"grep -q good {tree}/page\"]"]);
    published(&lab, "app", &[("page", "bad")]);
    lab.until("it is refused", async |lab| members(lab, "app").await, all_at("rejected", 0, 1)).await;
    eventually("the set takes nobody out", async || checked(checks).await == "ready up\n").await;
    let of_set = async || {
        let http = reqwest::Client::builder().no_proxy().build().expect("a plain client");
        http.get(format!("http://127.0.0.1:{checks}/readyz?set=app")).send().await.expect("it answers").status()
    };
    assert_eq!(of_set().await, 503);

    let file = lab.dir().join("needs.toml");
    fs::write(&file, "command = [\"sleep\", \"1000\"]\nconfig = [\"app\"]\n").expect("written");
    lab.works(&["server", "apply", "--no-wait", "-f", file.to_str().expect("text")]);
    eventually("it says what for", async || lab.run(&["explain", "server/needs"]).1.contains("waits for config/app"))
        .await;
    lab.works(&["config", "put", "app", "page", "--text", "good"]);
    assert_eq!(of_set().await, 200);
}

#[tokio::test]
async fn a_clone_of_a_member_gets_no_requests_beside_its_original() {
    let (checks, of_clone) = (free_port(), free_port());
    let lab = lab(&[format!("readiness = \"127.0.0.1:{checks}\"")]).await;
    lab.works(&["config", "put", "app", "page", "--text", "v1"]);
    eventually("the original serves", async || checked(checks).await == "ready up\n").await;
    // All that says that it was ready before.
    let data = lab.dir().join("clone/agent");
    fs::create_dir_all(&data).expect("a directory");
    fs::copy(lab.dir().join("m1/agent/introduced"), data.join("introduced")).expect("copied");
    let settings = fs::read_to_string(lab.dir().join("m1.toml")).expect("its settings");
    let settings = settings
        .replace("/m1\"", "/clone\"")
        .replace(&format!("readiness = \"127.0.0.1:{checks}"), &format!("readiness = \"127.0.0.1:{of_clone}"));
    let file = lab.dir().join("clone.toml");
    fs::write(&file, settings).expect("written");
    let _clone = Program::start(Command::new(binary()).args(["agent", "--config"]).arg(file));
    eventually("no version would reach it", async || checked(of_clone).await == "drain\n").await;
    assert_eq!(checked(checks).await, "ready up\n");
}
