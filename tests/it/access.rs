//! Roles control who may change config, wherever the client runs.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use leaseward::Error;
use leaseward_state::{Command, MachineName, SetName};
use leaseward_tests::{Lab, Plan};
use reqwest::Method;
use serde_json::Value;

/// Runs a command with a token. Returns its exit code and its standard error.
fn run_with_token(lab: &Lab, token: &Path, args: &[&str]) -> (Option<i32>, String) {
    let file = token.to_str().expect("text");
    let (code, stdout, stderr) = lab.run(&[&["--token-file", file], args].concat());
    (code, format!("{stdout}{stderr}"))
}

async fn http_status(lab: &Lab, method: Method, path: &str) -> Option<u16> {
    Some(lab.call(method, path, None).await?.0)
}

#[tokio::test]
async fn config_access_depends_on_roles_not_machines() {
    let lab = Lab::start(Plan { machines: 2, ..Plan::default() }).await;
    lab.works(&["config", "put", "app", "a.conf", "--text", "one"]);
    lab.works(&["config", "put", "web", "a.conf", "--text", "one"]);
    let file = |name: &str| lab.dir().join(format!("{name}.token"));
    let (root, ci, viewer) = (file("root"), file("ci"), file("eye"));
    let create = |name: &str, role: &str, to: &Path| {
        ["token", "create", name, "--role", role, "--to", to.to_str().expect("text")].map(str::to_owned)
    };
    fn as_strs(owned: &[String]) -> Vec<&str> {
        owned.iter().map(String::as_str).collect()
    }

    // The first token must be able to create the others.
    let (code, _, stderr) = lab.run(&as_strs(&create("eye", "viewer", &viewer)));
    assert!(code == Some(2) && stderr.contains("LW0101") && !viewer.exists(), "{stderr}");
    lab.works(&as_strs(&create("root", "admin", &root)));
    assert_eq!(fs::metadata(&root).expect("it is there").permissions().mode() & 0o777, 0o600);

    // From now on every request needs a token, except the health probes.
    lab.until("every voter has applied it", async |lab| lab.get_at(2, "/v1/configs").await.is_none().into(), true)
        .await;
    assert_eq!(http_status(&lab, Method::GET, "/v1/configs").await, Some(401));
    assert_eq!(http_status(&lab, Method::GET, "/livez").await, Some(200));
    let (code, _, stderr) = lab.run(&["config", "put", "app", "a.conf", "--text", "two"]);
    assert!(code == Some(4) && stderr.contains("LW0401") && stderr.contains("--token-file"), "{stderr}");
    for (name, role, to) in [("ci", "publisher:app", &ci), ("eye", "viewer", &viewer)] {
        let (code, stderr) = run_with_token(&lab, &root, &as_strs(&create(name, role, to)));
        assert_eq!(code, Some(0), "{stderr}");
    }

    let assert_denied = |token: &Path, args: &[&str]| {
        let (code, stderr) = run_with_token(&lab, token, args);
        assert!(code == Some(4) && stderr.contains("LW0403"), "{args:?}: {code:?} {stderr}");
    };
    // A publisher may publish only its own set, under its token's name.
    let (code, stderr) = run_with_token(&lab, &ci, &["config", "put", "app", "a.conf", "--text", "two"]);
    assert_eq!(code, Some(0), "{stderr}");
    let (_, history) = run_with_token(&lab, &viewer, &["config", "history", "app", "-o", "json"]);
    let history: Value = serde_json::from_str(&history).expect("JSON");
    assert!(history["items"][0]["author"].as_str().is_some_and(|author| author.ends_with("(ci)")), "{history}");
    assert_denied(&ci, &["config", "put", "web", "a.conf", "--text", "two"]);
    assert_denied(&ci, &["config", "policy", "app", "drift=repair"]);
    assert_denied(&ci, &["config", "rm", "app"]);
    assert_denied(&ci, &["config", "pin", "app", "--machine", "m1", "--as-is"]);
    assert_denied(&ci, &["token", "ls"]);
    assert_denied(&ci, &["machine", "rm", "m1"]);
    // A viewer changes nothing.
    assert_denied(&viewer, &["config", "put", "app", "a.conf", "--text", "three"]);
    assert_denied(&viewer, &["config", "sync", "app"]);
    assert_eq!(run_with_token(&lab, &viewer, &["config", "ls"]).0, Some(0));

    // Being a member grants no rights: the agents' protocol cannot change a set.
    let set = SetName::new("app").expect("a name");
    let machine = MachineName::new("m1").expect("a name");
    for command in [
        Command::RemoveSet { set: set.clone() },
        Command::Resync { set, machines: vec![machine.clone()] },
        Command::RemoveMachine { machine },
    ] {
        match lab.client().write(command).await {
            Err(Error::Failed { code, .. }) if code == "LW0403" => {}
            other => panic!("{other:?}"),
        }
    }
    // Members still sync through that protocol.
    let live_content = async |lab: &Lab| {
        let text = |machine| fs::read_to_string(lab.set_dir(machine, "app").join("a.conf")).unwrap_or_default();
        Some((text(0), text(1)))
    };
    lab.until("members get what is published", live_content, ("two".into(), "two".into())).await;
    let (code, synced) = run_with_token(&lab, &viewer, &["wait", "config/app=synced"]);
    assert_eq!(code, Some(0), "their reports are accepted: {synced}");
    let (_, events) = run_with_token(&lab, &viewer, &["events", "--for", "token/ci"]);
    assert!(events.contains("access token ci created by ") && events.contains("with roles: publisher:app"), "{events}");

    // A revoked token stops working. Without any token, access is open again.
    assert_eq!(run_with_token(&lab, &root, &["token", "revoke", "ci"]).0, Some(0));
    let (code, stderr) = run_with_token(&lab, &ci, &["config", "put", "app", "a.conf", "--text", "three"]);
    assert!(code == Some(4) && stderr.contains("LW0401"), "{stderr}");
    let (code, stderr) = run_with_token(&lab, &root, &["token", "revoke", "root"]);
    assert!(code == Some(5) && stderr.contains("LW0413"), "no admin token would remain: {stderr}");
    assert_eq!(run_with_token(&lab, &root, &["token", "revoke", "eye"]).0, Some(0));
    assert_eq!(run_with_token(&lab, &root, &["token", "revoke", "root"]).0, Some(0));
    lab.works(&["config", "put", "app", "a.conf", "--text", "three"]);
}
