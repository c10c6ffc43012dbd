//! Publishing waits until the version is live, and reports what blocks it.

use std::fs;
use std::process::Stdio;

use leaseward_tests::{Lab, Plan};

use crate::config::{lab, replicated_lab};

#[tokio::test]
async fn a_publication_ends_when_every_member_has_it_or_says_who_refused_it() {
    let lab = replicated_lab(&[String::new(), String::new(), String::new()]).await;
    let here = |machine: usize| fs::read_to_string(lab.set_dir(machine, "app").join("a")).unwrap_or_default();
    for text in ["1", "2", "3"] {
        let (code, _, why) = lab.run(&["config", "put", "app", "a", "--text", text]);
        assert_eq!(code, Some(0), "{why}");
        assert!(why.contains(&format!("✓ app v{text}: live on 3 members")), "{why}");
        assert_eq!([here(0), here(1), here(2)], [text; 3], "at once");
    }
    let (code, _, why) = lab.run(&["config", "rollback", "app", "--to", "1"]);
    assert!(code == Some(0) && why.contains("live on 3 members"), "{why}");
    assert_eq!([here(0), here(1), here(2)], ["1"; 3], "at once");

    lab.works(&["config", "policy", "app", "check.command=[\"sh\", \"-c\", \"! grep -q bad {tree}/a\"]"]);
    let (code, said, why) = lab.run(&["config", "put", "app", "a", "--text", "bad", "-o", "json"]);
    assert!(code == Some(1) && why.contains("LW0817") && why.contains("3 members rejected it"), "{why}");
    for machine in ["m1", "m2", "m3"] {
        assert!(why.contains(&format!("{machine}  rejected: ")), "{why}");
        assert!(why.contains(&format!("{machine}: LW0811")), "{why}");
    }
    let version: serde_json::Value = serde_json::from_str(&said).expect("that it is published is said all the same");
    assert_eq!(version["version"], 5);

    // The outcome of a rollout is reported when it ends.
    lab.works(&["config", "put", "app", "a", "--text", "good"]);
    lab.works(&["config", "policy", "app", "rollout.canaries=1", "rollout.max_unavailable=1"]);
    let (code, _, why) = lab.run(&["config", "put", "app", "a", "--text", "bad again"]);
    assert!(code == Some(1) && why.contains("LW0817") && why.contains("is halted"), "{why}");
    assert!(why.contains("leaseward config rollout app abort"), "{why}");
    lab.works(&["config", "rollout", "app", "abort"]);
    lab.works(&["wait", "config/app=synced@8", "--timeout", "30s"]);
    lab.works(&["config", "policy", "app", "rollout.roll_back=true"]);
    let (code, _, why) = lab.run(&["config", "put", "app", "a", "--text", "bad at last"]);
    assert!(code == Some(1) && why.contains("LW0816"), "{why}");
}

#[tokio::test]
async fn a_publication_that_hangs_is_left_when_nothing_moves_any_more() {
    let lab = Lab::start(Plan { voters: 1, machines: 1, ..Plan::default() }).await;
    let gate = lab.dir().join("gate");
    // It outlives an agent that is killed, and ends with the directory then.
    let waits = format!("while test -d {} -a ! -e {}; do sleep 0.05; done", lab.dir().display(), gate.display());
    let script = format!("test ! -e {{tree}}/slow || {waits}");
    lab.works(&[
        "config",
        "policy",
        "app",
        &format!("check={{ command = [\"sh\", \"-c\", \"{script}\"], timeout = \"50m\" }}"),
    ]);
    let put = ["config", "put", "app", "slow", "--text"];
    lab.works(&[&put[..], &["x", "--no-wait", "--timeout", "60s"]].concat());
    let (code, _, why) = lab.run(&[&put[..], &["y", "--timeout", "5s"]].concat());
    assert!(code == Some(7) && why.contains("LW0504") && why.contains("✓ app v2"), "{code:?}: {why}");
    assert!(why.contains("leaseward wait config/app=synced@2"), "{why}");
    // A pinned member is not waited for.
    lab.works(&["config", "pin", "app", "--machine", "m1", "--as-is", "-m", "not now"]);
    let (code, _, why) = lab.run(&[&put[..], &["z"]].concat());
    assert!(code == Some(0) && why.contains("not live on any member yet; did not wait for 1 "), "{code:?}: {why}");
    fs::write(&gate, "").expect("written");
}

#[tokio::test]
async fn publish_fails_if_its_version_is_rolled_back() {
    let lab = lab(&[String::new()]).await;
    let check = "check.command=[\"sh\", \"-c\", \"grep -q good {tree}/page || sleep 600\"]";
    lab.works(&["config", "policy", "app", check, "check.timeout=10m"]);
    lab.works(&["config", "put", "app", "page", "--text", "good"]);
    let mut publishes = lab.command(&["config", "put", "app", "page", "--text", "slow"]);
    let publisher = publishes.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("it starts");
    let newest = async |lab: &Lab| lab.get_at(0, "/v1/configs/app").await?["version"].as_u64();
    lab.until("it is committed", newest, 2).await;
    lab.works(&["config", "rollback", "app", "--to", "1"]);
    let ended = publisher.wait_with_output().expect("it ends");
    let why = String::from_utf8_lossy(&ended.stderr);
    assert!(ended.status.code() == Some(1) && why.contains("LW0816"), "{why}");

    // v6 is v2 again by chance, and has what v5 changed.
    for (flag, value) in [("b", "0"), ("a", "1"), ("a", "0"), ("b", "1"), ("a", "1"), ("b", "0")] {
        lab.works(&["config", "put", "flags", flag, "--text", value]);
    }
    lab.works(&["wait", "config/flags=synced@5"]);
}
