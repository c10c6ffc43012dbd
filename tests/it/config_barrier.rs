//! Waiting for a set or the cluster succeeds only when files and content are present, not just when version numbers
//! match.

use std::fs;
use std::path::PathBuf;

use leaseward_tests::{Lab, Plan, fill_with_noise};
use rustix::process::Signal;

use crate::config::{lab, members, published};

const SYNCED: [&str; 4] = ["wait", "config/app=synced", "--timeout", "60s"];

/// Makes a change while the only member cannot receive it, and waits for it once it can.
fn change_while_unreachable(lab: &Lab, args: &[&str], reason: &str) {
    lab.signal_agent(0, Signal::STOP);
    lab.works(args);
    let (code, ..) = lab.run(&["wait", "config/app=synced", "--timeout", "300ms"]);
    let explained = lab.run(&["explain", "config/app"]).1;
    lab.signal_agent(0, Signal::CONT);
    assert_eq!(code, Some(7), "{args:?}");
    assert!(explained.contains(reason), "{explained}");
    lab.works(&SYNCED);
}

fn hook(lab: &Lab, name: &str, script: &str) {
    lab.works(&["config", "policy", "app", &format!("{name}.command=[\"sh\", \"-c\", \"{script}\"]")]);
}

/// Gives the set a check that waits while the first of these files is there, and makes the second one when it begins.
fn gated_check(lab: &Lab) -> (PathBuf, PathBuf) {
    let [gate, checked] = ["gate", "checked"].map(|name| lab.dir().join(name));
    let waits = format!("while test -e {}; do sleep 0.02; done", gate.display());
    hook(lab, "check", &format!("touch {}; test -e {{tree}}/mode; {waits}", checked.display()));
    lab.works(&["config", "policy", "app", "check.timeout=5m"]);
    (gate, checked)
}

#[tokio::test]
async fn a_barrier_waits_for_other_files_of_the_same_version() {
    let lab = lab(&["labels = { zone = \"a\" }".into()]).await;
    let file = lab.set_dir(0, "app").join("mode");
    published(&lab, "app", &[("mode.tmpl", "zone {{ labels.zone }}")]);
    lab.works(&SYNCED);
    assert!(!file.exists());

    let reason = "the policy or the machine's labels";
    change_while_unreachable(&lab, &["config", "policy", "app", "templates=true"], reason);
    assert_eq!(fs::read_to_string(&file).expect("it is live"), "zone a");
    // These change no file, but need a new report from the member.
    change_while_unreachable(&lab, &["config", "policy", "app", "overlays=true"], reason);
    change_while_unreachable(&lab, &["config", "sync", "app", "--no-wait"], "a resync was requested");
}

#[tokio::test]
async fn files_of_a_withdrawn_policy_neither_load_nor_fail_the_version() {
    let lab = lab(&["labels = { zone = \"a\" }".into()]).await;
    let ((gate, checked), loaded) = (gated_check(&lab), lab.dir().join("loaded"));
    hook(&lab, "reload", &format!("cat {{tree}}/mode >> {}; test ! -e {{tree}}/rendered", loaded.display()));
    published(&lab, "app", &[("mode", "plain"), ("rendered.tmpl", "{{ labels.zone }}")]);
    lab.works(&SYNCED);
    let policy = |templates: bool| lab.works(&["config", "policy", "app", &format!("templates={templates}")]);
    let until_phase = async |phase: &str| {
        lab.until(
            "the member reports it",
            async |lab| Some(members(lab, "app").await?["m1"].0.clone()),
            phase.to_owned(),
        )
        .await;
    };

    fs::write(&gate, "").and_then(|()| fs::remove_file(&checked)).expect("it was checked");
    policy(true);
    lab.until("the other files are checked", async |_| Some(checked.exists()), true).await;
    policy(false);
    // Views arrive in order, so a member that has this set also has the policy.
    lab.works(&["config", "put", "other", "a", "--text", "1", "--timeout", "60s"]);
    fs::remove_file(&gate).expect("it was there");
    let staged = lab.set_dir(0, "app").with_file_name(".app.leaseward-next");
    lab.until("they are gone", async |_| Some(staged.exists()), false).await;
    lab.works(&["config", "sync", "app", "--no-wait"]);
    lab.works(&SYNCED);
    assert_eq!(fs::read_to_string(&loaded).expect("it was loaded"), "plain");

    policy(true);
    until_phase("rejected").await;
    policy(false);
    until_phase("applied").await;
}

#[tokio::test]
async fn resync_request_survives_a_policy_change() {
    let lab = lab(&[String::new()]).await;
    let (gate, checked) = gated_check(&lab);
    published(&lab, "app", &[("mode", "plain")]);
    lab.works(&SYNCED);
    fs::write(lab.set_dir(0, "app").join("mode"), "by hand").expect("written");
    fs::write(&gate, "").and_then(|()| fs::remove_file(&checked)).expect("it was checked");
    lab.works(&["config", "sync", "app", "--no-wait"]);
    lab.until("the repair is checked", async |_| Some(checked.exists()), true).await;
    lab.works(&["config", "policy", "app", "check.command=[\"true\", \"{tree}\"]"]);
    let mode = async |lab: &Lab| fs::read_to_string(lab.set_dir(0, "app").join("mode")).ok();
    lab.until("the drift is repaired", mode, "plain".to_owned()).await;
}

#[tokio::test]
async fn lost_content_is_reported_until_it_is_published_again() {
    let mut lab = Lab::start(Plan { voters: 1, machines: 0, ..Plan::default() }).await;
    let (source, mut noise) = (lab.dir().join("noise"), vec![0; 1 << 20]);
    fill_with_noise(&mut noise);
    fs::create_dir(&source).and_then(|()| fs::write(source.join("a"), noise)).expect("written");
    let publish = ["config", "publish", "app", "--from", source.to_str().expect("text")];
    lab.works(&publish);
    lab.kill_voter(0);
    fs::remove_dir_all(lab.voter_data(0).join("blobs")).expect("it was there");
    lab.start_voter(0);
    let sentence = async |lab: &Lab| Some(lab.status().await?["sentence"].as_str()?.contains("config app v1 is lost"));
    lab.until("the member reports it", sentence, true).await;
    assert_eq!(lab.run(&["wait", "cluster=healthy", "--timeout", "300ms"]).0, Some(7));
    let published = lab.get::<serde_json::Value>("/v1/configs/app").await.expect("a set");
    let revision: u64 = published["modified"].as_str().and_then(|it| it.parse().ok()).expect("a revision");
    let may_vote = async |lab: &Lab| Some(lab.client().status().await.ok()?.content_complete.0 >= revision);
    lab.until("the lost version is no obstacle to a vote", may_vote, true).await;
    lab.works(&publish);
    lab.works(&["wait", "cluster=healthy", "--timeout", "25s"]);
}

#[tokio::test]
async fn recreated_set_does_not_pass_for_the_removed_one() {
    let lab = lab(&[String::new()]).await;
    assert_eq!(published(&lab, "app", &[("a", "old")]), 1);
    lab.works(&["config", "rm", "app"]);
    assert_eq!(published(&lab, "app", &[("a", "new")]), 2);
    let (_, _, stderr) = lab.run(&["wait", "config/app=synced@1"]);
    assert!(stderr.contains("LW0816") && stderr.contains("recreated"), "{stderr}");
    let (_, _, stderr) = lab.run(&["config", "put", "app", "a", "--text", "upon the old one", "--if-version", "1"]);
    assert!(stderr.contains("LW0412"), "{stderr}");
    lab.works(&["wait", "config/app=synced@2"]);
}
