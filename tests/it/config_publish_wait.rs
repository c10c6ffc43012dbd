//! Publishing waits until the version is live, and reports what blocks it.

use std::fs;
use std::process::Stdio;

use leaseward_tests::{Lab, Plan};

use crate::config::{lab, replicated_lab};

#[tokio::test]
async fn publish_waits_for_every_member_or_names_the_one_that_refused() {
    let lab = replicated_lab(&[String::new(), String::new(), String::new()]).await;
    let live_content = |machine: usize| fs::read_to_string(lab.set_dir(machine, "app").join("a")).unwrap_or_default();
    for text in ["1", "2", "3"] {
        let (code, _, stderr) = lab.run(&["config", "put", "app", "a", "--text", text]);
        assert_eq!(code, Some(0), "{stderr}");
        assert!(stderr.contains(&format!("✓ app v{text}: live on 3 members")), "{stderr}");
        assert_eq!([live_content(0), live_content(1), live_content(2)], [text; 3], "at once");
    }
    let (code, _, stderr) = lab.run(&["config", "rollback", "app", "--to", "1"]);
    assert!(code == Some(0) && stderr.contains("live on 3 members"), "{stderr}");
    assert_eq!([live_content(0), live_content(1), live_content(2)], ["1"; 3], "at once");

    lab.works(&["config", "policy", "app", "check.command=[\"sh\", \"-c\", \"! grep -q bad {tree}/a\"]"]);
    let (code, stdout, stderr) = lab.run(&["config", "put", "app", "a", "--text", "bad", "-o", "json"]);
    assert!(code == Some(1) && stderr.contains("LW0817") && stderr.contains("3 members rejected it"), "{stderr}");
    for machine in ["m1", "m2", "m3"] {
        assert!(stderr.contains(&format!("{machine}  rejected: ")), "{stderr}");
        assert!(stderr.contains(&format!("{machine}: LW0811")), "{stderr}");
    }
    let version: serde_json::Value = serde_json::from_str(&stdout).expect("the publish is still reported");
    assert_eq!(version["version"], 5);

    // The outcome of a rollout is reported when it ends.
    lab.works(&["config", "put", "app", "a", "--text", "good"]);
    lab.works(&["config", "policy", "app", "rollout.canaries=1", "rollout.max_unavailable=1"]);
    let (code, _, stderr) = lab.run(&["config", "put", "app", "a", "--text", "bad again"]);
    assert!(code == Some(1) && stderr.contains("LW0817") && stderr.contains("is halted"), "{stderr}");
    assert!(stderr.contains("leaseward config rollout app abort"), "{stderr}");
    lab.works(&["config", "rollout", "app", "abort"]);
    lab.works(&["wait", "config/app=synced@8", "--timeout", "30s"]);
    lab.works(&["config", "policy", "app", "rollout.roll_back=true"]);
    let (code, _, stderr) = lab.run(&["config", "put", "app", "a", "--text", "bad at last"]);
    assert!(code == Some(1) && stderr.contains("LW0816"), "{stderr}");
}

#[tokio::test]
async fn publish_stops_waiting_when_the_rollout_stalls() {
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
    let (code, _, stderr) = lab.run(&[&put[..], &["y", "--timeout", "10s"]].concat());
    assert!(code == Some(7) && stderr.contains("LW0504") && stderr.contains("✓ app v2"), "{code:?}: {stderr}");
    assert!(stderr.contains("leaseward wait config/app=synced@2"), "{stderr}");
    // A pinned member is not waited for.
    lab.works(&["config", "pin", "app", "--machine", "m1", "--as-is", "-m", "not now"]);
    let (code, _, stderr) = lab.run(&[&put[..], &["z"]].concat());
    assert!(
        code == Some(0) && stderr.contains("not live on any member yet; did not wait for 1 "),
        "{code:?}: {stderr}"
    );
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
    let stderr = String::from_utf8_lossy(&ended.stderr);
    assert!(ended.status.code() == Some(1) && stderr.contains("LW0816"), "{stderr}");

    // v6 is v2 again by chance, and has what v5 changed.
    for (flag, value) in [("b", "0"), ("a", "1"), ("a", "0"), ("b", "1"), ("a", "1"), ("b", "0")] {
        lab.works(&["config", "put", "flags", flag, "--text", value]);
    }
    lab.works(&["wait", "config/flags=synced@5"]);
}
