//! The pages of the less common kinds of objects, and of a crash loop. One cluster on PostgreSQL serves every check.

use leaseward_tests::postgres::Postgres;
use leaseward_tests::{Lab, Plan};
use serde_json::{Value, json};

use super::pages::FLAW;
use super::{SECRET, define, publish};
use crate::browser::Browser;
use crate::scenario::{Scenario, one_voter};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pages_show_postgres_instances_replicas_pins_and_a_crash_loop() {
    let Some(mut browser) = Browser::start("about:blank") else { return };
    // Without PostgreSQL, which reports its own skip, the other pages are still checked.
    let postgres = Postgres::new().await;
    let plan = Plan { leasing: postgres.as_ref().map(Postgres::leasing), ..one_voter() };
    let Some(Scenario { lab, .. }) = Scenario::with_machines(2, plan).await else { return };
    browser.call("Page.navigate", &json!({ "url": format!("http://{}/", lab.api(0)) }));
    browser.until(&lab, &["Recent events"]).await;

    if postgres.is_some() {
        shows(&lab, &mut browser, "overview", &["leasing: postgres", "· schema ", "✖ stops the cluster"]).await;
        shows(&lab, &mut browser, "node/n1", &["node/n1", "● up"]).await;
        shows(&lab, &mut browser, "whatif?down=n1", &["the cluster stops"]).await;
    }
    instances_and_replicas(&lab, &mut browser).await;
    encrypted_set_with_pins(&lab, &mut browser).await;
    crash_loop(&lab, &mut browser).await;
    browser.assert_no_errors(&[]);
}

/// Opens a page, and checks that it has these texts, no flaw and no secret.
async fn shows(lab: &Lab, browser: &mut Browser, page: &str, expected: &[&str]) {
    browser.open(&format!("#/{page}"));
    assert!(!browser.until(lab, expected).await.contains(SECRET), "{page}");
    assert_eq!(browser.evaluate(FLAW), json!(null), "{page}");
    browser.screenshots(&page.replace(|letter: char| !letter.is_alphanumeric(), "-"));
}

async fn instances_and_replicas(lab: &Lab, browser: &mut Browser) {
    define(lab, "servers/db", json!({ "per_machine": true, "command": ["sh", "-c", "echo ready; exec sleep 1000"] }))
        .await;
    shows(lab, browser, "servers", &["db\t● running", "db.m1\t● running\tm1", "db.m2\t● running\tm2"]).await;
    shows(lab, browser, "server/db", &["server/db", "db.m1, db.m2"]).await;
    shows(lab, browser, "server/db.m2", &["instance of", "runs on m2", "ready"]).await;

    let hook = json!(["true"]);
    let primary = json!({ "candidates": ["db"], "activate": hook, "deactivate": hook, "follow": hook, "position": ["echo", "7"] });
    define(lab, "services/primary", primary).await;
    shows(lab, browser, "service/primary", &["● active", "Replicas", "db.m1\t●", "db.m2\t●", "● following"]).await;
}

async fn encrypted_set_with_pins(lab: &Lab, browser: &mut Browser) {
    let key = lab.dir().join("vault.key").to_str().expect("text").to_owned();
    let fingerprint = lab.works(&["config", "key", &key, "--create"]);
    lab.works(&["config", "policy", "vault", &format!("key=\"{}\"", fingerprint.trim())]);
    publish(lab, "vault", &[("db.conf", 0o644, SECRET)], &["--key", &key]);
    publish(lab, "vault", &[("db.conf", 0o644, &format!("{SECRET}!"))], &["--key", &key]);
    // No member has the key.
    shows(lab, browser, "config/vault", &["config/vault v2", "encrypted", "✖ rejected 2"]).await;
    shows(lab, browser, "config/vault/m1", &["✖ rejected", "is not on this machine", "no version is live"]).await;
    shows(lab, browser, "config/vault/diff/1/2", &["db.conf", "not shown: encrypted"]).await;

    publish(lab, "app", &[("a", 0o644, "1\n")], &[]);
    lab.works(&["config", "pin", "app", "--machine", "m2", "--version", "1", "-m", "licence"]);
    publish(lab, "app", &[("a", 0o644, "2\n")], &[]);
    shows(lab, browser, "config/app", &["config/app v2", "Pinned: m2 at v1", "pinned to v1", "licence"]).await;
    shows(lab, browser, "config/app/m2", &["v1, this member", "leaseward config unpin app --machine m2"]).await;
}

async fn crash_loop(lab: &Lab, browser: &mut Browser) {
    let restart = json!({ "in_place": 1, "backoff": ["0s", "1s"] });
    define(lab, "servers/loop", json!({ "command": ["sh", "-c", "exit 7"], "restart": restart })).await;
    define(lab, "servers/missing", json!({ "command": ["/no/such"] })).await;
    // Between two retries, the count still has the restarts on both machines.
    lab.until_some("the loop waits for a retry", async |lab| {
        let server: Value = lab.get("/v1/servers/loop").await?;
        (server["retrying"] == true && server["machine"].is_null() && server["restarts"].as_u64() >= Some(5))
            .then_some(())
    })
    .await;

    for (name, cause, reason) in [("loop", "crashed", "exit 7"), ("missing", "start failed", "No such file")] {
        shows(lab, browser, "failover", &[&format!("{name}\t✖ ongoing\t{cause} (")]).await;
        let history = lab.works(&["server", "history", name]);
        let incidents: Vec<_> = history.lines().filter(|line| !line.starts_with(' ')).collect();
        assert!(matches!(incidents[..], [one] if one.contains(cause) && one.contains(reason)), "{history}");
    }
    browser.evaluate("document.querySelector('[data-key^=incident-loop-]').click()");
    browser.until(lab, &["Failover of loop", "last failure", "exit 7", "interrupted again and again"]).await;
    browser.screenshots("crash-loop");
    lab.works(&["server", "stop", "loop"]);
    browser.until(lab, &["○ abandoned"]).await;
}
