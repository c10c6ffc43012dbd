//! Restoring a cluster from a backup after all voters' disks are lost.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Output;

use leaseward::{Cluster, Lease};
use leaseward_tests::{Lab, Plan, WAIT_MAX};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::backends::on_both_backends;

fn text(path: &Path) -> &str {
    path.to_str().expect("text")
}

fn run(lab: &Lab, args: &[&str]) -> Output {
    lab.cli(&[args, &["-o", "json", "--yes", "--timeout", "60s"]].concat())
}

fn works(lab: &Lab, args: &[&str]) -> Value {
    let output = run(lab, args);
    assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap_or_default()
}

fn fails(lab: &Lab, args: &[&str], exit: i32, code: &str) {
    let output = run(lab, args);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(exit), "{args:?}: {stderr}");
    assert!(stderr.contains(code), "{args:?}: {stderr}");
}

/// Publishes a set with a file that holds `content`, and one that is too large for a log entry.
fn publish(lab: &Lab, set: &str, content: &str) -> u64 {
    let dir = lab.dir().join("source").join(set);
    fs::create_dir_all(&dir).expect("made");
    fs::write(dir.join("app.toml"), content).expect("written");
    let noise: Vec<u8> = (0..12_000_u64)
        .flat_map(|i| leaseward_sync::digest_of(&[content.as_bytes(), &i.to_le_bytes()].concat()).0)
        .collect();
    fs::write(dir.join("noise"), noise).expect("written");
    works(lab, &["config", "publish", set, "--from", text(&dir)])["version"].as_u64().expect("a number")
}

async fn on_disk(lab: &Lab, machine: usize, content: &str) {
    let read = async |lab: &Lab| fs::read_to_string(lab.set_dir(machine, "app").join("app.toml")).ok();
    lab.until(&format!("m{} has `{content}`", machine + 1), read, content.to_owned()).await;
}

async fn held(lab: &Lab, owner: &str) -> Lease {
    works(lab, &["lease", "resume"]);
    let request = Cluster::with_client(lab.client()).lease("job").expect("a name").ttl(lab.ttl()).owner(owner);
    timeout(WAIT_MAX, request.acquire()).await.expect("in time").expect("it is granted")
}

async fn running(lab: &Lab) -> u64 {
    let token = async |lab: &Lab| {
        let server: Value = lab.get("/v1/servers/web").await?;
        (server["phase"] == "running").then(|| server["token"].as_str()?.parse().ok()).flatten()
    };
    lab.until_some("the server runs", token).await
}

/// Destroys all voters and their disks, and restores the first one.
fn lose_and_restore(lab: &mut Lab, backup: &Path) -> Value {
    for voter in 0..3 {
        lab.kill_voter(voter);
    }
    for voter in 0..3 {
        fs::remove_dir_all(lab.voter_data(voter)).expect("removed");
    }
    let data = lab.voter_data(0);
    let restored = works(lab, &["backup", "restore", text(backup), "--to", text(&data)]);
    fails(lab, &["backup", "restore", text(backup), "--to", text(lab.dir())], 1, "LW0616");
    for voter in 0..3 {
        lab.start_voter(voter);
    }
    restored
}

async fn three_vote(lab: &Lab) {
    let voters = async |lab: &Lab| lab.status().await?["voters"].as_array().map(Vec::len);
    lab.until("the others have joined", voters, 3).await;
}

fn backup(lab: &Lab, name: &str) -> (PathBuf, Value) {
    let file = lab.dir().join(name);
    let created = works(lab, &["backup", "create", text(&file)]);
    (file, created)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_that_lost_every_disk_is_restored_from_its_backup() {
    let mut lab = Lab::start(Plan { machines: 2, ..Plan::default() }).await;
    assert_eq!(publish(&lab, "app", "one"), 1);
    assert_eq!(publish(&lab, "app", "two"), 2);
    publish(&lab, "gone", "gone");
    works(&lab, &["config", "rm", "gone"]);
    let spec = json!({ "command": ["sleep", "100000"] });
    let put = lab.call(reqwest::Method::PUT, "/v1/servers/web", Some(&spec)).await.expect("a response");
    assert!(put.0 < 300, "{put:?}");
    let web = running(&lab).await;
    let first = held(&lab, "first").await;
    let early = first.token();

    let (file, created) = backup(&lab, "monday.lwb");
    println!("backup: {created}");
    assert_eq!(fs::metadata(&file).expect("there").permissions().mode() & 0o777, 0o600);
    assert_eq!(
        (&created["sets"], &created["versions"], &created["servers"]),
        (&json!(1), &json!(2), &json!(1)),
        "{created}"
    );
    fails(&lab, &["backup", "create", text(&file)], 1, "LW0616");
    assert_eq!(works(&lab, &["backup", "verify", text(&file)])["blobs"], created["blobs"]);

    // What is committed after the backup is lost, and must not come back.
    assert_eq!(publish(&lab, "app", "three"), 3);
    assert_eq!(publish(&lab, "app", "four"), 4);
    on_disk(&lab, 0, "four").await;
    on_disk(&lab, 1, "four").await;
    first.release().await.expect("it is given back");
    let second = held(&lab, "second").await;
    assert!(second.token() > early);

    // One agent keeps running through the restore, and the other is restarted afterwards.
    lab.kill_agent(1);
    let restored = lose_and_restore(&mut lab, &file);
    println!("restored: {restored}");
    lab.start_machine(1);
    three_vote(&lab).await;

    // The backup knows neither this lease nor its possible holder.
    fails(&lab, &["lease", "acquire", "unknown"], 5, "LW0205");
    assert!(lab.status().await.expect("a status")["restore_wait"].is_string());

    // Members get the backup's content, under a version number above any that they had.
    on_disk(&lab, 0, "two").await;
    on_disk(&lab, 1, "two").await;
    works(&lab, &["wait", "config/app=synced"]);
    let versions = works(&lab, &["config", "history", "app"]);
    let numbers = versions["items"].as_array().into_iter().flatten().filter_map(|version| version["version"].as_u64());
    let newest = numbers.max().expect("it has versions");
    assert!(newest > 4, "{versions}");
    assert_eq!(works(&lab, &["config", "ls"])["items"].as_array().map(Vec::len), Some(1), "the deleted one stays so");
    assert_eq!(publish(&lab, "app", "five"), newest + 1);
    on_disk(&lab, 0, "five").await;
    on_disk(&lab, 1, "five").await;
    fails(
        &lab,
        &["config", "publish", "app", "--from", text(&lab.dir().join("source/app")), "--if-version", "4"],
        5,
        "LW0412",
    );

    // No holder from the old generation considers its lease valid, and its tokens are refused.
    let lost = timeout(WAIT_MAX, second.lost()).await.expect("the holder is notified");
    println!("the old holder: {lost}");
    let third = held(&lab, "third").await;
    assert!(third.token() > second.token(), "{} after {}", third.token(), second.token());
    for token in [early, second.token()] {
        let release = run(&lab, &["lease", "release", "job", "--token", &token.to_string()]);
        assert!(!release.status.success(), "{}", String::from_utf8_lossy(&release.stdout));
    }
    third.check().expect("it is still held");

    // The server runs again, once, under a token above the old ones.
    let web_now = async |lab: &Lab| Some(running(lab).await > web);
    lab.until("the server runs in the new generation", web_now, true).await;
    assert_eq!(lab.shims(0).len() + lab.shims(1).len(), 1, "there is one copy");

    // A backup of the restored cluster is one like any other.
    let (second_file, created) = backup(&lab, "tuesday.lwb");
    assert_eq!(created["generation"], 1);
    assert_eq!(works(&lab, &["backup", "verify", text(&second_file)])["sets"], 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn second_restore_from_an_older_backup_gets_a_higher_generation() {
    let mut lab = Lab::start(Plan { voters: 1, machines: 1, ..Plan::default() }).await;
    publish(&lab, "app", "monday");
    let (monday, _) = backup(&lab, "monday.lwb");
    let lost = publish(&lab, "app", "tuesday");
    let (tuesday, _) = backup(&lab, "tuesday.lwb");
    let data = lab.voter_data(0);
    let pipe = monday.with_extension("pipe");
    assert!(std::process::Command::new("mkfifo").arg(&pipe).status().expect("it runs").success());
    // If the command reads the pipe anyway, it must not block forever.
    let mut writer = fs::File::options().read(true).write(true).open(&pipe).expect("it opens");
    std::io::Write::write_all(&mut writer, &[0; 4096]).expect("written");
    fails(&lab, &["backup", "restore", text(&pipe), "--to", text(&monday.with_extension("to"))], 2, "is a pipe");
    let mut newest = lost;
    // The second one finds the mark of the first. The third is a copy in another directory, which has none.
    let copy = lab.dir().join("source").join("copy.lwb");
    fs::copy(&monday, &copy).expect("copied");
    let named = ["--generation", "3"];
    for (file, options, taken, content) in
        [(&tuesday, &[][..], "0", "tuesday"), (&monday, &[], "1", "monday"), (&copy, &named, "0", "monday")]
    {
        lab.kill_voter(0);
        fs::remove_dir_all(&data).and_then(|()| fs::create_dir_all(data.join("lost+found"))).expect("a new disk");
        let restore = ["backup", "restore", text(file), "--to", text(&data)];
        fails(&lab, &[&restore[..], &["--generation", taken]].concat(), 2, "LW0104");
        works(&lab, &[&restore[..], options].concat());
        lab.start_voter(0);
        works(&lab, &["wait", "config/app=synced"]);
        on_disk(&lab, 0, content).await;
        let next = publish(&lab, "app", "later");
        assert!(next > newest + 1, "v{next} after v{newest}");
        newest = next;
    }
    fails(&lab, &["wait", &format!("config/app=synced@{lost}")], 1, "LW0816");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_refuses_the_old_cluster_after_a_restore() {
    let mut lab = Lab::start(Plan { machines: 1, ..Plan::default() }).await;
    publish(&lab, "app", "one");
    let (file, _) = backup(&lab, "monday.lwb");
    publish(&lab, "app", "two");
    on_disk(&lab, 0, "two").await;

    // Restore onto the voter that the member tries last. The others, a majority of the old cluster, return first.
    let [old, other, new] = lab.preferred_voters(0);
    for voter in 0..3 {
        lab.kill_voter(voter);
    }
    lab.kill_agent(0);
    fs::remove_dir_all(lab.voter_data(new)).expect("removed");
    works(&lab, &["backup", "restore", text(&file), "--to", text(&lab.voter_data(new))]);
    lab.start_voter(old);
    lab.start_voter(other);
    let has_leader = async |lab: &Lab| {
        let status = lab.get_at(old, "/v1/cluster?consistency=stale").await?;
        status["leader"].as_str().map(|_| true)
    };
    lab.until("the old generation has a leader", has_leader, true).await;
    lab.start_voter(new);
    let has_leader = async |lab: &Lab| {
        let status = lab.get_at(new, "/v1/cluster?consistency=stale").await?;
        status["leader"].as_str().map(|_| true)
    };
    lab.until("the new generation has a leader", &has_leader, true).await;

    // The agent knows all three addresses. It moves to the new generation, and stays with it even while only the old
    // one responds.
    let count_in_log = |lab: &Lab, pattern: &str| {
        fs::read_to_string(lab.dir().join("log/m1.log")).unwrap_or_default().matches(pattern).count()
    };
    lab.start_machine(0);
    on_disk(&lab, 0, "one").await;
    lab.kill_voter(new);
    lab.until("the member reports the old cluster", async |lab| Some(count_in_log(lab, "LW0614") > 0), true).await;
    lab.kill_agent(0);
    let before = count_in_log(&lab, "LW0614");
    lab.start_machine(0);
    lab.until("the member still refuses the old cluster", async |lab| Some(count_in_log(lab, "LW0614") > before), true)
        .await;
    lab.start_voter(new);
    lab.until("the new generation has a leader again", &has_leader, true).await;
    publish_at(&lab, new, "three").await;
    on_disk(&lab, 0, "three").await;
    assert_eq!(count_in_log(&lab, "the cluster was restored from a backup"), 1, "it came and went");
}

/// Publishes through this voter only.
async fn publish_at(lab: &Lab, voter: usize, content: &str) {
    let dir = lab.dir().join("source").join("app");
    fs::write(dir.join("app.toml"), content).expect("written");
    let address = lab.api(voter).to_string();
    works(lab, &["config", "publish", "app", "--from", text(&dir), "--addr", &address]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_preserves_files_ignored_by_a_newer_policy() {
    let mut lab = Lab::start(Plan { machines: 2, ..Plan::default() }).await;
    publish(&lab, "app", "one");
    let (file, _) = backup(&lab, "monday.lwb");
    let ignore = ["config", "policy", "app", "ignore=[\"*.pem\"]"];
    works(&lab, &ignore);
    publish(&lab, "app", "two");
    let own = [0, 1].map(|machine| lab.set_dir(machine, "app").join("site.pem"));
    own.iter().for_each(|own| fs::write(own, "its own").expect("written"));

    // One agent keeps running through the restore, and the other is restarted afterwards.
    lab.kill_agent(1);
    lose_and_restore(&mut lab, &file);
    lab.start_machine(1);
    let refusals = async |lab: &Lab| {
        let members: Value = lab.get("/v1/configs/app/members").await?;
        let names_file =
            |member: &&Value| member["why"].as_str().is_some_and(|reason| reason.contains("site.pem would be lost"));
        Some(members["items"].as_array()?.iter().filter(names_file).count())
    };
    lab.until("both refuse the version of the backup", refusals, 2).await;

    works(&lab, &ignore);
    for (machine, own) in own.iter().enumerate() {
        on_disk(&lab, machine, "one").await;
        assert_eq!(fs::read_to_string(own).expect("it is there"), "its own");
    }
}

on_both_backends!(backup_is_complete_after_the_leader_is_lost);
async fn backup_is_complete_after_the_leader_is_lost(base: Plan) {
    let mut lab = Lab::start(base).await;
    publish(&lab, "app", "one");
    lab.kill_voter(lab.leader().await);
    held(&lab, "first").await.release().await.expect("released");
    publish(&lab, "app", "two");
    let (file, created) = backup(&lab, "monday.lwb");
    assert_eq!(works(&lab, &["backup", "verify", text(&file)])["blobs"], created["blobs"]);
    let backup_dir = tempfile::tempdir().expect("a directory");
    let copy = backup_dir.path().join("monday.lwb");
    fs::copy(file, &copy).expect("copied");
    drop(lab);

    // A backup does not depend on the backend that it came from.
    let mut lab = Lab::start(Plan { voters: 1, ..Plan::default() }).await;
    lab.kill_voter(0);
    fs::remove_dir_all(lab.voter_data(0)).expect("removed");
    works(&lab, &["backup", "restore", text(&copy), "--to", text(&lab.voter_data(0))]);
    lab.start_voter(0);
    lab.leader().await;
    for (version, content) in [("1", "one"), ("2", "two")] {
        assert_eq!(lab.works(&["config", "get", "app", "app.toml", "--version", version]).trim(), content);
    }
}
