//! Failover targets prepare while a machine is unreachable, and stand down when it returns.
//!
//! The tests observe the `prepare` hook, which records its input, and the server's timestamps.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::Duration;

use leaseward_tests::stamps::boot_ns;
use leaseward_tests::{Lab, Plan};
use rustix::process::Signal;
use serde_json::Value;

use crate::scenario::{GRACE_AND_START, NAME, Scenario, TTL, after, one_voter};

impl Scenario {
    /// Writes a hook that records its machine and the instance that it prepares for, and then runs `last_command`.
    fn hook(&self, last_command: &str) -> PathBuf {
        let (hook, hook_output) = (self.path("prepare.sh"), self.hook_output());
        let variables = "$LEASEWARD_MACHINE $LEASEWARD_TOKEN $LEASEWARD_OPERATION_ID $1";
        let text = format!("#!/bin/sh\necho \"{variables}\" >> {}\n{last_command}\n", hook_output.display());
        fs::write(&hook, text).expect("written");
        fs::set_permissions(&hook, fs::Permissions::from_mode(0o755)).expect("it may run");
        hook
    }

    fn hook_output(&self) -> PathBuf {
        self.path("prepared")
    }

    /// Waits for the hook's record, and returns it.
    async fn wait_for_hook(&self) -> String {
        let hook_output = async |_: &Lab| {
            fs::read_to_string(self.hook_output()).ok().filter(|hook_output| hook_output.ends_with('\n'))
        };
        self.lab.until_some("another machine makes ready", hook_output).await
    }

    fn on_every_machine(&self, hook: &std::path::Path) -> String {
        let hook = hook.to_str().expect("text");
        format!("candidates = [\"m1\", \"m2\", \"m3\"]\nhooks.prepare.command = [{hook:?}]")
    }
}

#[tokio::test]
async fn returning_machine_keeps_its_server_and_the_preparation_ends() {
    // The stopped agent is suspected after half of this TTL, and must continue within the other half.
    let plan = Plan { voters: 1, ttl: Duration::from_secs(40), ..Plan::default() };
    let Some(scenario) = Scenario::planned(plan).await else { return };
    // A preparation that never ends, and its child process.
    let hook = scenario.hook("sleep 100000 & echo $! > $0.pid; wait");
    scenario.apply(&[], &scenario.on_every_machine(&hook));
    let instance = scenario.next_instance(0).await;
    assert_eq!(scenario.machine().await, 0);

    scenario.lab.signal_agent(0, Signal::STOP);
    scenario.wait_for_hook().await;
    let server = scenario.server().await;
    assert_eq!((&server["heir"]["machine"], &server["heir"]["readiness"]), (&"m2".into(), &"preparing".into()));
    let explained = scenario.lab.cli(&["explain", &format!("server/{NAME}")]);
    let explained = String::from_utf8_lossy(&explained.stdout).into_owned();
    assert!(
        explained.contains("m1 had missed two renewals") && explained.contains("m2 is preparing to take over"),
        "{explained}"
    );
    let machine: Value = scenario.lab.get("/v1/machines/m1").await.expect("it is known");
    assert!(machine["suspected"].is_string() && machine["connected"] == true, "{machine}");
    let hook_pid = async |_: &Lab| fs::read_to_string(scenario.path("prepare.sh.pid")).ok()?.trim().parse::<u32>().ok();
    let pid = scenario.lab.until_some("the hook runs", hook_pid).await;

    scenario.lab.signal_agent(0, Signal::CONT);
    let reconnected = async |lab: &Lab| {
        let machine: Value = lab.get("/v1/machines/m1").await?;
        (machine["suspected"].is_null() && machine["connected"] == true).then_some(())
    };
    scenario.lab.until_some("the machine is reachable again", reconnected).await;
    let ended = async |_: &Lab| (!std::path::Path::new(&format!("/proc/{pid}")).exists()).then_some(());
    scenario.lab.until_some("the preparation is ended, with what it started", ended).await;
    assert_eq!(scenario.server().await["heir"], Value::Null);
    scenario.until_runs_past(&instance, boot_ns()).await;
    assert_eq!(scenario.stamps.exclusive().len(), 1, "it was moved or restarted");
    let events = scenario.lab.cli(&["events", "--for", "machine/m1"]);
    let events = String::from_utf8_lossy(&events.stdout).into_owned();
    assert!(events.contains("m1 missed two renewals") && events.contains("m1 is reachable again"), "{events}");
}

#[tokio::test]
async fn machine_that_lacks_the_program_is_skipped() {
    let Some(mut scenario) = Scenario::planned(one_voter()).await else { return };
    let hook = scenario.hook("[ $LEASEWARD_MACHINE = m3 ] || { echo no disk here; exit 2; }");
    scenario.apply(&[], &scenario.on_every_machine(&hook));
    let old = scenario.next_instance(0).await;
    assert_eq!(scenario.machine().await, 0);
    scenario.lab.kill_machine(0);
    scenario.next_instance(old.token).await;
    assert_eq!(scenario.machine().await, 2, "m2 reported that it could not");
    let events = scenario.lab.works(&["events", "--for", &format!("server/{NAME}")]);
    assert!(events.contains("m2 cannot take over") && !events.contains("no disk here"), "{events}");
    assert!(scenario.lab.works(&["server", "logs", NAME, "--machine", "m2"]).contains("no disk here"));
    assert_eq!(scenario.stamps.exclusive().len(), 2);
}

mod timed {
    use super::*;

    #[tokio::test]
    async fn failover_target_is_prepared_before_the_session_expires() {
        let Some(mut scenario) = Scenario::planned(one_voter().short_ttl()).await else { return };
        let hook = scenario.hook("");
        scenario.apply(&[], &scenario.on_every_machine(&hook));
        let old = scenario.next_instance(0).await;
        assert_eq!(scenario.machine().await, 0);

        let killed = boot_ns();
        scenario.lab.kill_machine(0);
        let hook_output = scenario.wait_for_hook().await;
        let token = old.token;
        assert_eq!(hook_output, format!("m2 {token} {NAME}:{token}:prepare prepare\n"), "once, on the next candidate");
        let new = scenario.next_instance(old.token).await;
        after("machine killed", killed, &new, TTL + GRACE_AND_START);
        assert_eq!(scenario.machine().await, 1, "the prepared machine");

        let history: Value =
            scenario.lab.get(&format!("/v1/servers/{NAME}/history")).await.expect("the history exists");
        let phases = history["items"][0]["phases"].as_array().expect("a list");
        let names: Vec<_> = phases.iter().filter_map(|phase| phase["name"].as_str()).collect();
        let at = |name: &str| {
            names.iter().position(|candidate| *candidate == name).unwrap_or_else(|| panic!("{name}: {history}"))
        };
        assert!(at("suspect") < at("prepared") && at("prepared") < at("expired"), "{names:?}");
        assert_eq!(scenario.stamps.exclusive().len(), 2);
    }
}
