//! Standby and preference checks, retries and preemption, with real agents and servers.
//!
//! The tests of `leaseward-failover` check the rules of placement themselves.

use std::fs;

use leaseward_tests::{Lab, Plan, eventually};

use crate::scenario::Scenario;

/// Starts one machine for each of these settings.
async fn lab<const MACHINES: usize>(settings: [&str; MACHINES]) -> Option<Lab> {
    let plan = Plan { voters: 1, machine_settings: settings.map(str::to_owned).into(), ..Plan::default() };
    Some(Scenario::with_machines(MACHINES, plan).await?.lab)
}

/// Applies a server that records each of its starts.
fn apply(lab: &Lab, name: &str, keys: &str) {
    let script = "echo $LEASEWARD_SERVER@$LEASEWARD_MACHINE >>starts; exec sleep 600";
    let file = lab.dir().join(format!("{name}.toml"));
    fs::write(&file, format!("command = ['sh', '-c', '{script}']\ncwd = '{}'\n{keys}", lab.dir().display()))
        .expect("written");
    lab.works(&["server", "apply", "-f", file.to_str().expect("text"), "--no-wait"]);
}

async fn until_started(lab: &Lab, expected: &str) {
    let starts = async |lab: &Lab| Some(fs::read_to_string(lab.dir().join("starts")).ok()?.trim().replace('\n', " "));
    lab.until("the servers have started", starts, expected.to_owned()).await;
}

async fn until_explained(lab: &Lab, name: &str, reason: &str) {
    eventually(reason, async || lab.run(&["explain", &format!("server/{name}")]).1.contains(reason)).await;
}

#[tokio::test]
async fn standby_check_gates_placement_and_moves() {
    let Some(lab) = lab(["", ""]).await else { return };
    let set = |machine: &str, script: &str| {
        fs::write(lab.dir().join("next"), script).expect("written");
        fs::rename(lab.dir().join("next"), lab.dir().join(format!("{machine}.sh"))).expect("renamed");
    };
    let keys = |timeout: &str| {
        format!(
            "candidates = ['m1', 'm2']\nenv.DIR = {:?}\n[standby_check]\ninterval = '100ms'\ntimeout = '{timeout}'\n\
             command = ['/bin/sh', '-c', '. $DIR/$LEASEWARD_MACHINE.sh']",
            lab.dir()
        )
    };
    let warns = || lab.run(&["status"]).1.contains("web has no fit standby");
    set("m1", "echo no data for $LEASEWARD_SERVER; exit 4");
    set("m2", "true");
    apply(&lab, "web", &keys("20s"));
    until_started(&lab, "web@m2").await;
    eventually("status warns", async || warns()).await;
    let (code, _, error) = lab.run(&["server", "move", "web", "--to", "m1"]);
    assert!(code != Some(0) && error.contains("no data for web"), "{error}");
    set("m1", "true");
    eventually("the warning ends", async || !warns()).await;

    // A drained standby is no standby either.
    lab.works(&["wait", "cluster=healthy"]);
    lab.works(&["machine", "drain", "m1", "-m", "firmware"]);
    let (code, status, _) = lab.run(&["status"]);
    assert!(code == Some(1) && status.contains("so it cannot fail over: m1: cordoned: firmware"), "{status}");
    lab.works(&["machine", "resume", "m1"]);
    lab.works(&["wait", "cluster=healthy"]);

    lab.works(&["server", "move", "web", "--to", "m1"]);
    set("m2", "sleep 600");
    apply(&lab, "web", &keys("100ms"));
    until_explained(&lab, "web", "timed out").await;
    until_started(&lab, "web@m2 web@m1").await;
}

#[tokio::test]
async fn preference_check_moves_a_server_but_never_stops_it() {
    let Some(lab) = lab(["", ""]).await else { return };
    let keys = format!(
        "candidates = ['m1', 'm2']\nenv.DIR = {:?}\n[preference_check]\ninterval = '100ms'\ntimeout = '20s'\n\
         command = ['/bin/sh', '-c', 'test -e $DIR/$LEASEWARD_MACHINE.works']",
        lab.dir()
    );
    apply(&lab, "web", &keys);
    until_started(&lab, "web@m1").await;
    eventually("status warns", async || lab.run(&["status"]).1.contains("preference check")).await;
    until_started(&lab, "web@m1").await;

    fs::write(lab.dir().join("m2.works"), "").expect("written");
    until_started(&lab, "web@m1 web@m2").await;
}

#[tokio::test]
async fn server_that_failed_everywhere_runs_after_the_repair() {
    let Some(lab) = lab(["", ""]).await else { return };
    let file = lab.dir().join("db.toml");
    let spec =
        "command = ['sh', '-c', 'test -e disk && exec sleep 600']\ncandidates = ['m1', 'm2']\nrestart.in_place = 0";
    fs::write(&file, format!("{spec}\ncwd = '{}'", lab.dir().display())).expect("written");
    lab.works(&["server", "apply", "-f", file.to_str().expect("text"), "--no-wait"]);
    eventually("status reports the failure", async || lab.run(&["status"]).1.contains("server db failed")).await;

    fs::write(lab.dir().join("disk"), "").expect("written");
    lab.works(&["wait", "server/db=running", "--timeout", "2m"]);
}

#[tokio::test]
async fn apply_shows_and_makes_moves_and_preemptions() {
    let Some(lab) = lab(["start_slots = 77\nlabels = { disk = 'san' }", "", ""]).await else { return };
    let m1: serde_json::Value = lab.get("/v1/machines/m1").await.expect("it is known");
    assert!(m1["start_slots"] == 77 && m1["labels"]["disk"] == "san", "{m1}");

    let applies = |name: &str, keys: &str, expected: &str| {
        let file = lab.dir().join(format!("{name}.toml"));
        fs::write(&file, format!("command = ['sleep', '600']\n{keys}")).expect("written");
        let (code, _, notes) = lab.run(&["server", "apply", "--force", "-f", file.to_str().expect("text")]);
        assert!(code == Some(0) && notes.contains(expected), "{notes}");
    };
    let db = |on: &str| format!("candidates = ['{on}']\npriority = 1\nanti_affinity = ['reports']");
    applies("reports", "candidates = ['m2']\npreemptible = true", "is running");
    applies("db", &db("m1"), "is running");
    applies("db", &db("m9"), "warning: db stays on m1");
    assert!(lab.run(&["status"]).1.contains("server db is misplaced on m1"));
    applies("db", &db("m2"), "warning: reports stops on m2");
    until_explained(&lab, "reports", "preempted by db").await;
    applies("db", &db("m3"), "db moves from m2 to m3");
    until_explained(&lab, "reports", "made room on m2 for db").await;
    assert!(lab.run(&["server", "history", "reports"]).1.contains("preempted"));
}
