//! Servers that are ordered by `after` and placed by `with`.

use std::fs;

use leaseward_tests::{Lab, Plan};

/// Applies a server that logs its start and stop. `start` and `stop` delay them, so that a wrong order would show.
fn apply(lab: &Lab, name: &str, start: f32, stop: f32, keys: &str) {
    let spec = format!(
        r#"command = ["/bin/sh", "-c", """
trap 'rm up-$LEASEWARD_TOKEN; sleep {stop}; echo -{name} >>order; exit' TERM
sleep {start}; echo +{name}@$LEASEWARD_MACHINE >>order; touch up-$LEASEWARD_TOKEN; sleep 600 & wait"""]
cwd = {dir:?}
check = {{ type = "command", command = ["/bin/sh", "-c", 'test -e {dir:?}/up-$LEASEWARD_TOKEN'] }}
{keys}"#,
        dir = lab.dir()
    );
    let file = lab.dir().join(format!("{name}.toml"));
    fs::write(&file, spec).expect("written");
    lab.works(&["server", "apply", "-f", &file.to_string_lossy()]);
}

async fn expect(lab: &Lab, expected: &str) {
    let path = lab.dir().join("order");
    let read = async |_: &Lab| fs::read_to_string(&path).ok().filter(|log| log.len() > expected.len());
    assert_eq!(lab.until_some(expected, read).await.trim().replace('\n', " "), expected);
    fs::remove_file(path).expect("removed");
    if expected.contains("+web") {
        lab.works(&["server", "start", "web"]);
    }
}

#[tokio::test]
async fn group_stops_starts_moves_and_fails_over_in_order() {
    let mut lab = Lab::start(Plan { voters: 1, machines: 2, ..Plan::default() }).await;
    apply(&lab, "db", 0.2, 0.0, "candidates = ['m1', 'm2']\ngrace = '200ms'");
    apply(&lab, "web", 0.0, 0.2, "after = ['db']\nwith = 'db'\ngrace = '200ms'");
    expect(&lab, "+db@m1 +web@m1").await;
    lab.works(&["server", "stop", "db"]);
    expect(&lab, "-web -db").await;
    assert!(lab.works(&["explain", "server/web"]).contains("waiting for db to run first"));
    assert!(lab.run(&["server", "rm", "db"]).2.contains("server/web names it"));
    lab.works(&["server", "start", "db"]);
    expect(&lab, "+db@m1 +web@m1").await;
    lab.works(&["server", "move", "web", "--to", "m2"]);
    expect(&lab, "-web -db +db@m2 +web@m2").await;
    lab.works(&["machine", "drain", "m2", "-m", "repair"]);
    expect(&lab, "-web -db +db@m1 +web@m1").await;
    lab.works(&["machine", "resume", "m2"]);
    lab.kill_machine(0);
    expect(&lab, "+db@m2 +web@m2").await;

    // The agent restarts a changed server on its own, so the dependent follows it.
    apply(&lab, "db", 0.3, 0.0, "candidates = ['m1', 'm2']\ngrace = '200ms'");
    let read =
        async |lab: &Lab| fs::read_to_string(lab.dir().join("order")).ok().filter(|log| log.ends_with("+web@m2\n"));
    assert!(lab.until_some("web restarts", read).await.contains("+db@m2"));
}

#[tokio::test]
async fn per_machine_server_is_operated_by_its_name() {
    let lab = Lab::start(Plan { voters: 1, machines: 2, ..Plan::default() }).await;
    let file = lab.dir().join("proxy.toml").to_string_lossy().into_owned();
    let write = |script: &str| {
        let spec = format!("per_machine = true\nreload = ['/bin/true']\ncommand = ['/bin/sh', '-c', '{script}']");
        fs::write(&file, spec).expect("written");
    };
    write("echo hello; exec sleep 600");
    lab.works(&["server", "apply", "-f", &file]);
    assert!(lab.works(&["server", "ls"]).contains("2 instances"));
    let logs = async |lab: &Lab| lab.works(&["server", "logs", "proxy"]).find("m2: hello");
    lab.until_some("the logs of an instance", logs).await;
    lab.works(&["server", "reload", "proxy"]);
    lab.works(&["machine", "drain", "m2", "-m", "repair"]);
    assert!(!lab.run(&["status"]).1.contains("server proxy"));
    lab.works(&["machine", "resume", "m2"]);
    lab.works(&["wait", "server/proxy.m2=running"]);
    write("exit 3");
    assert!(lab.run(&["server", "apply", "-f", &file]).2.contains("because proxy.m1 failed"));
    assert!(lab.run(&["status"]).1.contains("the rollout of server proxy is halted"));
    assert!(lab.works(&["explain", "server/proxy"]).contains("version 1, to be updated; running"));
    assert!(lab.run(&["server", "restart", "proxy"]).2.contains("because proxy.m1 failed"));
    lab.works(&["server", "stop", "proxy"]);
    lab.works(&["server", "rm", "proxy"]);
}
