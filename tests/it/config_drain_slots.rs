//! When machines report `drain`: drain slots outside rollouts, first versions, stalled or dead agents, and clones.
//!
//! `config_programs` tests a real load balancer under load.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use leaseward::Lease;
use leaseward_tests::{Lab, WAIT_MAX, binary, eventually, free_port};
use tokio::time::{Instant, timeout};

use crate::config::{all_at, lab, members, published};
use crate::config_programs::{Program, checked};

/// A reload that records each run in a file, and blocks while another file exists.
struct Reload {
    runs: PathBuf,
    hangs: PathBuf,
    fails: PathBuf,
}

impl Reload {
    /// Gives it to a set that always drains.
    fn install(lab: &Lab) -> Self {
        let [runs, hangs, fails] = ["runs", "hangs", "fails"].map(|name| lab.dir().join(name));
        let script = format!(
            "printf x >> {}; while test -e {}; do sleep 0.05; done; ! test -e {}",
            runs.display(),
            hangs.display(),
            fails.display()
        );
        let reload = format!("reload.command=[\"sh\", \"-c\", \"{script}\"]");
        lab.works(&["config", "policy", "app", "drain=always", "drain_wait=100ms", &reload]);
        Self { runs, hangs, fails }
    }

    fn times(&self) -> usize {
        fs::read(&self.runs).map_or(0, |runs| runs.len())
    }

    async fn has_begun(&self, times: usize) {
        eventually("it reloads", async || self.times() >= times).await;
    }
}

/// Returns one machine with a load balancer's port, on which it reports that it is ready.
async fn serving() -> (Lab, u16) {
    let checks = free_port();
    let lab = lab(&[format!("readiness = \"127.0.0.1:{checks}\"")]).await;
    eventually("it serves", async || checked(checks).await == "ready up\n").await;
    (lab, checks)
}

/// Takes a drain slot, as another machine would.
async fn take_slot(lab: &Lab, number: u32) -> Lease {
    let cluster = leaseward::Cluster::with_client(lab.client());
    cluster
        .lease(format!("config-drain/{number}"))
        .expect("a name")
        .ttl(WAIT_MAX)
        .acquire_timeout(WAIT_MAX)
        .await
        .expect("it is free")
}

async fn until_slot_has_waiter(lab: &Lab) {
    let waits = async |lab: &Lab| {
        let leases = lab.list_at(0, "/v1/leases?prefix=config-drain/").await?;
        leases.iter().any(|lease| lease["waiting"].as_array().is_some_and(|all| !all.is_empty())).then_some(())
    };
    lab.until_some("a member waits for a drain slot", waits).await;
}

#[tokio::test]
async fn retries_of_a_rejected_version_take_slots_and_a_dead_member_blocks_none() {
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
    lab.until_some("two members have drain slots, and the third waits", waits).await;
    eventually("two are out", async || out().await.len() == 2).await;
    let first = out().await;
    for machine in &first {
        lab.kill_agent(*machine);
    }
    fs::remove_file(hangs).expect("removed");
    let third = (0..3).find(|machine| !first.contains(machine)).expect("one serves");
    let page = lab.set_dir(third, "app").join("page");
    eventually("the member has its drain slot", async || fs::read_to_string(&page).is_ok_and(|text| text == "v2"))
        .await;
}

#[tokio::test]
async fn failed_first_version_drains_no_serving_machine_and_admits_no_new_one() {
    let checks = [free_port(), free_port()];
    let lab = lab(&checks.map(|port| format!("readiness = \"127.0.0.1:{port}\""))).await;
    // No load balancer has checked the second one yet.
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
    let (_, _, stderr) = lab.run(&["config", "put", "app", "page", "--text", "v1"]);
    assert!(stderr.contains("is halted"), "{stderr}");
    let second = async |lab: &Lab| Some(members(lab, "app").await?["m2"].clone());
    lab.until("the second one knows what it lacks", second, ("on_disk".into(), 0)).await;
    // The canary reports its failure before it returns to service.
    eventually("the first one serves again", async || checked(checks[0]).await == "ready up\n").await;
    assert_eq!(checked(checks[1]).await, "drain\n");
}

#[tokio::test]
async fn machine_that_loses_its_slot_serves_again_and_drains_for_the_retry() {
    let checks = free_port();
    let mut lab = lab(&[format!("readiness = \"127.0.0.1:{checks}\"")]).await;
    lab.works(&["config", "put", "app", "page", "--text", "v1"]);
    let until_reported = async |state: &str| eventually(state, async || checked(checks).await == state).await;
    until_reported("ready up\n").await;
    let reload = Reload::install(&lab);
    fs::write(&reload.hangs, "").expect("written");
    // Without `session_ports` all of the wait is taken.
    lab.works(&["config", "policy", "app", "drain_wait=10m"]);
    published(&lab, "app", &[("page", "v2")]);
    until_reported("drain\n").await;
    lab.signal_agent(0, rustix::process::Signal::STOP);
    let stopped = Instant::now();
    let cluster = leaseward::Cluster::with_client(lab.client());
    let other_slot = take_slot(&lab, 0).await;
    assert!(stopped.elapsed() > Duration::from_secs(10), "its load balancers may still stay away from it");
    lab.signal_agent(0, rustix::process::Signal::CONT);
    until_reported("ready up\n").await;

    lab.works(&["config", "policy", "app", "drain_wait=100ms", "rollout.max_unavailable=1"]);
    other_slot.release().await.expect("given back");
    reload.has_begun(1).await;
    lab.kill_agent(0);
    lab.start_machine(0);
    // At once, although another machine gets the drain slot after this one's dead agent.
    let other_slot = cluster.lease("config-drain/0").expect("a name").priority(1).acquire();
    tokio::select! {
        _ = other_slot => panic!("the member waits for a drain slot while partly loaded"),
        () = reload.has_begun(2) => {}
    }
    assert_eq!(checked(checks).await, "drain\n");
    fs::remove_file(&reload.hangs).expect("removed");
    until_reported("ready up\n").await;
}

#[tokio::test]
async fn repair_takes_the_first_free_slot_and_drains() {
    let (lab, checks) = serving().await;
    let reload = Reload::install(&lab);
    lab.works(&["config", "policy", "app", "drift=repair", "rollout.max_unavailable=2"]);
    lab.works(&["config", "put", "app", "page", "--text", "v1"]);
    for free in [0, 1] {
        eventually("it serves", async || checked(checks).await == "ready up\n").await;
        let (first, held_slot, before) = (take_slot(&lab, free).await, take_slot(&lab, 1 - free).await, reload.times());
        fs::write(&reload.hangs, "").expect("written");
        fs::write(lab.set_dir(0, "app").join("page"), "by hand").expect("written");
        until_slot_has_waiter(&lab).await;
        assert_eq!(reload.times(), before);
        first.release().await.expect("given back");
        reload.has_begun(before + 1).await;
        assert_eq!(checked(checks).await, "drain\n");
        fs::remove_file(&reload.hangs).expect("removed");
        held_slot.release().await.expect("given back");
    }
}

#[tokio::test]
async fn failed_reload_is_retried_in_a_slot_even_after_an_agent_restart() {
    let (mut lab, checks) = serving().await;
    let reload = Reload::install(&lab);
    fs::write(&reload.fails, "").expect("written");
    published(&lab, "app", &[("page", "v1")]);
    reload.has_begun(1).await;
    eventually("the machine serves without the set", async || checked(checks).await == "ready up\n").await;
    let other_slot = take_slot(&lab, 0).await;
    lab.kill_agent(0);
    let before = reload.times();
    lab.start_machine(0);
    let waits = async |lab: &Lab| {
        let leases = lab.list_at(0, "/v1/leases?prefix=config-drain/").await?;
        (checked(checks).await == "ready up\n" && leases[0]["waiting"].as_array()?.len() == 1).then_some(())
    };
    lab.until_some("the member serves, and waits for a drain slot", waits).await;
    assert_eq!(reload.times(), before);
    drop(other_slot);
}

#[tokio::test]
async fn interrupted_reload_drains_the_machine_before_any_voter_responds() {
    let (mut lab, checks) = serving().await;
    let reload = Reload::install(&lab);
    lab.works(&["config", "put", "app", "page", "--text", "v1"]);
    fs::write(&reload.hangs, "").expect("written");
    published(&lab, "app", &[("page", "v2")]);
    reload.has_begun(2).await;
    lab.kill_agent(0);
    lab.kill_voter(0);
    lab.start_machine(0);
    eventually("it listens", async || tokio::net::TcpStream::connect(("127.0.0.1", checks)).await.is_ok()).await;
    assert_eq!(checked(checks).await, "drain\n");
    fs::remove_file(&reload.hangs).expect("removed");
    lab.start_voter(0);
    eventually("it serves", async || checked(checks).await == "ready up\n").await;
    assert_eq!(reload.times(), 3);
}

#[tokio::test]
async fn removed_set_drains_its_machine_only_until_its_reload_ends() {
    let (lab, checks) = serving().await;
    let reload = Reload::install(&lab);
    lab.works(&["config", "put", "app", "page", "--text", "v1"]);
    fs::write(&reload.hangs, "").expect("written");
    published(&lab, "app", &[("page", "v2")]);
    reload.has_begun(2).await;
    lab.works(&["config", "rm", "app"]);
    // Once the machine has a later set, it has received that policy.
    lab.works(&["config", "policy", "later", "drain=never"]);
    lab.works(&["config", "put", "later", "page", "--text", "v1"]);
    assert_eq!(checked(checks).await, "drain\n");
    fs::remove_file(&reload.hangs).expect("removed");
    eventually("it serves", async || checked(checks).await == "ready up\n").await;
}

#[tokio::test]
async fn set_without_a_local_version_is_not_ready_and_its_server_reports_the_wait() {
    let checks = free_port();
    let lab = lab(&[format!("readiness = \"127.0.0.1:{checks}\"")]).await;
    lab.works(&["config", "policy", "app", "check.command=[\"sh\", \"-c\", \"grep -q good {tree}/page\"]"]);
    published(&lab, "app", &[("page", "bad")]);
    lab.until("it is refused", async |lab| members(lab, "app").await, all_at("rejected", 0, 1)).await;
    eventually("the set drains no machine", async || checked(checks).await == "ready up\n").await;
    let set_readiness = async || {
        let http = reqwest::Client::builder().no_proxy().build().expect("a plain client");
        http.get(format!("http://127.0.0.1:{checks}/readyz?set=app")).send().await.expect("it responds").status()
    };
    assert_eq!(set_readiness().await, 503);

    let file = lab.dir().join("needs.toml");
    fs::write(&file, "command = [\"sleep\", \"1000\"]\nconfig = [\"app\"]\n").expect("written");
    lab.works(&["server", "apply", "--no-wait", "-f", file.to_str().expect("text")]);
    eventually("the server reports what it waits for", async || {
        lab.run(&["explain", "server/needs"]).1.contains("waiting for config/app")
    })
    .await;
    lab.works(&["config", "put", "app", "page", "--text", "good"]);
    assert_eq!(set_readiness().await, 200);

    let (dir, moved_dir) = (lab.set_dir(0, "app"), lab.dir().join("away"));
    lab.works(&["config", "policy", "app", "scan_each=1h"]);
    fs::rename(&dir, &moved_dir).expect("it is there");
    eventually("its directory is missed", async || set_readiness().await == 503).await;
    lab.works(&["config", "pin", "app", "--as-is"]);
    fs::rename(&moved_dir, &dir).expect("it is there");
    eventually("it is seen to be back", async || set_readiness().await == 200).await;
    lab.works(&["config", "unpin", "app"]);
    lab.works(&["wait", "config/app=synced"]);

    fs::remove_dir_all(dir).expect("it is there");
    eventually("its directory is missed", async || set_readiness().await == 503).await;
    assert_eq!(checked(checks).await, "ready up\n");
    lab.works(&["config", "sync", "app"]);
    eventually("it is back", async || set_readiness().await == 200).await;
}

#[tokio::test]
async fn clone_of_a_running_member_gets_no_requests() {
    let (checks, clone_checks) = (free_port(), free_port());
    let lab = lab(&[format!("readiness = \"127.0.0.1:{checks}\"")]).await;
    lab.works(&["config", "put", "app", "page", "--text", "v1"]);
    eventually("the original serves", async || checked(checks).await == "ready up\n").await;
    // The only record that it was ready before.
    let data = lab.dir().join("clone/agent");
    fs::create_dir_all(&data).expect("a directory");
    fs::copy(lab.dir().join("m1/agent/introduced"), data.join("introduced")).expect("copied");
    let settings = fs::read_to_string(lab.dir().join("m1.toml")).expect("its settings");
    let settings = settings
        .replace("/m1\"", "/clone\"")
        .replace(&format!("readiness = \"127.0.0.1:{checks}"), &format!("readiness = \"127.0.0.1:{clone_checks}"));
    let file = lab.dir().join("clone.toml");
    fs::write(&file, settings).expect("written");
    let _clone = Program::start(Command::new(binary()).args(["agent", "--config"]).arg(file));
    eventually("no version would reach it", async || checked(clone_checks).await == "drain\n").await;
    assert_eq!(checked(checks).await, "ready up\n");
}

#[tokio::test]
async fn servers_of_a_drained_machine_stop_after_load_balancers_notice_and_sessions_end() {
    let (checks, service) = (free_port(), std::net::TcpListener::bind("127.0.0.1:0").expect("a port"));
    let address = service.local_addr().expect("an address");
    let serves = format!("readiness = \"127.0.0.1:{checks}\"\nsession_ports = [{}]", address.port());
    let lab = lab(&[serves, String::new()]).await;
    let file = lab.dir().join("web.toml");
    fs::write(&file, "command = [\"sleep\", \"1000\"]\ncandidates = [\"m1\", \"m2\"]\n").expect("written");
    lab.works(&["server", "apply", "-f", file.to_str().expect("text")]);
    eventually("it serves", async || checked(checks).await == "ready up\n").await;
    // A machine that is not drained does not wait for sessions.
    let session = (std::net::TcpStream::connect(address).expect("connected"), service.accept().expect("accepted"));
    lab.works(&["server", "restart", "web"]);

    lab.works(&["machine", "drain", "m1", "-m", "firmware", "--no-wait"]);
    let has_moved = async || lab.get_at(0, "/v1/servers/web").await.is_some_and(|web| web["machine"] != "m1");
    let does_not_move = async || timeout(Duration::from_secs(1), eventually("it moves", &has_moved)).await.is_err();
    drop(session);
    assert!(does_not_move().await, "its load balancer still sends requests");
    let session = (std::net::TcpStream::connect(address).expect("connected"), service.accept().expect("accepted"));
    eventually("the machine reports drain", async || checked(checks).await == "drain\n").await;
    assert!(does_not_move().await, "a session is open");
    lab.works(&["machine", "resume", "m1"]);
    assert!(does_not_move().await);
    assert_eq!(checked(checks).await, "drain\n", "its server is going to stop all the same");
    drop(session);
    eventually("it has moved", &has_moved).await;
    eventually("it is back", async || checked(checks).await == "ready up\n").await;
}
