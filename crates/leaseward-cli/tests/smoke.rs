//! The product's main jobs with real processes: the demo, a lost leader, a failover, a publish and a key.
//!
//! These tests are part of the README's suite, so they need no root and no program beyond a minimal Debian system.

#[path = "support/stage.rs"]
mod stage;

use std::fs;
use std::path::Path;
use std::process::Command;

use stage::Stage;

/// Returns the number of processes whose command line contains `text`.
fn processes_with(text: &str) -> usize {
    let processes = fs::read_dir("/proc").expect("/proc is mounted").flatten();
    let command_lines = processes.filter_map(|process| fs::read(process.path().join("cmdline")).ok());
    command_lines.filter(|line| String::from_utf8_lossy(line).contains(text)).count()
}

#[test]
fn dev_runs_the_demo_and_leaves_nothing_behind() {
    let home = tempfile::tempdir().expect("a directory");
    let mut demo = Command::new("timeout");
    demo.args(["120", env!("CARGO_BIN_EXE_leaseward"), "dev", "--exit-after-demo"]);
    let output = demo.env("HOME", home.path()).env_remove("XDG_CONFIG_HOME").output().expect("the demo starts");
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{printed}\n{}", String::from_utf8_lossy(&output.stderr));

    for part in [
        "3 voters",
        "config set `demo` v1 published",
        "server `hello` on m",
        "The demo now kills m",
        "not renewed in time",
        "out of service for",
        "/console/\n",
        "/console/#/failover",
        "`demo` v2 published",
        "the page shows: \"config set demo: version two\"",
        "is back and has `demo` v2 (version two)",
    ] {
        assert!(printed.contains(part), "the demo did not print {part:?}:\n{printed}");
    }

    let (_, dir) = printed.lines().next().and_then(|line| line.split_once("state in ")).expect("the state directory");
    assert!(!Path::new(dir).exists(), "{dir} still exists");
    assert_eq!(processes_with(dir), 0, "processes of the demo still run");
}

#[test]
fn lease_survives_a_killed_leader_and_tokens_keep_growing() {
    let stage = Stage::start();
    let acquire = |lease: &str| {
        let token = stage.works(&format!("leaseward lease acquire {lease} --holder ann --ttl 1h -o field=.token"));
        token.parse::<u64>().expect("a token")
    };
    let before = acquire("before");
    let leader = stage.works("leaseward wait cluster=healthy >&2 && leaseward status -o field=.leader");

    stage.kill(&leader);

    assert!(acquire("after") > before);
    assert_ne!(stage.works("leaseward api GET /v1/cluster -o field=.leader"), leader);
    assert_eq!(stage.works("leaseward lease get before -o field=.token"), before.to_string());
    let refused = stage.run("leaseward lease acquire before --holder bob");
    assert!(String::from_utf8_lossy(&refused.stderr).contains("LW0202"), "{refused:?}");
}

#[test]
fn server_ends_on_a_lost_machine_before_it_starts_on_the_next() {
    let stage = Stage::start();
    // Without namespaces, a server needs the same settings as that of the demo.
    let is_unfenced = leaseward_node::fence::namespaces_forbidden().is_some();
    let fence = if is_unfenced { "requires_fence = 'F0'\ngrace = '2s'" } else { "" };
    // An instance holds a file lock for as long as it lives, so the next one can tell whether they overlap.
    let dir = stage.data("");
    let spec = format!(
        "candidates = ['m1', 'm2']\ncwd = {dir:?}\n{fence}\ncommand = ['sh', '-c', \
         'exec 9>lock; flock -n 9 || echo overlap >>starts; echo $LEASEWARD_MACHINE >>starts; exec sleep 600']"
    );
    fs::write(dir.join("web.toml"), spec).expect("the spec is written");
    let started_on = |machine: &str| {
        stage.works(&format!("until grep -qs {machine} {}/starts; do sleep 0.1; done", dir.display()));
        stage.works("leaseward server get web -o field=.token").parse::<u64>().expect("a token")
    };
    stage.works(&format!("leaseward server apply -f {}/web.toml", dir.display()));
    let first = started_on("m1");

    // The server outlives its agent, until the fence ends it.
    stage.kill("m1");

    assert!(started_on("m2") > first);
    assert_eq!(fs::read_to_string(dir.join("starts")).expect("the record of starts"), "m1\nm2\n");
}

#[test]
fn published_version_and_its_rollback_reach_every_disk() {
    let stage = Stage::start();
    let assert_everywhere = |expected: &str| {
        for machine in ["m1", "m2", "m3"] {
            let file = stage.data(machine).join("agent/config/app/limits.toml");
            assert_eq!(fs::read_to_string(file).expect("the file"), expected, "on {machine}");
        }
    };

    stage.works("leaseward config publish app --from etc/app");
    assert_everywhere("max_sessions = 500\n");

    stage.works("echo 'max_sessions = 9' >etc/app/limits.toml && leaseward config publish app --from etc/app");
    assert_everywhere("max_sessions = 9\n");

    stage.works("leaseward config rollback app --to 1");
    assert_everywhere("max_sessions = 500\n");
}

#[test]
fn key_is_stored_replaced_and_removed() {
    let stage = Stage::start();
    for value in ["blue", "green"] {
        stage.works(&format!("leaseward kv put /app/mode {value}"));
        assert_eq!(stage.works("leaseward kv get /app/mode"), value);
    }

    stage.works("leaseward kv rm /app/mode");
    assert_eq!(stage.run("leaseward kv get /app/mode").status.code(), Some(3));
}
