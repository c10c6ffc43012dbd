//! Editing a config set with real processes, the CLI and editors: exclusive edits, adopting drift once, extended
//! attributes, and the cluster-wide size limit.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use leaseward_raft::limits::AGENT_QUERY_TIMEOUT;
use leaseward_state::command::PublishSet;
use leaseward_state::config::Digest;
use leaseward_state::{Command as StateCommand, SetName};
use leaseward_test_support::left_out;
use leaseward_tests::short_times::assert_within;
use leaseward_tests::{Lab, Plan, eventually, is_root};
use rustix::fs::XattrFlags;
use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::Value;
use tokio::time::Instant;

async fn lab(machines: usize) -> Lab {
    Lab::start(Plan { voters: 1, machines, ..Plan::default() }).await
}

/// For a test in which a voter fails, or a request passes between voters.
async fn replicated_lab(machines: usize) -> Lab {
    Lab::start(Plan { machines, ..Plan::default() }).await
}

fn text(path: &Path) -> &str {
    path.to_str().expect("text")
}

/// Returns each member's phase and version.
async fn members(lab: &Lab, set: &str) -> Option<BTreeMap<String, (String, u64)>> {
    let list = lab.list_at(0, &format!("/v1/configs/{set}/members?consistency=linearizable")).await?;
    let member = |member: &Value| {
        let text = |key: &str| member[key].as_str().map(str::to_owned);
        Some((text("machine")?, (text("phase")?, member["applied"].as_u64()?)))
    };
    list.iter().map(member).collect()
}

fn all_at(version: u64, machines: usize) -> BTreeMap<String, (String, u64)> {
    (1..=machines).map(|machine| (format!("m{machine}"), ("applied".to_owned(), version))).collect()
}

fn live_file(lab: &Lab, machine: usize, path: &str) -> String {
    fs::read_to_string(lab.set_dir(machine, "app").join(path)).unwrap_or_default()
}

/// An editor that changes its file, signals that it is open, and stays open until it is told to close or the test ends.
struct Editor {
    dir: PathBuf,
}

impl Editor {
    fn new(lab: &Lab, name: &str) -> Self {
        let dir = lab.dir().join(name);
        fs::create_dir(&dir).expect("a directory");
        let script = format!(
            "#!/bin/sh\necho 'of {name}' > \"$1\"\ntouch '{0}/open'\n\
             while [ -d '{0}' ] && [ ! -e '{0}/close' ]; do sleep 0.02; done\n",
            dir.display()
        );
        fs::write(dir.join("editor"), script).expect("written");
        fs::set_permissions(dir.join("editor"), fs::Permissions::from_mode(0o755)).expect("it may run");
        Self { dir }
    }

    /// Edits the file as this person.
    fn command(&self, lab: &Lab, user: &str) -> Command {
        let mut command = lab.command(&["config", "edit", "app", "app.conf", "-m", "by hand", "--yes"]);
        command.env_remove("VISUAL").env("EDITOR", self.dir.join("editor")).env("USER", user);
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    async fn opened(&self, lab: &Lab, user: &str) -> Child {
        let child = self.command(lab, user).spawn().expect("it starts");
        lab.until("the editor is open", async |_| Some(self.dir.join("open").exists()), true).await;
        child
    }

    fn close(&self) {
        fs::write(self.dir.join("close"), "").expect("written");
    }
}

#[tokio::test]
async fn edit_is_exclusive_until_the_editor_exits_or_dies() {
    let lab = lab(0).await;
    lab.works(&["config", "put", "app", "app.conf", "--text", "first\n"]);
    let first = Editor::new(&lab, "first");
    let child = first.opened(&lab, "ann").await;

    // Were it opened, it would end at once.
    let second = Editor::new(&lab, "second");
    second.close();
    let refused = second.command(&lab, "bob").output().expect("it runs");
    let stderr = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(!refused.status.success() && stderr.contains("LW0202"), "{stderr}");
    assert!(stderr.contains("lease/config-edit/app is held by ann@"), "it names who edits: {stderr}");
    assert!(stderr.contains("leaseward lease get config-edit/app"), "{stderr}");
    assert!(!second.dir.join("open").exists(), "no editor was opened for nothing");

    first.close();
    let done = child.wait_with_output().expect("it ends");
    assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
    assert_eq!(lab.works(&["config", "get", "app", "app.conf"]), "of first\n");

    // Ctrl-C, which a terminal sends to the command and its editor. The next user need not wait.
    let stopped = Editor::new(&lab, "stopped");
    let mut child = stopped.command(&lab, "dan").process_group(0).spawn().expect("it starts");
    lab.until("the editor is open", async |_| Some(stopped.dir.join("open").exists()), true).await;
    kill_process_group(Pid::from_child(&child), Signal::INT).expect("they are alive");
    assert!(!child.wait().expect("it ends").success());
    assert_eq!(lab.works(&["lease", "ls", "config-edit/", "-o", "name"]), "");

    // A killed command keeps the lease until its session ends, and publishes nothing.
    let third = Editor::new(&lab, "third");
    let mut killed = third.opened(&lab, "cid").await;
    killed.kill().expect("it was alive");
    killed.wait().expect("it is dead");
    let refused = second.command(&lab, "bob").output().expect("it runs");
    let stderr = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(stderr.contains("is held by cid@"), "not before the session expires: {stderr}");
    // Ended explicitly, because every leader change or stall would extend a wait for the expiry.
    let session = lab.works(&["lease", "get", "config-edit/app", "-o", "field=.session"]);
    let route = format!("/v1/sessions/{}", session.trim());
    assert_eq!(lab.until_some("the session", async |lab| lab.get::<Value>(&route).await).await["ttl"], "30s");
    lab.works(&["api", "DELETE", &route]);
    let edited = second.command(&lab, "bob").output().expect("it runs");
    assert!(edited.status.success(), "{edited:?}");
    assert_eq!(lab.works(&["config", "get", "app", "app.conf"]), "of second\n");
    let set: Value = lab.until_some("the set", async |lab| lab.get("/v1/configs/app").await).await;
    assert_eq!(set["version"], 3, "one version for each who ended: {set}");
    third.close();

    edit_of_a_removed_set_does_not_overwrite_its_successor(&lab).await;
}

async fn edit_of_a_removed_set_does_not_overwrite_its_successor(lab: &Lab) {
    lab.works(&["config", "put", "app", "app.conf", "--text", "old"]);
    let editor = Editor::new(lab, "late");
    let child = editor.opened(lab, "ann").await;
    lab.works(&["config", "rm", "app"]);
    lab.works(&["config", "put", "app", "app.conf", "--text", "new"]);
    editor.close();
    let stderr = String::from_utf8_lossy(&child.wait_with_output().expect("it ends").stderr).into_owned();
    assert_eq!(lab.works(&["config", "get", "app", "app.conf"]), "new");
    let (_, draft) = stderr.split_once("your edits are saved in ").expect("the path is reported");
    fs::remove_dir_all(Path::new(draft.trim()).parent().expect("a directory of its own")).expect("it was kept");
    assert!(stderr.contains("recreated"), "{stderr}");
}

#[tokio::test]
async fn surprising_policy_causes_a_warning() {
    let lab = lab(2).await;
    let stderr_of = |args: &[&str]| lab.run(&[&["config"], args].concat()).2;
    lab.works(&["config", "put", "app", "app.conf", "--text", "1"]);
    let stderr = stderr_of(&["policy", "app", "rollout.canary_labels.env=test"]);
    assert!(stderr.contains("also set `rollout.canaries`"), "{stderr}");
    lab.works(&["config", "policy", "app", "rollout.canaries=1", "rollout.bake=1h", "ignore=[\"*.db\"]"]);
    let put = |path| stderr_of(&["put", "app", path, "--text", "2", "--no-wait"]);
    assert!(!put("app.conf").contains("is halted"));
    lab.works(&["config", "rollout", "app", "halt"]);
    let stderr = put("other");
    assert!(stderr.contains("v2 is halted"), "{stderr}");
    assert!(!stderr_of(&["policy", "app", "drift=repair"]).contains("have no rollout"));
    let stderr = stderr_of(&["policy", "app", "overlays=true"]);
    assert!(stderr.contains("Policy changes have no rollout"), "{stderr}");
    let stderr = stderr_of(&["rm", "app"]);
    assert!(stderr.contains("`ignore` patterns (*.db)"), "{stderr}");
}

#[tokio::test]
async fn drift_is_adopted_once_although_the_leader_dies() {
    let mut lab = replicated_lab(2).await;
    lab.works(&["config", "policy", "app", "drift=adopt", "scan_each=200ms"]);
    lab.works(&["config", "put", "app", "app.conf", "--text", "first"]);
    let mut version = 1;
    lab.until("every member has the first version", async |lab| members(lab, "app").await, all_at(1, 2)).await;
    for round in 0..4 {
        let text = format!("by hand {round}");
        let leader = lab.leader().await;
        fs::write(lab.set_dir(round % 2, "app").join("app.conf"), &text).expect("written");
        if round >= 2 {
            // Wait until all nodes know of the drift, and the leader is adopting it or has just done so.
            let is_replicated = async |lab: &Lab| {
                let set = lab.get_at((leader + 1) % 3, "/v1/configs/app?consistency=stale").await?;
                let list = lab.list_at((leader + 1) % 3, "/v1/configs/app/members?consistency=stale").await?;
                let drifted = list.iter().any(|member| member["phase"] == "drifted");
                (drifted || set["version"].as_u64()? > version).then_some(())
            };
            lab.until_some("it is known", is_replicated).await;
        }
        lab.kill_voter(leader);
        version += 1;
        let all = async |lab: &Lab| {
            let other = (leader + 1) % 3;
            let list = lab.list_at(other, "/v1/configs/app/members?consistency=linearizable").await?;
            let at = |member: &Value| member["phase"] == "applied" && member["applied"] == version;
            let same = (0..2).all(|machine| live_file(lab, machine, "app.conf") == text);
            (same && list.iter().all(at)).then_some(())
        };
        lab.until_some("the drift is adopted", all).await;
        lab.start_voter(leader);
        lab.until("all voters are back", async |lab| members(lab, "app").await, all_at(version, 2)).await;
    }
    // The next number shows that nothing came in between.
    lab.works(&["config", "put", "app", "app.conf", "--text", "last"]);
    version += 1;
    lab.until("every member has the last version", async |lab| members(lab, "app").await, all_at(version, 2)).await;
    let versions = lab.list_at(0, "/v1/configs/app/versions?consistency=linearizable").await.expect("they are listed");
    let mut versions: Vec<(u64, &str)> = versions
        .iter()
        .map(|version| (version["version"].as_u64().expect("a number"), version["message"].as_str().expect("text")))
        .collect();
    versions.sort_unstable();
    let numbers: Vec<u64> = versions.iter().map(|(number, _)| *number).collect();
    assert_eq!(numbers, [1, 2, 3, 4, 5, 6], "{versions:?}");
    assert!(versions[1..5].iter().all(|(_, message)| message.starts_with("adopted drift from m")), "{versions:?}");
}

#[tokio::test]
async fn adoption_removes_only_files_that_were_removed() {
    let lab = lab(2).await;
    lab.works(&["config", "policy", "app", "drift=adopt", "templates=true", "ignore=[\"*.db\"]"]);
    for path in ["state.db", "id.tmpl", "app.conf"] {
        lab.works(&["config", "put", "app", path, "--text", path]);
    }
    // m2's files match no version, although the set has no templates any more by the time of the check.
    fs::write(lab.set_dir(1, "app").join("stray"), "stray").expect("written");
    let phase = async |lab: &Lab| Some(members(lab, "app").await?["m2"].0.clone());
    lab.until("it is seen", phase, "drifted".into()).await;
    lab.works(&["config", "policy", "app", "templates=false"]);
    for machine in 0..2 {
        let content = async |lab: &Lab| Some(live_file(lab, machine, "id.tmpl"));
        lab.until("it has what was published", content, "id.tmpl".into()).await;
    }
    fs::write(lab.set_dir(0, "app").join("app.conf"), "by hand").expect("written");
    lab.until("the drift is adopted", async |lab| members(lab, "app").await, all_at(4, 2)).await;
    assert_eq!(live_file(&lab, 1, "app.conf"), "by hand");
    assert_eq!(lab.works(&["config", "get", "app", "state.db"]).trim_end(), "state.db");
}

#[tokio::test]
async fn emptied_directory_is_adopted_only_on_request() {
    let lab = replicated_lab(2).await;
    lab.works(&["config", "policy", "app", "drift=adopt", "ignore=[\"*.pid\"]", "quota=100"]);
    for path in ["app.pid", "app.conf"] {
        lab.works(&["config", "put", "app", path, "--text", path]);
    }
    let until_reported = async |stderr: &str| {
        eventually(stderr, async || lab.run(&["config", "monitor", "app", "-o", "json"]).1.contains(stderr)).await;
    };
    fs::write(lab.set_dir(0, "app").join("app.conf"), [b'x'; 500]).expect("written");
    until_reported("not adopted: the set would have 507 bytes, and its quota is 100").await;
    fs::remove_file(lab.set_dir(0, "app").join("app.conf")).expect("removed");
    until_reported("not adopted: no files are left").await;
    let publish = ["config", "publish", "app", "--from-member", "m1", "--if-version", "2"];
    let stderr = String::from_utf8_lossy(&lab.cli(&publish).stderr).into_owned();
    assert!(stderr.contains("--yes"), "{stderr}");
    let left = lab.set_dir(0, "app");
    let publish_dir = ["config", "publish", "app", "--from", text(&left)];
    let stderr = String::from_utf8_lossy(&lab.cli(&publish_dir).stderr).into_owned();
    assert!(stderr.contains("--yes"), "{stderr}");
    assert_eq!(live_file(&lab, 1, "app.conf"), "app.conf");
    lab.works(&publish);
    assert!(!lab.set_dir(1, "app").join("app.conf").exists());
    assert!(lab.cli(&publish_dir).status.success(), "nothing is lost any more");
}

#[tokio::test]
async fn unadoptable_drift_does_not_block_that_of_other_members() {
    let lab = lab(2).await;
    lab.works(&["config", "policy", "app", "drift=adopt", "scan_each=200ms"]);
    lab.works(&["config", "put", "app", "app.conf", "--text", "first"]);
    lab.until("every member has the first version", async |lab| members(lab, "app").await, all_at(1, 2)).await;
    // No version can have such a name, and m1 comes first.
    let odd = <std::ffi::OsStr as std::os::unix::ffi::OsStrExt>::from_bytes(b"\xff");
    fs::write(lab.set_dir(0, "app").join(odd), "odd").expect("written");
    let phase = async |lab: &Lab| Some(members(lab, "app").await?["m1"].0.clone());
    lab.until("it is seen", phase, "drifted".into()).await;
    for (round, text) in [(2, "second"), (3, "third")] {
        fs::write(lab.set_dir(1, "app").join("app.conf"), text).expect("written");
        lab.until("the drift is adopted", async |lab| members(lab, "app").await, all_at(round, 2)).await;
        assert_eq!((live_file(&lab, 0, "app.conf"), live_file(&lab, 1, "app.conf")), (text.into(), text.into()));
        fs::write(lab.set_dir(0, "app").join(odd), "odd").expect("written");
        lab.until("it is seen again", phase, "drifted".into()).await;
    }
}

#[tokio::test]
async fn recreated_set_or_machine_is_reported_again() {
    let lab = lab(2).await;
    lab.works(&["config", "put", "app", "app.conf", "--text", "first"]);
    lab.until("every member has it", async |lab| members(lab, "app").await, all_at(1, 2)).await;
    lab.works(&["config", "rm", "app"]);
    let lock = lab.dir().join("m1/agent/sync/sets/app/lock");
    let is_released = async || fs::File::open(&lock).expect("it is there").try_lock().is_ok();
    eventually("the member stops managing the files", is_released).await;
    lab.works(&["config", "put", "app", "app.conf", "--text", "another first"]);
    lab.until("every member has the other version", async |lab| members(lab, "app").await, all_at(2, 2)).await;
    assert_eq!(live_file(&lab, 0, "app.conf"), "another first");
    lab.works(&["wait", "config/app=synced", "--timeout", "30s"]);

    // The new set does not pass for the removed one.
    let (_, _, stderr) = lab.run(&["wait", "config/app=synced@1"]);
    assert!(stderr.contains("LW0816") && stderr.contains("recreated"), "{stderr}");
    let (_, _, stderr) = lab.run(&["config", "put", "app", "a", "--text", "upon the old one", "--if-version", "1"]);
    assert!(stderr.contains("LW0412"), "{stderr}");
    lab.works(&["wait", "config/app=synced@2"]);

    recreate_in_one_entry(&lab, 2).await;
    lab.until("every member reports again", async |lab| members(lab, "app").await, all_at(3, 2)).await;

    // A machine is stopped until it is lost and removed, and then continues: as a new machine, with its old files.
    lab.signal_agent(1, Signal::STOP);
    let removed = async |lab: &Lab| Some(lab.run(&["machine", "rm", "m2"]).0 == Some(0));
    lab.until("it is removed", removed, true).await;
    lab.until("it is no longer listed", async |lab| members(lab, "app").await, all_at(3, 1)).await;
    lab.signal_agent(1, Signal::CONT);
    lab.until("it is there again", async |lab| members(lab, "app").await, all_at(3, 2)).await;
}

/// Removes `app` and publishes one of its versions, so that an agent's next view is of another set with the same files.
async fn recreate_in_one_entry(lab: &Lab, version: u64) {
    let version = lab.get_at(0, &format!("/v1/configs/app/versions/{version}")).await.expect("it is there");
    let version = &version["version"];
    let [files, bytes] = ["files", "bytes"].map(|key| version[key].as_u64().expect("a number"));
    let manifest = version["manifest"].as_str().and_then(Digest::parse).expect("its name");
    let set = SetName::new("app").expect("a name");
    let sets = vec![PublishSet { set: set.clone(), parent: Some(0), manifest, files, bytes, delta: None }];
    let (author, message) = ("ann".to_owned(), "anew".to_owned());
    let commands = vec![StateCommand::RemoveSet { set }, StateCommand::Publish { sets, author, message }];
    lab.client().write(StateCommand::Atomic { conditions: Vec::new(), commands }).await.expect("the set is recreated");
}

fn xattr(path: &Path) -> Option<Vec<u8>> {
    let mut value = Vec::with_capacity(64);
    rustix::fs::getxattr(path, "user.origin", rustix::buffer::spare_capacity(&mut value)).ok()?;
    Some(value)
}

#[tokio::test]
async fn extended_attributes_are_synced_and_checked_for_drift() {
    let lab = lab(2).await;
    let from = lab.dir().join("from");
    fs::create_dir(&from).expect("a directory");
    fs::write(from.join("app.conf"), "same").expect("written");
    let set = |path: &Path, value: &[u8]| rustix::fs::setxattr(path, "user.origin", value, XattrFlags::empty());
    if !is_root() {
        left_out!("naming the process that changed a file needs root");
    }
    if let Err(error) = set(&from.join("app.conf"), b"one") {
        left_out!("{} keeps no extended attributes: {error}", from.display());
        return;
    }
    lab.works(&["config", "policy", "app", "xattrs=true", "drift=repair", "scan_each=200ms"]);
    lab.works(&["config", "publish", "app", "--from", text(&from)]);
    lab.until("every member has the first version", async |lab| members(lab, "app").await, all_at(1, 2)).await;
    let on = |machine: usize| lab.set_dir(machine, "app").join("app.conf");
    assert_eq!((xattr(&on(0)), xattr(&on(1))), (Some(b"one".to_vec()), Some(b"one".to_vec())));

    // A changed attribute alone is a version.
    set(&from.join("app.conf"), b"two").expect("set");
    lab.works(&["config", "publish", "app", "--from", text(&from)]);
    lab.until("every member has the second version", async |lab| members(lab, "app").await, all_at(2, 2)).await;
    assert_eq!((xattr(&on(0)), xattr(&on(1))), (Some(b"two".to_vec()), Some(b"two".to_vec())));
    let (code, diff, _) = lab.run(&["config", "diff", "app", "1", "2"]);
    assert!(code == Some(1) && diff.contains("app.conf"), "{code:?} {diff}");

    set(&on(0), b"by hand").expect("set");
    lab.until("the drift is repaired", async |_| Some(xattr(&on(0))), Some(b"two".to_vec())).await;
    lab.works(&["config", "policy", "app", "drift=report"]);
    set(&on(0), b"by hand").expect("set");
    let reported = async |lab: &Lab| {
        let list = lab.list_at(0, "/v1/configs/app/members?consistency=linearizable").await?;
        let drifted = list.iter().find(|member| member["phase"] == "drifted")?.to_string();
        // The machine may not have the policy yet, and may have repaired this change. The report also has the file's
        // owner and the time of the change. Only root can learn which process made it.
        let by = if is_root() { " with it-" } else { "" };
        ["app.conf (xattr", by, ", owned by user ", ") at 20"].iter().all(|part| drifted.contains(part)).then_some(())
    };
    let repaired = async |lab: &Lab| {
        if xattr(&on(0)).as_deref() == Some(b"two") {
            set(&on(0), b"by hand").expect("set");
        }
        reported(lab).await
    };
    lab.until_some("it is shown as drift", repaired).await;
}

#[tokio::test]
async fn unfinished_or_invalid_publish_has_no_effect() {
    let lab = lab(0).await;
    // Each step starts with a cluster that has no set.
    killed_publisher_leaves_nothing_of_its_tar_file(&lab).await;
    link_that_escapes_through_another_link_is_refused(&lab);
    blob_is_not_taken_for_a_file_of_another_size(&lab);
    publish_beyond_the_storage_quota_is_refused(&lab);
}

async fn killed_publisher_leaves_nothing_of_its_tar_file(lab: &Lab) {
    let temporary = lab.dir().join("temporary");
    fs::create_dir(&temporary).expect("a directory");
    let mut command = lab.command(&["config", "publish", "app", "--tar", "-"]);
    let mut publisher = command.env("TMPDIR", &temporary).stdin(Stdio::piped()).spawn().expect("it starts");
    let is_spool = |entry: fs::DirEntry| entry.path().join("standard-input.tar").exists();
    eventually("it reads", async || fs::read_dir(&temporary).expect("it is there").flatten().any(is_spool)).await;
    publisher.kill().and_then(|()| publisher.wait()).expect("it ends");
    eventually("nothing is left", async || fs::read_dir(&temporary).expect("it is there").next().is_none()).await;
}

fn link_that_escapes_through_another_link_is_refused(lab: &Lab) {
    let from = lab.dir().join("links");
    fs::create_dir_all(from.join("sub")).expect("directories");
    std::os::unix::fs::symlink(".", from.join("sub/d")).expect("a link");
    std::os::unix::fs::symlink("d/../../outside", from.join("sub/l")).expect("a link");
    let (code, _, stderr) = lab.run(&["config", "publish", "app", "--from", text(&from)]);
    assert!(code != Some(0) && stderr.contains("LW0804") && stderr.contains("sub/l"), "{stderr}");
    assert!(!lab.works(&["config", "ls", "-o", "json"]).contains("\"newest\""), "it was published");
}

fn blob_is_not_taken_for_a_file_of_another_size(lab: &Lab) {
    lab.works(&["config", "put", "app", "a", "--text", "1"]);
    let digest = leaseward_sync::digest_of(b"1").to_string();
    for (size, is_taken) in [(5, false), (0, false), (1, true)] {
        let changes = serde_json::json!({ "changes": [{ "path": "b", "blob": { "digest": digest, "size": size } }] });
        let (code, _, stderr) = lab.run(&["api", "POST", "/v1/configs/app/changes", &changes.to_string()]);
        assert_eq!(code == Some(0), is_taken, "{size} bytes: {stderr}");
    }
    lab.works(&["config", "rm", "app"]);
}

fn publish_beyond_the_storage_quota_is_refused(lab: &Lab) {
    lab.works(&["policy", "set", "config_bytes_max=20"]);
    lab.works(&["config", "put", "app", "a", "--text", "0123456789"]);
    lab.works(&["config", "put", "other", "a", "--text", "0123456789"]);
    let from = lab.dir().join("from");
    fs::create_dir(&from).expect("a directory");
    fs::write(from.join("a"), "9876543210").expect("written");
    for dry in [&["--dry-run"][..], &[]] {
        let (code, _, stderr) = lab.run(&[&["config", "publish", "app", "--from", text(&from)], dry].concat());
        assert!(
            code != Some(0) && stderr.contains("LW0112") && stderr.contains("from 20 to 30 bytes"),
            "{dry:?}: {stderr}"
        );
    }
    lab.works(&["config", "rm", "other"]);
    lab.works(&["config", "publish", "app", "--from", text(&from), "--dry-run"]);
    lab.works(&["config", "publish", "app", "--from", text(&from)]);
    assert_eq!(lab.works(&["config", "get", "app", "a"]), "9876543210");
}

#[tokio::test]
async fn several_sets_are_published_together_or_not_at_all() {
    let lab = replicated_lab(1).await;
    let [web, db] = ["web", "db"].map(|name| lab.dir().join(name));
    let put = |limit: u32| {
        for dir in [&web, &db] {
            fs::create_dir_all(dir).expect("a directory");
            fs::write(dir.join("limit"), limit.to_string()).expect("written");
        }
    };
    let version = async |set: &str| {
        let found = lab.get_at(0, &format!("/v1/configs/{set}?consistency=linearizable")).await;
        found.and_then(|found| found["version"].as_u64())
    };
    put(1);
    lab.works(&["config", "publish", "web", "--from", text(&web), "--also", &format!("db@0={}", text(&db))]);
    lab.works(&["config", "put", "db", "other", "--text", "somebody was faster"]);
    put(2);
    let both = |version: u64| format!("db@{version}={}", text(&db));
    let (code, _, stderr) = lab.run(&["config", "publish", "web", "--from", text(&web), "--also", &both(1)]);
    assert!(code == Some(5) && stderr.contains("LW0412"), "{code:?} {stderr}");
    assert_eq!(version("web").await, Some(1), "half of it was published");
    lab.works(&["config", "publish", "web", "--from", text(&web), "--also", &both(2), "--if-version", "1"]);
    let [web, db] = ["web", "db"].map(|set| format!("/v1/configs/{set}/versions?consistency=linearizable"));
    let newest = async |path: &str| {
        let versions = lab.list_at(0, path).await.expect("they are listed");
        let newest = versions.into_iter().max_by_key(|version| version["version"].as_u64()).expect("there is one");
        (newest["version"].as_u64().expect("a number"), newest["revision"].clone())
    };
    let (web, db) = (newest(&web).await, newest(&db).await);
    assert_eq!((web.0, db.0), (2, 3));
    assert_eq!(web.1, db.1, "one entry");

    each_set_of_one_commit_that_members_refuse_is_named(&lab);
}

fn each_set_of_one_commit_that_members_refuse_is_named(lab: &Lab) {
    let temp = tempfile::tempdir().expect("a directory");
    fs::write(temp.path().join("a.tmpl"), "{{ nothing }}").expect("written");
    let from = temp.path().to_str().expect("text");
    for set in ["one", "two"] {
        lab.works(&["config", "policy", set, "templates=true"]);
    }
    let (code, _, stderr) = lab.run(&["config", "publish", "one", "--from", from, "--also", &format!("two={from}")]);
    let is_named = |set: &str| stderr.lines().any(|line| line.contains("LW0") && line.contains(&format!(" {set} v1")));
    assert!(code == Some(1) && is_named("one") && is_named("two"), "{stderr}");
}

#[tokio::test]
async fn extended_attributes_survive_copies_and_tar_files_and_are_verified_there() {
    let lab = lab(1).await;
    let [from, pulled, second_copy] = ["from", "pulled", "again"].map(|name| lab.dir().join(name));
    fs::create_dir(&from).expect("a directory");
    let value = b"two\nlines \xff and a \0";
    for (path, mode) in [("app.conf", 0o644), ("locked.conf", 0o444)] {
        fs::write(from.join(path), path).expect("written");
        let set = rustix::fs::setxattr(from.join(path), "user.origin", value, XattrFlags::empty());
        if let Err(error) = set {
            left_out!("{} keeps no extended attributes: {error}", from.display());
            return;
        }
        fs::set_permissions(from.join(path), fs::Permissions::from_mode(mode)).expect("permitted");
    }
    std::os::unix::fs::symlink(".//app.conf", from.join("link")).expect("a link");
    lab.works(&["config", "policy", "app", "xattrs=true"]);
    lab.works(&["config", "publish", "app", "--from", text(&from)]);
    let tar = lab.dir().join("app.tar");
    lab.works(&["config", "pull", "app", "--to", text(&pulled)]);
    lab.works(&["config", "pull", "app", "--tar", text(&tar)]);
    for path in ["app.conf", "locked.conf"] {
        assert_eq!(xattr(&pulled.join(path)).as_deref(), Some(value.as_slice()), "{path}");
    }
    // A tar file makes the same version again.
    lab.works(&["config", "publish", "app", "--tar", text(&tar)]);
    assert_eq!(lab.run(&["config", "diff", "app", "1", "2"]).0, Some(0), "nothing is lost in transit");
    lab.works(&["config", "pull", "app", "--to", text(&second_copy)]);
    assert_eq!(xattr(&second_copy.join("locked.conf")).as_deref(), Some(value.as_slice()));

    // And so does GNU tar, of what it is given and for what it gives.
    let unpacked = lab.dir().join("unpacked");
    fs::create_dir(&unpacked).expect("a directory");
    let gnu = |args: &[&str], dir: &Path| {
        std::process::Command::new("tar")
            .args(["--xattrs", "--xattrs-include=user.*", "-C", text(dir)])
            .args(args)
            .status()
    };
    match gnu(&["-xf", text(&tar)], &unpacked) {
        Ok(status) if status.success() => {
            assert_eq!(xattr(&unpacked.join("app.conf")).as_deref(), Some(value.as_slice()));
            let gnu_archive = lab.dir().join("theirs.tar");
            assert!(
                gnu(&["--format=posix", "-cf", text(&gnu_archive), "."], &unpacked)
                    .is_ok_and(|status| status.success())
            );
            lab.works(&["config", "publish", "app", "--tar", text(&gnu_archive)]);
            assert_eq!(lab.run(&["config", "diff", "app", "1", "3"]).0, Some(0), "GNU tar keeps them too");
        }
        other => left_out!("GNU tar does not set them here, or for this user: {other:?}"),
    }

    let verified = |dir: &Path| lab.run(&["config", "verify", "app", "--dir", text(dir), "--version", "1"]);
    assert_eq!(verified(&pulled).0, Some(0));
    rustix::fs::setxattr(pulled.join("app.conf"), "user.origin", b"by hand", XattrFlags::empty()).expect("set");
    let (code, stdout, _) = verified(&pulled);
    assert!(
        code == Some(1) && stdout.contains("xattr") && stdout.contains("app.conf") && !stdout.contains("locked"),
        "{stdout}"
    );

    // A set that keeps no attributes has none, whatever the tar file holds.
    lab.works(&["config", "policy", "app", "xattrs=false"]);
    lab.works(&["config", "publish", "app", "--tar", text(&tar)]);
    let bare = lab.dir().join("bare");
    lab.works(&["config", "pull", "app", "--to", text(&bare)]);
    assert_eq!(xattr(&bare.join("app.conf")), None);
}

mod timed {
    use super::*;

    #[tokio::test]
    async fn failed_adoption_reports_its_cause_through_any_node() {
        let lab = replicated_lab(1).await;
        lab.works(&["config", "put", "app", "app.conf", "--text", "first"]);
        lab.until("it has the first", async |lab| members(lab, "app").await, all_at(1, 1)).await;
        std::os::unix::fs::symlink("/etc", lab.set_dir(0, "app").join("out")).expect("linked");
        let begun = Instant::now();
        let (_, _, stderr) = lab.run(&["config", "publish", "app", "--from-member", "m1"]);
        assert!(stderr.contains("LW0804") && stderr.contains("app/out"), "{stderr}");
        assert_within("the error arrives", begun, AGENT_QUERY_TIMEOUT);
    }
}
