//! Server operations with real processes: drain, restart, failback, maintenance and confirming a machine dead.
//!
//! No two instances of the server may overlap in any test.

use std::process::Output;
use std::time::Duration;

use serde_json::Value;
use tokio::time::Instant;

use crate::scenario::{NAME, Scenario, machine_of, one_voter};

fn text(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr)
}

impl Scenario {
    fn cli_json(&self, args: &[&str]) -> Value {
        let output = self.lab.cli(&[args, &["-o", "json"]].concat());
        assert!(output.status.success(), "{args:?}: {}", text(&output));
        serde_json::from_slice(&output.stdout).unwrap_or_else(|error| panic!("{args:?}: {error}: {}", text(&output)))
    }

    async fn on(&self, machine: usize) {
        let runs_on_machine = async |_: &_| {
            let server = self.server().await;
            (server["phase"] == "running" && machine_of(&server) == machine).then_some(())
        };
        self.lab.until_some(&format!("the server runs on m{}", machine + 1), runs_on_machine).await;
    }
}

const EVERYWHERE: &str = "candidates = [\"m1\", \"m2\", \"m3\"]";

#[tokio::test]
async fn operator_restarts_drains_and_moves() {
    let settings = format!(
        "{EVERYWHERE}\nhooks.pre_start.command = [\"/bin/sh\", \"-c\", \"test $LEASEWARD_MACHINE != m3 || exit 1\"]\n\
         [restart]\nin_place = 0"
    );
    let Some(scenario) = Scenario::start_on(one_voter(), &[], &settings).await else { return };
    restart_starts_a_new_instance_under_a_new_token_on_the_same_machine(&scenario).await;
    a_drained_machine_is_empty_and_serves_again_when_it_is_back(&scenario).await;
    failed_move_returns_the_server_to_its_origin(&scenario).await;
}

async fn failed_move_returns_the_server_to_its_origin(scenario: &Scenario) {
    assert_ne!(scenario.operate(&["server", "move", NAME, "--to", "m3"]), 0, "its `pre_start` hook fails there");
    scenario.on(0).await;
    assert_eq!(scenario.operate(&["server", "move", NAME, "--to", "m2"]), 0);
    scenario.on(1).await;
    scenario.stamps.exclusive();
}

async fn a_drained_machine_is_empty_and_serves_again_when_it_is_back(scenario: &Scenario) {
    let earlier = scenario.stamps.exclusive().len();
    let other = scenario.path("other.toml");
    std::fs::write(&other, format!("command = [\"sleep\", \"100000\"]\n{EVERYWHERE}\n")).expect("written");
    assert_eq!(scenario.operate(&["server", "apply", "-f", other.to_str().expect("text")]), 0);
    scenario.on(0).await;

    let ahead = scenario.cli_json(&["machine", "drain", "m1", "-m", "firmware", "--dry-run"]);
    let names: Vec<_> = ahead["servers"].as_array().expect("a list").iter().map(|one| one["server"].clone()).collect();
    assert_eq!(names, ["other", NAME], "{ahead}");
    assert_eq!(scenario.server().await["machine"], "m1", "nothing was done yet");

    assert_eq!(scenario.operate(&["machine", "drain", "m1", "-m", "firmware"]), 0);
    let machine: Value = scenario.cli_json(&["machine", "get", "m1"]);
    assert_eq!(machine["servers"], Value::Array(Vec::new()), "the command ends when the machine is empty");
    assert_ne!(machine_of(&scenario.server().await), 0);
    assert_eq!(scenario.operate(&["server", "failback", NAME]), 0, "the next best candidate is where it is");
    assert_ne!(machine_of(&scenario.server().await), 0, "a drained machine gets nothing");

    assert_eq!(scenario.operate(&["machine", "resume", "m1"]), 0);
    assert_eq!(scenario.operate(&["server", "failback", NAME]), 0);
    scenario.on(0).await;
    assert_eq!(scenario.stamps.exclusive().len(), earlier + 2);
}

async fn restart_starts_a_new_instance_under_a_new_token_on_the_same_machine(scenario: &Scenario) {
    let (before, old) = (scenario.phase("running").await, scenario.newest().await);
    assert_eq!(scenario.operate(&["server", "restart", NAME]), 0);
    let new = scenario.next_instance(old.token).await;
    assert!(new.token > old.token);
    assert_eq!(scenario.phase("running").await["machine"], before["machine"]);
    assert_eq!(scenario.stamps.exclusive().len(), 2);
}

#[tokio::test]
async fn leftovers_of_an_earlier_run_revert_a_move() {
    let Some(scenario) = Scenario::planned(one_voter()).await else { return };
    let settings = format!(
        "{EVERYWHERE}\nstart_timeout = \"10s\"\n\
         hooks.post_stop.command = [\"/bin/sh\", \"-c\", \"test $LEASEWARD_MACHINE != m1 || exit 1\"]"
    );
    scenario.apply(&[], &settings);
    scenario.on(0).await;
    // Long enough for its session to end: the failover does not wait for the hook.
    scenario.lab.signal_agent(0, rustix::process::Signal::STOP);
    let has_moved = async |_: &_| (machine_of(&scenario.server().await) != 0).then_some(());
    scenario.lab.until_some("the server is elsewhere", has_moved).await;
    let fallback = machine_of(&scenario.phase("running").await);
    scenario.lab.signal_agent(0, rustix::process::Signal::CONT);
    let reconnected = async |_: &_| (scenario.cli_json(&["machine", "get", "m1"])["connected"] == true).then_some(());
    scenario.lab.until_some("m1 is back", reconnected).await;

    assert_ne!(scenario.operate(&["server", "move", NAME, "--to", "m1"]), 0, "the operation fails");
    scenario.on(fallback).await;
    scenario.stamps.exclusive();
}

#[tokio::test]
async fn failover_waits_for_confirm_dead_and_for_the_end_of_maintenance() {
    // A grace period of an hour, which the test must not have to wait for.
    let Some(mut scenario) = Scenario::start_on(one_voter(), &[], &format!("{EVERYWHERE}\ngrace = \"1h\"")).await
    else {
        return;
    };
    scenario.on(0).await;
    let old = scenario.newest().await;
    let ahead = scenario.cli_json(&["whatif", "machine", "m1", "down"]);
    assert_eq!(ahead["servers"][0]["to"], "m2", "{ahead}");
    assert_ne!(scenario.operate(&["machine", "confirm-dead", "m1", "--confirm", "m1"]), 0, "it is connected");
    assert_eq!(scenario.operate(&["maintenance", "on", "-m", "new switches", "--for", "1h"]), 0);
    scenario.lab.kill_machine(0);
    scenario.phase("fencing").await;
    let waiting = async |_: &_| {
        let explained: Value = scenario.lab.get(&format!("/v1/explain/server/{NAME}")).await?;
        explained["because"].to_string().contains("the server is paused until").then_some(())
    };
    scenario.lab.until_some("the reason for the wait is shown", waiting).await;

    assert_ne!(scenario.operate(&["machine", "confirm-dead", "m1", "--confirm", "m2"]), 0, "another name was typed");
    assert_eq!(scenario.server().await["phase"], "fencing");
    assert_eq!(scenario.operate(&["machine", "confirm-dead", "m1", "--confirm", "m1"]), 0);

    let (duration, begun) = (Duration::from_secs(2), Instant::now());
    assert_eq!(scenario.operate(&["maintenance", "on", "-m", "nearly done", "--for", "2s"]), 0);
    scenario.next_instance(old.token).await;
    assert!(begun.elapsed() >= duration, "it was placed {:?} after maintenance was shortened", begun.elapsed());
    scenario.on(1).await;
    assert_eq!(scenario.stamps.exclusive().len(), 2);
}

#[tokio::test]
async fn paused_server_is_not_touched() {
    let Some(scenario) = Scenario::start_on(one_voter(), &[], EVERYWHERE).await else { return };
    scenario.on(0).await;
    let old = scenario.newest().await;
    assert_eq!(scenario.operate(&["server", "pause", NAME, "-m", "surgery"]), 0);
    let pid = scenario.server().await["pid"].as_u64().expect("it runs");
    let is_logged = async |_: &_| {
        let log = std::fs::read_to_string(scenario.path("log/m1.log")).ok()?;
        (log.contains("leaving paused servers unchanged") && scenario.server().await["paused"]["reason"] == "surgery")
            .then_some(())
    };
    scenario.lab.until_some("it is paused", is_logged).await;
    assert_eq!(scenario.operate(&["machine", "drain", "m1", "-m", "x", "--no-wait"]), 0);
    leaseward_tests::signal(u32::try_from(pid).expect("a pid"), rustix::process::Signal::KILL);
    scenario.phase("unplaced").await;
    let explained: Value = scenario
        .lab
        .until_some("it is explained", async |lab| lab.get(&format!("/v1/explain/server/{NAME}")).await)
        .await;
    assert!(explained["because"].to_string().contains("the server is paused"), "{explained}");
    assert_eq!(scenario.newest().await.first, old.first, "it was restarted");
    assert_eq!(scenario.operate(&["server", "resume", NAME]), 0);
    let new = scenario.next_instance(old.token).await;
    assert!(new.token > old.token);
    assert_ne!(machine_of(&scenario.phase("running").await), 0, "m1 is drained");
    scenario.stamps.exclusive();
}

#[tokio::test]
async fn fence_hook_proves_a_death_that_nothing_else_can() {
    let Some(mut scenario) = Scenario::planned(one_voter()).await else { return };
    let (switch, hook_log, hook) = (scenario.path("off"), scenario.path("told"), scenario.path("fence.sh"));
    let script = format!(
        "#!/bin/sh\nenv | grep ^LEASEWARD_ | sort > {hook_log}.new\nmv {hook_log}.new {hook_log}\ntest -e {switch}\n",
        hook_log = hook_log.display(),
        switch = switch.display()
    );
    std::fs::write(&hook, script).expect("written");
    std::fs::set_permissions(&hook, std::os::unix::fs::PermissionsExt::from_mode(0o755)).expect("executable");
    // The test cannot wait an hour.
    scenario
        .apply(&[], &format!("{EVERYWHERE}\ngrace = \"1h\"\nhooks.fence.command = [{:?}]", hook.display().to_string()));
    scenario.on(0).await;
    let prediction = scenario.lab.works(&["whatif", "machine", "m1", "down"]);
    assert!(
        prediction.contains("pay moves from m1 to m2") && prediction.contains("assumed to succeed"),
        "{prediction}"
    );
    let old = scenario.newest().await;
    scenario.lab.kill_machine(0);
    let hook_output =
        scenario.lab.until_some("the hook is run", async |_: &_| std::fs::read_to_string(&hook_log).ok()).await;
    for line in [
        format!("LEASEWARD_SERVER={NAME}"),
        "LEASEWARD_MACHINE=m1".into(),
        "LEASEWARD_STEP=fence".into(),
        format!("LEASEWARD_TOKEN={}", old.token),
    ] {
        assert!(hook_output.lines().any(|hook_output| *hook_output == line), "{line} is not in {hook_output}");
    }
    assert_eq!(scenario.server().await["phase"], "fencing", "a hook that fails proves nothing");
    std::fs::write(&switch, b"").expect("written");
    scenario.next_instance(old.token).await;
    scenario.on(1).await;
    let events: Value =
        scenario.lab.until_some("events", async |lab| lab.get("/v1/events?kinds=server&prefix=pay").await).await;
    assert!(events.to_string().contains("its fence hook on "), "{events}");
    assert_eq!(scenario.stamps.exclusive().len(), 2);
}

mod timed {
    use super::*;

    #[tokio::test]
    async fn server_fails_back_and_its_history_shows_every_phase() {
        let Some(mut scenario) =
            Scenario::start_on(one_voter().short_ttl(), &[], &format!("{EVERYWHERE}\nfailback = \"auto-after 2s\""))
                .await
        else {
            return;
        };
        scenario.on(0).await;
        scenario.lab.kill_machine(0);
        scenario.on(1).await;
        scenario.lab.start_machine(0);
        let begun = Instant::now();
        scenario.on(0).await;
        assert!(begun.elapsed() >= Duration::from_secs(2), "back after {:?}", begun.elapsed());
        let history = scenario.cli_json(&["server", "history", NAME]);
        let items = history["items"].as_array().expect("a list");
        let causes: Vec<_> = items.iter().map(|item| item["cause"].as_str().unwrap_or_default()).collect();
        assert_eq!(causes, ["machine_lost", "failed_back"], "{history}");
        let phases: Vec<_> = items[0]["phases"]
            .as_array()
            .expect("a list")
            .iter()
            .map(|phase| phase["name"].as_str().unwrap())
            .collect();
        let expected_phases = ["last_renewal", "suspect", "expired", "fenced", "decided", "exec", "ready"];
        assert!(expected_phases.iter().all(|name| phases.contains(name)), "{phases:?}");
        // It was placed within the computed bound, plus the time of a commit.
        let ms = |key: &str| {
            let text = items[0][key].as_str().unwrap_or_else(|| panic!("{key}: {}", items[0]));
            text.strip_suffix("ms").map_or_else(
                || text.trim_end_matches('s').parse::<u64>().expect("seconds") * 1_000,
                |ms| ms.parse().expect("ms"),
            )
        };
        let (took, bound) = (ms("took"), ms("bound"));
        println!("placed {took} ms after the last renewal, {bound} ms by the rules");
        assert!(took <= bound + 1_000, "{took} ms; {bound} ms by the rules");
        assert_eq!(scenario.stamps.exclusive().len(), 3);
    }
}
