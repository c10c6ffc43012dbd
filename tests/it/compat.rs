//! What the baseline release stored and accepted (`tests/compat/baseline`) still works.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use leaseward::Cluster;
use leaseward_tests::{Lab, PATIENCE, Plan, binary, eventually};
use serde_json::Value;

fn recorded(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("compat/baseline").join(name)
}

fn output(command: &mut Command) -> String {
    let output = command.output().expect("it starts");
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8(output.stdout).expect("text")
}

fn unpack(archive: &str, dir: &Path) {
    fs::remove_dir_all(dir).expect("removed");
    fs::create_dir(dir).expect("created");
    output(Command::new("tar").args(["--no-same-owner", "-xpzf"]).arg(recorded(archive)).current_dir(dir));
}

/// Checks that each `SUBJECT: NAME…` line of a list names only what `current` returns for the subject.
fn check_list(list: &str, current: impl Fn(&str) -> Vec<String>) {
    let text = fs::read_to_string(recorded(list)).expect("readable");
    assert!(text.lines().count() > 90);
    for (subject, names) in text.lines().map(|line| line.rsplit_once(':').expect("a subject")) {
        let current = current(subject);
        for name in names.split_whitespace() {
            assert!(current.iter().any(|known| known == name), "`{subject}` has lost {name}");
        }
    }
}

#[test]
fn released_commands_flags_and_variables_exist() {
    check_list("cli.txt", |command| {
        let help = output(Command::new(binary()).args(command.split_whitespace()).arg("--help"));
        let options = help.lines().filter(|line| line.trim_start().starts_with('-') || line.contains("[env: "));
        options.flat_map(|line| line.split([' ', ',', '=', '[', ']', '.'])).map(str::to_owned).collect()
    });
}

#[test]
fn released_routes_parameters_and_keys_exist() {
    let document = leaseward_http::document();
    check_list("http.txt", |subject| match subject.split_once(' ').expect("two words") {
        ("schema", name) => {
            let schema = document["components"]["schemas"].get(name).expect(subject);
            schema["properties"].as_object().into_iter().flat_map(|keys| keys.keys().cloned()).collect()
        }
        (method, path) => {
            let parameters = document["paths"][path].get(method).expect(subject)["parameters"].as_array();
            parameters.into_iter().flatten().filter_map(|one| Some(one["name"].as_str()?.to_owned())).collect()
        }
    });
}

#[test]
fn released_settings_are_accepted() {
    for (command, file) in [("agent", "settings.toml"), ("remote run", "remote.toml")] {
        let said =
            output(Command::new(binary()).args(command.split(' ')).args(["--check", "--config"]).arg(recorded(file)));
        assert!(said.contains("valid"), "{said}");
    }
}

fn field(lab: &Lab, command: &str, path: &str) -> String {
    let line = format!("{command} -o field={path}");
    lab.works(&line.split(' ').collect::<Vec<_>>()).trim().to_owned()
}

/// Returns a stopped lab with the recorded directories.
async fn recorded_lab() -> Lab {
    let mut lab = Lab::start(Plan { voters: 1, machines: 1, ttl: "3s", ..Plan::default() }).await;
    lab.kill_machine(0);
    lab.kill_voter(0);
    unpack("voter.tar.gz", &lab.voter_data(0));
    unpack("member.tar.gz", &lab.dir().join("m1"));
    lab
}

async fn start_and_check_data(lab: &mut Lab) {
    lab.start_voter(0);
    lab.start_machine(0);
    lab.leader().await;
    assert_eq!(field(lab, "server get filler", ".version"), "40");
    assert_eq!(field(lab, "policy get", ".concurrent_starts"), "5");
    let numbers: String = (1..=5000).map(|number| format!("{number}\n")).collect();
    for (version, text) in [("1", "one\n"), ("2", "two\n")] {
        let to = lab.dir().join(version);
        lab.works(&["config", "pull", "app", "--version", version, "--to", to.to_str().expect("text")]);
        assert_eq!(
            ["app.conf", "numbers"].map(|name| fs::read_to_string(to.join(name)).expect("pulled")),
            [text, &numbers]
        );
    }
    lab.works(&["config", "rollback", "app", "--to", "1", "--no-wait"]);
    let live = lab.set_dir(0, "app").join("app.conf");
    eventually("the member switches", async || fs::read(&live).is_ok_and(|text| text == b"one\n")).await;
    // Its `pre_start` hook exits with 4.
    lab.works(&["server", "start", "web", "--timeout", "60s"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn released_directories_open_and_keep_their_defaults() {
    for keeps_state_store in [true, false] {
        let mut lab = recorded_lab().await;
        if !keeps_state_store {
            // The state then comes from the snapshot and the log.
            fs::remove_dir_all(lab.voter_data(0).join("state")).expect("removed");
        }
        start_and_check_data(&mut lab).await;
        assert_eq!(field(&lab, "lease get before-snapshot", ".holder"), "first");
        assert_eq!(field(&lab, "lease get after-snapshot", ".holder"), "second");
        lab.works(&["node", "upgrade", "--finish"]);
        assert_eq!(field(&lab, "policy get", ".voters_min"), "1");
        assert!(lab.run(&["status"]).1.contains("access is open: any local user"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn released_backup_is_restored() {
    let mut lab = recorded_lab().await;
    let (file, data) = (lab.dir().join("backup.lwb"), lab.voter_data(0));
    fs::copy(recorded("backup.lwb"), &file).expect("copied");
    fs::remove_dir_all(&data).expect("removed");
    output(lab.command(&["backup", "restore"]).arg(file).arg("--to").arg(data));
    start_and_check_data(&mut lab).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn running_cluster_is_upgraded_without_restarting_a_server() {
    let Some(released) = std::env::var_os("LEASEWARD_BASELINE_BIN").map(PathBuf::from) else {
        return println!("left out: it needs the baseline's binary: cargo xtask upgrade");
    };
    let mut lab = Lab::start(Plan { machines: 2, ttl: "10s", binary: Some(released.clone()), ..Plan::default() }).await;
    let tree = lab.dir().join("tree");
    fs::create_dir(&tree).expect("created");
    let spec = tree.join("web.toml");
    fs::write(&spec, "command = ['/bin/sleep', '600']\ncandidates = ['m1', 'm2']").expect("written");
    output(lab.command(&["server", "apply", "-f"]).arg(spec));
    let lease = Cluster::with_client(lab.client())
        .lease("job")
        .expect("a name")
        .ttl(PATIENCE / 6)
        .acquire()
        .await
        .expect("granted");
    let instance =
        |lab: &Lab| (lab.shims(0), field(lab, "server get web", ".pid"), field(lab, "server get web", ".token"));
    let before = instance(&lab);
    let check = |lab: &Lab, step: &str| {
        fs::write(tree.join("step"), step).expect("written");
        output(lab.command(&["config", "publish", "app", "--yes", "--timeout", "60s", "--from"]).arg(&tree));
        for member in 0..2 {
            assert_eq!(fs::read_to_string(lab.set_dir(member, "app").join("step")).expect("synced"), step);
        }
        assert_eq!((instance(lab), lease.check()), (before.clone(), Ok(())), "{step}");
    };
    check(&lab, "released");

    // One member goes first and the other last, so that each release works with voters of the other.
    lab.set_binary(binary());
    lab.stop_agent(0).await;
    lab.start_machine(0);
    check(&lab, "m1");
    for voter in 0..3 {
        lab.kill_voter(voter);
        lab.start_voter(voter);
        lab.until_some("the voter serves again", async |lab| lab.get_at(voter, "/v1/leases/job").await).await;
        check(&lab, &format!("voter {voter}"));
    }
    lab.works(&["node", "upgrade", "--finish"]);
    check(&lab, "finished");
    lab.stop_agent(1).await;
    lab.start_machine(1);
    check(&lab, "m2");

    // The released shim outlives the deadline that its own agent set.
    let mut standing = lease.standing();
    let renewals = standing.borrow().renewals;
    tokio::time::timeout(PATIENCE, standing.wait_for(|now| now.renewals > renewals + 4))
        .await
        .expect("in time")
        .expect("renewed");
    lab.set_binary(released);
    check(&lab, "released command line");
    let status: Value = lab.status().await.expect("a status");
    assert!(status["health"] == "ok" && status["warnings"].to_string().contains("voters_min=3"), "{status}");

    lab.set_binary(binary());
    crate::tls::migration::migrate(&lab, lease).await;
    lab.works(&["server", "move", "web", "--to", "m2"]);
}
