//! Config set operations with real processes: rollouts, drift, and members that join and leave.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use leaseward_tests::{Lab, Plan, eventually};
use serde_json::{Value, json};

/// Starts one voter, and a machine for each of these settings.
pub(crate) async fn lab(settings: &[String]) -> Lab {
    lab_with(1, settings).await
}

/// The same with three voters, for a test in which a voter fails or content passes between voters.
pub(crate) async fn replicated_lab(settings: &[String]) -> Lab {
    lab_with(3, settings).await
}

async fn lab_with(voters: usize, settings: &[String]) -> Lab {
    Lab::start(Plan { voters, machines: settings.len(), machine_settings: settings.to_vec(), ..Plan::default() }).await
}

pub(crate) fn published(lab: &Lab, set: &str, files: &[(&str, &str)]) -> u64 {
    let temp = tempfile::tempdir().expect("a directory");
    for (path, text) in files {
        let path = temp.path().join(path);
        fs::create_dir_all(path.parent().expect("it has one")).expect("a directory");
        fs::write(path, text).expect("written");
    }
    let from = temp.path().to_str().expect("text");
    let stdout = lab.works(&["config", "publish", set, "--from", from, "-o", "json", "--no-wait"]);
    serde_json::from_str::<Value>(&stdout).expect("JSON")["version"].as_u64().expect("a number")
}

fn live_file(lab: &Lab, machine: usize, set: &str, path: &str) -> String {
    fs::read_to_string(lab.set_dir(machine, set).join(path)).unwrap_or_default()
}

/// Returns each member's phase and version.
pub(crate) async fn members(lab: &Lab, set: &str) -> Option<BTreeMap<String, (String, u64)>> {
    let list = lab.list_at(0, &format!("/v1/configs/{set}/members?consistency=linearizable")).await?;
    let member = |member: &Value| {
        let text = |key: &str| member[key].as_str().map(str::to_owned);
        Some((text("machine")?, (text("phase")?, member["applied"].as_u64()?)))
    };
    list.iter().map(member).collect()
}

async fn set(lab: &Lab, set: &str) -> Option<Value> {
    lab.get_at(0, &format!("/v1/configs/{set}?consistency=linearizable")).await
}

pub(crate) fn all_at(phase: &str, version: u64, machines: usize) -> BTreeMap<String, (String, u64)> {
    (1..=machines).map(|machine| (format!("m{machine}"), (phase.to_owned(), version))).collect()
}

#[tokio::test]
async fn a_staged_first_version_that_one_member_refuses_is_live_nowhere() {
    let lab = lab(&[String::new(), String::new()]).await;
    let check = "check.command=[\"sh\", \"-c\", \"! grep -q bad {tree}/app.conf || [ $LEASEWARD_TARGET != ONE ]\"]";
    let check = check.replace("ONE", lab.set_dir(1, "app").to_str().expect("text"));
    lab.works(&["config", "policy", "app", &check, "rollout.staged=true", "rollout.roll_back=true"]);
    let (_, _, message) = lab.run(&["config", "put", "app", "app.conf", "--text", "bad"]);
    assert!(message.contains("v1 is halted") && !message.contains("abort"), "{message}");
    assert!(!lab.set_dir(0, "app").exists() && !lab.set_dir(1, "app").exists());
    let (_, _, message) = lab.run(&["config", "rollout", "app", "abort"]);
    assert!(message.contains("no version to roll back to"), "{message}");
    lab.works(&["config", "put", "app", "app.conf", "--text", "good"]);
    assert_eq!([live_file(&lab, 0, "app", "app.conf"), live_file(&lab, 1, "app", "app.conf")], ["good"; 2]);

    // A publisher is warned before it overwrites drifted files.
    fs::write(lab.set_dir(1, "app").join("app.conf"), "by hand").expect("written");
    let phase = async |lab: &Lab| Some(members(lab, "app").await?["m2"].0.clone());
    lab.until("it is seen", phase, "drifted".into()).await;
    let from = tempfile::tempdir().expect("a directory");
    fs::write(from.path().join("app.conf"), "better").expect("written");
    let from = from.path().to_str().expect("text");
    let (_, _, stderr) = lab.run(&["config", "publish", "app", "--from", from, "--dry-run"]);
    assert!(stderr.contains("This overwrites local changes on m2"), "{stderr}");
}

#[tokio::test]
async fn bad_version_stops_at_its_canary_and_is_rolled_back_automatically() {
    let lab = replicated_lab(&["labels = { role = \"canary\" }".into(), String::new(), String::new()]).await;
    let check = "check.command=[\"sh\", \"-c\", \"! grep -q bad {tree}/app.conf\"]";
    lab.works(&[
        "config",
        "policy",
        "app",
        check,
        "rollout.canaries=1",
        "rollout.roll_back=true",
        "rollout.max_unavailable=1",
        "rollout.canary_labels={ role = \"canary\" }",
    ]);
    assert_eq!(published(&lab, "app", &[("app.conf", "good 1")]), 1);
    lab.until("every member has the first version", async |lab| members(lab, "app").await, all_at("applied", 1, 3))
        .await;

    assert_eq!(published(&lab, "app", &[("app.conf", "good 2")]), 2);
    lab.until("the second went round", async |lab| members(lab, "app").await, all_at("applied", 2, 3)).await;
    let events = lab.list_at(0, "/v1/events?kinds=config&prefix=app").await.unwrap_or_default();
    let steps: Vec<String> = events
        .iter()
        .filter(|event| event["data"]["change"] == "released" && event["data"]["version"] == 2)
        .map(|event| event["data"]["more"].to_string())
        .collect();
    assert_eq!(steps, ["[\"m1\"]", "[\"m2\"]", "[\"m3\"]"], "the canary, and then one after the other");

    assert_eq!(published(&lab, "app", &[("app.conf", "bad 3")]), 3);
    let rolled_back = async |lab: &Lab| Some((set(lab, "app").await?["version"].as_u64()?, members(lab, "app").await?));
    lab.until("every member is back at the second version, as the fourth", rolled_back, (4, all_at("applied", 4, 3)))
        .await;
    for machine in 0..3 {
        assert_eq!(live_file(&lab, machine, "app", "app.conf"), "good 2");
    }
    let events = lab.list_at(0, "/v1/events?kinds=config&prefix=app").await.unwrap_or_default();
    let refused = |event: &&Value| event["text"].as_str().is_some_and(|text| text.contains("rejected v3"));
    let rejecting: Vec<_> = events.iter().filter(refused).map(|event| event["data"]["machine"].to_string()).collect();
    assert_eq!(rejecting, ["\"m1\""], "only the canary ever had it");
    let history = lab.works(&["config", "history", "app"]);
    assert!(history.contains("back to v2: v3 refused by 1 of its members: m1 (LW0811"), "{history}");

    // Waiting for the published version does not succeed.
    for condition in ["config/app=synced", "config/app=synced@3"] {
        let (code, _, stderr) = lab.run(&["wait", condition, "--timeout", "30s"]);
        assert_eq!(code, Some(1), "{condition}: {stderr}");
        assert!(
            stderr.contains("LW0816") && stderr.contains("v3 was rolled back") && stderr.contains("m1 (LW0811"),
            "{stderr}"
        );
    }
    lab.works(&["wait", "config/app=synced@4", "--timeout", "30s"]);
    assert_eq!(published(&lab, "app", &[("app.conf", "good 5")]), 5);
    lab.works(&["wait", "config/app=synced", "--timeout", "30s"]);
    lab.works(&["config", "rollback", "app", "--to", "2"]);
    lab.works(&["wait", "config/app=synced", "--timeout", "30s"]);
    let (code, _, stderr) = lab.run(&["wait", "config/app=synced@5", "--timeout", "30s"]);
    assert!(code == Some(1) && stderr.contains("published v6, which restores earlier content"), "{code:?}: {stderr}");
}

#[tokio::test]
async fn bake_yields_to_an_operator_and_to_a_waiting_server() {
    let lab = lab(&[String::new(), String::new(), String::new()]).await;
    published(&lab, "app", &[("a", "1")]);
    lab.until("every member has the first version", async |lab| members(lab, "app").await, all_at("applied", 1, 3))
        .await;
    lab.works(&["config", "policy", "app", "rollout.max_unavailable=1", "rollout.bake=10m", "rollout.canaries=1"]);
    lab.works(&["config", "pin", "app", "--machine", "m3", "--version", "1", "-m", "old hardware"]);
    published(&lab, "app", &[("a", "2")]);
    let canary = async |lab: &Lab| Some(members(lab, "app").await?["m1"].clone());
    lab.until("the canary has the second", canary, ("applied".into(), 2)).await;
    lab.works(&["config", "rollout", "app", "halt"]);
    let (_, explained, _) = lab.run(&["explain", "config/app"]);
    assert!(explained.contains("halted: halted by") && explained.contains("rollout app resume"), "{explained}");
    let (_, output, _) = lab.run(&["config", "rollout", "app"]);
    assert!(output.contains("rollout of v2: released to 1 of 3"), "{output}");
    lab.works(&["config", "rollout", "app", "finish"]);
    let (_, _, stderr) = lab.run(&["config", "rollout", "app", "abort"]);
    assert!(stderr.contains("app has no rollout in progress"), "{stderr}");
    let names_cause = async |lab: &Lab| {
        Some(lab.run(&["wait", "config/typo=synced", "--timeout", "1s"]).2.contains("the set does not exist"))
    };
    lab.until("a wait for an unknown set names the cause", names_cause, true).await;
    let second = async |lab: &Lab| Some(members(lab, "app").await?["m2"].clone());
    lab.until("m2 has it, too", second, ("applied".into(), 2)).await;
    assert_eq!(live_file(&lab, 2, "app", "a"), "1", "a pinned member stays");
    lab.works(&["wait", "config/app=synced", "--timeout", "30s"]);
    lab.works(&["config", "unpin", "app", "--machine", "m3"]);
    lab.until("the unpinned member catches up", async |lab| members(lab, "app").await, all_at("applied", 2, 3)).await;

    server_does_not_wait_for_a_first_version_to_bake(&lab);
}

fn server_does_not_wait_for_a_first_version_to_bake(lab: &Lab) {
    lab.works(&["config", "policy", "first", "rollout.canaries=1", "rollout.bake=10m"]);
    published(lab, "first", &[("a", "1")]);
    let file = lab.dir().join("needs.toml");
    fs::write(&file, "command = [\"sleep\", \"1000\"]\ncandidates = [\"m3\"]\nconfig = [\"first\"]\n")
        .expect("written");
    lab.works(&["server", "apply", "-f", file.to_str().expect("text")]);
    assert_eq!([0, 1, 2].map(|machine| live_file(lab, machine, "first", "a")), ["1", "", "1"]);
}

#[tokio::test]
async fn rejection_by_a_staged_member_is_shown_until_an_operator_acts() {
    let lab = lab(&[String::new(), String::new()]).await;
    let second = lab.set_dir(1, "app");
    let script =
        format!("test $LEASEWARD_TARGET != {} || {{ echo no room here; exit 1; }} # {{tree}}", second.display());
    let check = format!("check.command=[\"sh\", \"-c\", \"{script}\"]");
    published(&lab, "app", &[("a", "1")]);
    lab.until("every member has the first version", async |lab| members(lab, "app").await, all_at("applied", 1, 2))
        .await;
    lab.works(&["config", "policy", "app", "rollout.staged=true", &check]);
    published(&lab, "app", &[("a", "2")]);
    let halted = async |lab: &Lab| Some(set(lab, "app").await?["rollout"]["halted"].is_string());
    lab.until("the rollout is halted", halted, true).await;
    // The member would report success within milliseconds of learning that. Meanwhile it completes another set.
    published(&lab, "other", &[("x", "x")]);
    lab.until("the members continue", async |lab| members(lab, "other").await, all_at("applied", 1, 2)).await;
    lab.until(
        "who takes it waits no more",
        async |lab| Some(members(lab, "app").await?["m1"].0.clone()),
        "applied".into(),
    )
    .await;
    let rollout = set(&lab, "app").await.expect("it is there")["rollout"].clone();
    assert_eq!(rollout["failed"], json!(["m2"]), "{rollout}");
    assert!(
        rollout["halted"]
            .as_str()
            .is_some_and(|message| message.contains("m2 (LW0811") && message.contains("no room here"))
    );
    assert_eq!(members(&lab, "app").await.expect("they are there")["m2"], ("rejected".into(), 1));
    let (_, monitor, _) = lab.run(&["config", "monitor", "app"]);
    let (_, explained, _) = lab.run(&["explain", "config/app"]);
    assert!(monitor.contains("no room here") && explained.contains("rejected v2: LW0811"), "{monitor}{explained}");
    assert_eq!([0, 1].map(|machine| live_file(&lab, machine, "app", "a")), ["1"; 2], "no member switched");
    // Resuming skips m2, which does not get the version again.
    lab.works(&["config", "rollout", "app", "resume"]);
    lab.until("the other one has it", async |lab| Some(live_file(lab, 0, "app", "a")), "2".into()).await;
}

#[tokio::test]
async fn drift_is_reported_and_then_repaired_or_adopted() {
    let lab = replicated_lab(&[String::new(), String::new()]).await;
    published(&lab, "app", &[("limits.toml", "max = 1\n"), ("conf.d/a", "a")]);
    lab.until("every member has it", async |lab| members(lab, "app").await, all_at("applied", 1, 2)).await;

    fs::write(lab.set_dir(1, "app").join("limits.toml"), "max = 2\n").expect("written");
    fs::write(lab.set_dir(1, "app").join("conf.d/b"), "b").expect("written");
    let private = lab.set_dir(1, "app").join("conf.d/private");
    fs::write(&private, "hush").expect("written");
    fs::set_permissions(&private, fs::Permissions::from_mode(0o600)).expect("changed");
    let drifted = async |lab: &Lab| Some(members(lab, "app").await?["m2"].0.clone());
    lab.until("it is seen", drifted, "drifted".into()).await;
    let both = async |lab: &Lab| {
        let (_, monitor, _) = lab.run(&["config", "monitor", "app"]);
        Some(monitor.contains("limits.toml (content") && monitor.contains("conf.d/b (extra"))
    };
    lab.until("the monitor names both", both, true).await;

    // The change is adopted, so every member gets it.
    lab.works(&["config", "publish", "app", "--from-member", "m2", "-m", "from m2"]);
    lab.until("every member has m2's files", async |lab| members(lab, "app").await, all_at("applied", 2, 2)).await;
    assert_eq!(
        (live_file(&lab, 0, "app", "limits.toml"), live_file(&lab, 0, "app", "conf.d/b")),
        ("max = 2\n".into(), "b".into())
    );
    let (code, diff, _) = lab.run(&["config", "diff", "app", "1", "2"]);
    assert_eq!(code, Some(1));
    assert!(
        diff.contains("M limits.toml") && diff.contains("-max = 1\n+max = 2\n") && diff.contains("A conf.d/b"),
        "{diff}"
    );
    assert!(diff.contains("A conf.d/private") && !diff.contains("hush"), "{diff}");

    // Another change is not: it is repaired on request, and automatically if the policy says so.
    fs::write(lab.set_dir(0, "app").join("limits.toml"), "max = 3\n").expect("written");
    let drifted = async |lab: &Lab| Some(members(lab, "app").await?["m1"].0.clone());
    lab.until("it is seen", drifted, "drifted".into()).await;
    lab.works(&["config", "sync", "app", "--machine", "m1"]);
    lab.until("the drift is repaired", async |lab| Some(live_file(lab, 0, "app", "limits.toml")), "max = 2\n".into())
        .await;
    lab.works(&["config", "policy", "app", "drift=repair"]);
    fs::remove_file(lab.set_dir(1, "app").join("conf.d/a")).expect("removed");
    lab.until("it is back", async |lab| Some(live_file(lab, 1, "app", "conf.d/a")), "a".into()).await;
    lab.works(&["config", "policy", "app", "drift=adopt"]);
    let adopted = async |lab: &Lab| {
        // The machine may not have the new drift policy yet, and may have repaired this change.
        if live_file(lab, 0, "app", "conf.d/a") != "adopted" {
            fs::write(lab.set_dir(0, "app").join("conf.d/a"), "adopted").expect("written");
        }
        Some(live_file(lab, 1, "app", "conf.d/a"))
    };
    lab.until("the drift is adopted automatically", adopted, "adopted".into()).await;
}

#[tokio::test]
async fn many_small_changes_are_one_version_and_no_update_is_lost() {
    let lab = replicated_lab(&[String::new()]).await;
    let batch = lab.dir().join("batch.ndjson");
    let lines: Vec<String> = (0..2000)
        .map(|i| json!({ "path": format!("users/{i}.toml"), "content": format!("id = {i}\n") }).to_string())
        .collect();
    fs::write(&batch, lines.join("\n")).expect("written");
    lab.works(&["config", "put", "users", "--batch", batch.to_str().expect("text"), "-m", "bulk"]);
    lab.until(
        "all of it is there",
        async |lab| Some(live_file(lab, 0, "users", "users/1999.toml")),
        "id = 1999\n".into(),
    )
    .await;
    assert_eq!(set(&lab, "users").await.expect("it is there")["version"], 1, "one version");

    lab.works(&["config", "put", "users", "users/7.toml", "--text", "id = seven\n", "--if-version", "1"]);
    let (code, _, stderr) = lab.run(&["config", "put", "users", "users/7.toml", "--text", "lost", "--if-version", "1"]);
    assert_eq!(code, Some(5), "{stderr}");
    assert!(stderr.contains("LW0412") && stderr.contains("v2"), "{stderr}");
    lab.works(&["config", "put", "users", "users/8.toml", "--remove"]);
    let (code, _, stderr) = lab.run(&["config", "put", "users", "../x", "--text", "x"]);
    assert!(code != Some(0) && stderr.contains("LW0106"), "{stderr}");
    let removed = async |lab: &Lab| {
        Some((live_file(lab, 0, "users", "users/7.toml"), live_file(lab, 0, "users", "users/8.toml")))
    };
    lab.until("the member follows", removed, ("id = seven\n".into(), String::new())).await;

    // Out and in again: the same tree, as a directory and as a tar file.
    let (dir, tar) = (lab.dir().join("out"), lab.dir().join("out.tar"));
    lab.works(&["config", "pull", "users", "--to", dir.to_str().expect("text")]);
    lab.works(&["config", "pull", "users", "--tar", tar.to_str().expect("text")]);
    lab.works(&["config", "verify", "users", "--dir", dir.to_str().expect("text")]);
    lab.works(&["config", "publish", "again", "--tar", tar.to_str().expect("text")]);
    lab.works(&["config", "verify", "again", "--dir", dir.to_str().expect("text")]);
    fs::write(dir.join("users/9.toml"), "by hand").expect("written");
    let (code, stdout, _) = lab.run(&["config", "verify", "users", "--dir", dir.to_str().expect("text")]);
    assert_eq!((code, stdout.trim()), (Some(1), "content  users/9.toml"));
    // Files that programs write are not drift, so they are not a difference either.
    let _socket = std::os::unix::net::UnixListener::bind(dir.join("s.sock")).expect("bound");
    lab.works(&["config", "policy", "users", "ignore=[\"*.sock\", \"users/9.toml\"]"]);
    let (code, _, note) = lab.run(&["config", "verify", "users", "--dir", dir.to_str().expect("text")]);
    assert!(code == Some(0) && note.contains("not compared: *.sock, users/9.toml"), "{note}");
}

#[tokio::test]
async fn a_secret_is_read_by_its_members_alone() {
    let keys = tempfile::tempdir().expect("a directory");
    let key = keys.path().join("app.key");
    let created = Command::new(leaseward_tests::binary())
        .args(["config", "key", key.to_str().expect("text"), "--create"])
        .output()
        .expect("it runs");
    let fingerprint = String::from_utf8_lossy(&created.stdout).trim().to_owned();
    let lab = replicated_lab(&[format!("keys = [\"{}\"]", key.display()), String::new()]).await;
    lab.works(&["config", "policy", "vault", &format!("key=\"{fingerprint}\"")]);
    let plain = lab.dir().join("plain");
    fs::create_dir(&plain).expect("a directory");
    fs::write(plain.join("db.conf"), "password = hunter2\n").expect("written");
    let from = plain.to_str().expect("text");
    let publish = ["config", "publish", "vault", "--from", from, "--key", key.to_str().expect("text")];
    let (code, _, stderr) = lab.run(&publish);
    assert!(
        code == Some(1) && stderr.contains("LW0817") && stderr.contains("m2: "),
        "who cannot read it refused it: {stderr}"
    );
    lab.until(
        "its member reads it",
        async |lab| Some(live_file(lab, 0, "vault", "db.conf")),
        "password = hunter2\n".into(),
    )
    .await;
    let refused = async |lab: &Lab| Some(members(lab, "vault").await?["m2"].0.clone());
    lab.until("another one cannot", refused, "rejected".into()).await;
    let (_, monitor, _) = lab.run(&["config", "monitor", "vault"]);
    assert!(monitor.contains(&format!("the key {fingerprint} is not on this machine")), "{monitor}");
    let (code, _, stderr) = lab.run(&["config", "get", "vault", "db.conf"]);
    assert!(code != Some(0) && stderr.contains("encrypted"), "{stderr}");
    let decrypted = lab.works(&["config", "get", "vault", "db.conf", "--key", key.to_str().expect("text")]);
    assert_eq!(decrypted, "password = hunter2\n");
    // A missing or wrong key is reported before anything is sent or stored.
    let (code, _, stderr) = lab.run(&["config", "publish", "vault", "--from", from]);
    assert!(code != Some(0) && stderr.contains("LW0101") && stderr.contains("--key"), "{stderr}");
    let (code, _, stderr) = lab.run(&["config", "put", "vault", "db.conf", "--text", "password = hunter2"]);
    assert!(code != Some(0) && stderr.contains("LW0101") && stderr.contains(&fingerprint), "{stderr}");
    let changes = json!({ "changes": [{ "path": "new.conf", "content": "password = hunter2" }] }).to_string();
    let (code, _, stderr) = lab.run(&["api", "POST", "/v1/configs/vault/changes", &changes]);
    assert!(code != Some(0) && stderr.contains("LW0101"), "{stderr}");
    let other = keys.path().join("other.key");
    lab.works(&["config", "key", other.to_str().expect("text"), "--create"]);
    let (code, _, stderr) =
        lab.run(&["config", "publish", "vault", "--from", from, "--key", other.to_str().expect("text")]);
    assert!(code != Some(0) && stderr.contains(&fingerprint), "{stderr}");
    for plaintext_command in [["publish", "open", "--from", from], ["put", "open", "db.conf", "--text"]] {
        let mut args = [&["config"], &plaintext_command[..]].concat();
        if plaintext_command[0] == "put" {
            args.push("hunter2");
        }
        let (code, _, stderr) = lab.run(&[&args[..], &["--key", key.to_str().expect("text")]].concat());
        assert!(code != Some(0) && stderr.contains("config policy open"), "no member could read it: {stderr}");
    }
    let put =
        ["config", "put", "vault", "new.conf", "--text", "hunter2", "--no-wait", "--key", key.to_str().expect("text")];
    lab.works(&put);
    lab.until(
        "and one file can be put, too",
        async |lab| Some(live_file(lab, 0, "vault", "new.conf")),
        "hunter2".into(),
    )
    .await;
    assert_eq!(set(&lab, "vault").await.expect("it is there")["version"], 2, "nothing else was published");
    // With the key, copies can be compared and files edited, and their content is not printed.
    let (copy, key) = (keys.path().join("copy"), key.to_str().expect("text"));
    let copy = copy.to_str().expect("text");
    lab.works(&["config", "pull", "vault", "--to", copy, "--key", key]);
    lab.works(&["config", "verify", "vault", "--dir", copy, "--key", key]);
    let tar = format!("{copy}.tar");
    lab.works(&["config", "pull", "vault", "--tar", &tar, "--key", key]);
    assert_eq!(fs::metadata(&tar).expect("it is there").permissions().mode() & 0o077, 0);
    fs::write(keys.path().join("copy/db.conf"), "password = hunter1\n").expect("written");
    let (code, output, _) = lab.run(&["config", "verify", "vault", "--dir", copy, "--key", key]);
    assert!(code == Some(1) && output.contains("content  db.conf"), "{output}");
    let mut edited = lab.command(&["config", "edit", "vault", "db.conf", "--yes", "--key", key]);
    let edited = edited.env("VISUAL", "").env("EDITOR", "sed -i s/password/word/").output().expect("it runs");
    let output = [edited.stdout, edited.stderr].map(|output| String::from_utf8_lossy(&output).into_owned()).concat();
    assert!(output.contains("db.conf changed (encrypted") && !output.contains("hunter"), "{output}");
    lab.until("it is edited", async |lab| Some(live_file(lab, 0, "vault", "db.conf")), "word = hunter2\n".into()).await;
    // Without the key it comes out encrypted, and is not encrypted once more.
    lab.works(&["config", "pull", "vault", "--to", &format!("{copy}.sealed")]);
    let republish = |set, key: &[&str]| {
        lab.run(&[&["config", "publish", set, "--no-wait", "--from", &format!("{copy}.sealed")], key].concat())
    };
    assert!(republish("open", &[]).2.contains("these files are encrypted"));
    assert_eq!(republish("vault", &["--key", key]).0, Some(0));
    assert_eq!(lab.works(&["config", "get", "vault", "db.conf", "--key", key]), "word = hunter2\n");
    // The secret is in no file that any node wrote, except the member's own target.
    let target = lab.set_dir(0, "vault");
    let mut left = vec![lab.dir().to_owned()];
    while let Some(dir) = left.pop() {
        for entry in fs::read_dir(&dir).into_iter().flatten().flatten() {
            let path = entry.path();
            let is_previous = path == target.with_file_name(".vault.leaseward-prev");
            if path == target || path == plain || is_previous {
                continue;
            }
            match entry.file_type() {
                Ok(kind) if kind.is_dir() => left.push(path),
                Ok(kind) if kind.is_file() => {
                    let bytes = fs::read(&path).unwrap_or_default();
                    let found = bytes.windows(7).any(|window| window == b"hunter2");
                    assert!(!found, "{} holds the secret", path.display());
                }
                _ => {}
            }
        }
    }
}

/// A backup restores the whole machine: its state, its files and its reports.
#[tokio::test]
async fn member_with_a_rolled_back_disk_catches_up() {
    let mut lab = lab(&[String::new(), String::new()]).await;
    published(&lab, "app", &[("a", "1"), ("b", "b"), ("gone", "1")]);
    lab.until("every member has it", async |lab| members(lab, "app").await, all_at("applied", 1, 2)).await;
    let copy = |from: &Path, to: &Path| {
        let copied = Command::new("cp").arg("-a").args([from, to]).status();
        assert!(copied.is_ok_and(|status| status.success()), "{} is not copied", from.display());
    };
    let (own, backup) = (lab.dir().join("m1/agent"), lab.dir().join("backup"));
    lab.kill_agent(0);
    copy(&own, &backup);
    lab.start_machine(0);
    for version in 2..=3 {
        assert_eq!(published(&lab, "app", &[("a", &version.to_string()), ("b", "b")]), version);
        lab.until("every member has it", async |lab| members(lab, "app").await, all_at("applied", version, 2)).await;
    }
    lab.kill_agent(0);
    fs::remove_dir_all(&own).expect("removed");
    copy(&backup, &own);
    assert_eq!(live_file(&lab, 0, "app", "a"), "1");
    lab.start_machine(0);
    lab.until("it has the newest again", async |lab| Some(live_file(lab, 0, "app", "a")), "3".into()).await;
    assert!(!lab.set_dir(0, "app").join("gone").exists());
    lab.until("the member reports it", async |lab| members(lab, "app").await, all_at("applied", 3, 2)).await;
    published(&lab, "app", &[("a", "4"), ("b", "b")]);
    lab.until("the member continues", async |lab| members(lab, "app").await, all_at("applied", 4, 2)).await;
    assert_eq!(live_file(&lab, 0, "app", "a"), "4");
}

#[tokio::test]
async fn long_offline_member_rejoins_and_a_lost_one_is_replaced() {
    let mut lab = replicated_lab(&[String::new(), String::new(), String::new()]).await;
    published(&lab, "app", &[("a", "1"), ("b", "b")]);
    lab.until("every member has it", async |lab| members(lab, "app").await, all_at("applied", 1, 3)).await;
    lab.works(&["config", "policy", "app", "keep_versions=2"]);
    lab.kill_agent(0);
    let connected = async |lab: &Lab| lab.status().await?["machines"]["connected"].as_u64();
    lab.until("m1 is away", connected, 2).await;
    for version in 2..=12 {
        if version == 12 {
            // A connected member that lags would keep its own version too.
            lab.works(&["wait", "config/app=synced", "--timeout", "60s"]);
        }
        assert_eq!(published(&lab, "app", &[("a", &version.to_string()), ("b", "b")]), version);
    }
    // Its own version is no longer kept anywhere.
    let version_count = lab.list_at(0, "/v1/configs/app/versions").await.unwrap_or_default().len();
    assert_eq!(version_count, 2);
    lab.start_machine(0);
    lab.until("it caught up", async |lab| Some(live_file(lab, 0, "app", "a")), "12".into()).await;

    // The machine is lost with its disk, and removed. A new machine of that name starts empty.
    lab.kill_agent(1);
    lab.until("m2 is away", connected, 2).await;
    lab.works(&["machine", "rm", "m2"]);
    assert_eq!(members(&lab, "app").await.map(|members| members.len()), Some(2), "it is no member any more");
    fs::remove_dir_all(lab.dir().join("m2")).expect("its disk is gone");
    lab.start_machine(1);
    lab.until("a new one has it", async |lab| Some(live_file(lab, 1, "app", "a")), "12".into()).await;
    lab.until("the member reports it", async |lab| members(lab, "app").await, all_at("applied", 12, 3)).await;

    // Taken out for maintenance: nothing is touched, and it catches up afterwards.
    lab.works(&["config", "pin", "app", "--machine", "m3", "--as-is", "-m", "maintenance"]);
    published(&lab, "app", &[("a", "13")]);
    let disabled = async |lab: &Lab| Some(members(lab, "app").await?["m3"].0.clone());
    lab.until("it is out", disabled, "disabled".into()).await;
    lab.until("the other members continue", async |lab| Some(live_file(lab, 0, "app", "a")), "13".into()).await;
    assert_eq!(live_file(&lab, 2, "app", "a"), "12");
    lab.works(&["config", "unpin", "app", "--machine", "m3"]);
    lab.until("it is back", async |lab| Some(live_file(lab, 2, "app", "a")), "13".into()).await;
}

#[tokio::test]
async fn overlays_and_templates_render_per_member() {
    let lab = lab(&["labels = { zone = \"a\" }".into(), "labels = { zone = \"b\" }".into(), String::new()]).await;
    lab.works(&["config", "policy", "app", "overlays=true", "templates=true"]);
    published(
        &lab,
        "app",
        &[
            ("name.tmpl", "{{ machine }}"),
            ("mode", "plain"),
            ("@zone=a/mode", "zone a"),
            ("@machine=m2/mode", "m2's own"),
        ],
    );
    let own = async |lab: &Lab| {
        Some([0, 1, 2].map(|machine| (live_file(lab, machine, "app", "name"), live_file(lab, machine, "app", "mode"))))
    };
    let expected = [("m1", "zone a"), ("m2", "m2's own"), ("m3", "plain")];
    lab.until("each has its own", own, expected.map(|(name, mode)| (name.to_owned(), mode.to_owned()))).await;
    // Only members with the label get a set that asks for it.
    lab.works(&["config", "policy", "zone-a", "members={ zone = \"a\" }"]);
    published(&lab, "zone-a", &[("x", "x")]);
    lab.until("m1 has it", async |lab| Some(live_file(lab, 0, "zone-a", "x")), "x".into()).await;
    let only = async |lab: &Lab| Some(members(lab, "zone-a").await?.into_keys().collect::<Vec<_>>());
    lab.until("it is for m1 alone", only, vec!["m1".to_owned()]).await;
    assert!(!Path::new(&lab.set_dir(1, "zone-a")).exists());
}

#[tokio::test]
async fn restarted_member_finds_its_cluster_without_its_join_node() {
    let mut lab = replicated_lab(&[String::new()]).await;
    lab.stop_agent(0).await;
    let settings = lab.dir().join("m1.toml");
    let text = fs::read_to_string(&settings).expect("it is there");
    let single_join = |line: &str| {
        if line.starts_with("join") { format!("join = [\"{}\"]\n", lab.peer(0)) } else { format!("{line}\n") }
    };
    fs::write(&settings, text.lines().map(single_join).collect::<String>()).expect("written");
    lab.start_machine(0);
    let (address_book, first) = (lab.dir().join("m1/agent/nodes"), format!("{}\n", lab.peer(0)));
    let lists_all_nodes = |text: String| text.starts_with(&first) && text.lines().count() == 4;
    eventually("it knows all nodes", async || fs::read_to_string(&address_book).is_ok_and(lists_all_nodes)).await;

    lab.stop_agent(0).await;
    lab.kill_voter(0);
    lab.start_machine(0);
    lab.works(&["config", "put", "app", "a", "--text", "new", "--no-wait"]);
    let file = lab.set_dir(0, "app").join("a");
    eventually("it has it", async || fs::read_to_string(&file).is_ok_and(|text| text == "new")).await;
}
