//! Waiting for a set or the cluster succeeds only when files and content are present, not just when version numbers
//! match.

use std::fs;

use leaseward_tests::{Lab, Plan, fill_with_noise};
use rustix::process::Signal;

use crate::config::{lab, published};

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
