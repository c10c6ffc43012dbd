//! The operator is told when a fence proves less than it seems to.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use leaseward::{Agent, AgentConfig, Cluster, MachineName};
use leaseward_tests::{Lab, Plan, WAIT_MAX, binary, eventually, free_port};
use serde_json::{Value, json};

fn apply(lab: &Lab, spec: &str) -> String {
    let file = lab.dir().join("db.toml");
    fs::write(&file, format!("command = ['/bin/sleep', '600']\n{spec}")).expect("written");
    let (code, _, notes) = lab.run(&["server", "apply", "-f", file.to_str().expect("text")]);
    assert_eq!(code, Some(0), "{notes}");
    notes
}

fn install(path: &Path, script: &str) {
    let new = path.with_added_extension("new");
    fs::write(&new, format!("#!/bin/sh\n{script}\n")).expect("written");
    fs::set_permissions(&new, fs::Permissions::from_mode(0o755)).expect("executable");
    fs::rename(new, path).expect("renamed");
}

/// Waits until `status` has a problem of this kind with this text or, without a text, none of this kind.
async fn until_problem(lab: &Lab, kind: &str, text: Option<&str>) {
    lab.until_some(&format!("{kind} is {text:?}"), async |lab| {
        let status = lab.status().await?;
        let mut problems = status["problems"].as_array()?.iter().filter(|problem| problem["kind"] == kind);
        match text {
            Some(text) => problems.any(|problem| problem["text"].as_str().is_some_and(|it| it.contains(text))),
            None => problems.next().is_none(),
        }
        .then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_or_failing_fence_hook_is_a_problem_with_its_error() {
    let mut lab = Lab::start(Plan { voters: 1, machines: 2, ..Plan::default() }).await;
    let spec = "candidates = ['m1', 'm2']\ngrace = '1s'\nhooks.mount.command = ['/bin/true']";
    assert!(apply(&lab, spec).contains("`grace` does not let server db fail over"));
    until_problem(&lab, "fence_missing", Some("set `machine.watchdog` on m1 and 1 other machine")).await;
    assert_eq!(lab.run(&["status"]).0, Some(1));

    // The hook is not installed yet, and then its check fails for one machine.
    let (hook, check, ran) = (lab.dir().join("fence"), lab.dir().join("fence.check"), lab.dir().join("ran"));
    apply(&lab, &format!("{spec}\nhooks.fence.command = [{hook:?}]"));
    until_problem(&lab, "fence_hook_failing", Some("fence not found")).await;
    until_problem(&lab, "fence_missing", None).await;
    install(&check, "[ $LEASEWARD_MACHINE = m1 ] || { echo wrong password; exit 1; }");
    install(&hook, &format!("touch {ran:?}; echo the switch does not respond; exit 4"));
    until_problem(&lab, "fence_hook_failing", Some("wrong password")).await;
    let file = lab.dir().join("db.toml");
    let (code, report, _) = lab.run(&["machine", "check", "-f", file.to_str().expect("text")]);
    assert!(code == Some(1) && report.contains("can cut off m1") && report.contains("cannot cut off m2"), "{report}");
    fs::remove_file(check).expect("removed");
    until_problem(&lab, "fence_hook_failing", None).await;
    assert!(!ran.exists(), "a check ran the hook");

    // Neither exit code 4 nor the grace period proves anything.
    lab.kill_machine(0);
    until_problem(&lab, "fence_hook_failing", Some("the switch does not respond")).await;
    assert!(lab.works(&["explain", "server/db"]).contains("the switch does not respond"));
    let events: Value = lab.get("/v1/events?kinds=server").await.expect("events");
    assert!(!events.to_string().contains("the switch does not respond"), "{events}");
    let server: Value = lab.get("/v1/servers/db").await.expect("it exists");
    assert_eq!(
        (&server["phase"], &server["spec"]["hooks"]["mount"]["success_codes"]),
        (&json!("fencing"), &json!([0]))
    );

    install(&hook, "true");
    until_problem(&lab, "fence_hook_failing", None).await;
    until_problem(&lab, "server_down", None).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn regular_file_does_not_count_as_a_watchdog() {
    let dir = tempfile::tempdir().expect("a directory");
    let address = ([127, 0, 0, 1], free_port()).into();
    let cluster = Cluster::builder().data_dir(dir.path().join("n1")).listen(address).start().await.expect("it starts");
    let (name, file) = (MachineName::new("m1").expect("a name"), dir.path().join("watchdog"));
    fs::write(&file, "").expect("written");
    let mut config = AgentConfig::new(name.clone(), dir.path().join("m1"), binary());
    config.watchdog = Some((file, WAIT_MAX));
    let (agent, adopted) = Agent::open(config, cluster.client().clone()).await.expect("it opens");
    tokio::spawn(agent.run(adopted, Default::default()));
    let published = cluster.voter().expect("embedded").replica().published();
    let watchdog = || published.borrow().state.machine(&name).map(|machine| machine.profile.watchdog_ms);
    eventually("the machine connects", async || watchdog().is_some()).await;
    assert_eq!(watchdog(), Some(None));
    cluster.voter().expect("embedded").stop().await;
}
