//! The operator is told when a fence proves less than it seems to.

use std::fs;

use leaseward::{Agent, AgentConfig, Cluster, MachineName};
use leaseward_tests::{Lab, Plan, WAIT_MAX, binary, eventually, free_port};
use serde_json::{Value, json};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fence_hook_without_success_codes_gets_a_warning() {
    let lab = Lab::start(Plan { voters: 1, machines: 1, ..Plan::default() }).await;
    let (file, mut pids) = (lab.dir().join("db.toml"), Vec::new());
    for (key, warns) in [("", true), ("success_codes = [0]", false)] {
        fs::write(&file, format!("command = ['/bin/sleep', '600']\n[hooks.fence]\ncommand = ['/bin/true']\n{key}"))
            .expect("written");
        let (code, _, notes) = lab.run(&["server", "apply", "-f", file.to_str().expect("text")]);
        assert_eq!((code, notes.contains("exit code 4")), (Some(0), warns), "{notes}");
        assert_eq!(lab.works(&["status"]).contains("exit code 4"), warns);
        pids.push(lab.works(&["server", "get", "db", "-o", "field=.pid"]));
    }
    assert_eq!(pids[0], pids[1], "following the advice restarted the server");
    let server: Value = lab.get("/v1/servers/db").await.expect("it exists");
    assert_eq!(
        server["spec"]["hooks"]["fence"],
        json!({ "command": ["/bin/true"], "timeout": "1m", "success_codes": [0] })
    );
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
