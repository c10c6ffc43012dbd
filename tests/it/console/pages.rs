//! The pages of servers, machines, leases, timers, what-if and admin.

use std::fs;

use leaseward_tests::site::Site;
use leaseward_tests::{Lab, Plan, eventually};
use serde_json::json;

use super::{define, publish, sign_in, start};
use crate::browser::Browser;
use crate::scenario::Scenario;

const HOSTILE: &str = "<img src=x>\nforged\u{202e}\u{1b}[2J";
const ESCAPED: &str = r"<img src=x>\nforged\u{202e}\u{1b}[2J";

/// Finds a time in another format, a missing value or an unescaped character.
pub(super) const FLAW: &str = r"document.body.innerText.match(/.*(\d-\d\dT\d|undefined|NaN|\bnull\b|\[object|[\u202e\x1b]|^forged).*/m)?.[0] ?? null";

fn servers_are(names: &str) -> String {
    format!(
        "[...document.querySelectorAll('[aria-label=Servers] td:first-child')].map((cell) => cell.innerText).join() === '{names}'"
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_page_shows_its_objects_with_failures_first() {
    let Some((Scenario { lab, .. }, mut browser)) = start().await else { return };
    let web = json!({ "command": ["sh", "-c", "echo \"port $((40 * 2)) $0\" | tr '\\n' ' '; echo; exec sleep 1000", HOSTILE], "candidates": ["m1", "m2"] });
    define(&lab, "servers/web-2", web).await;
    let broken =
        json!({ "command": ["sh", "-c", "echo no licence; exit 1"], "restart": { "in_place": 0, "cluster": 1 } });
    define(&lab, "servers/web-10", broken).await;
    define(&lab, "services/queue", json!({ "candidates": ["web-2"], "activate": ["true"], "deactivate": ["true"] }))
        .await;
    define(
        &lab,
        "timers/report",
        json!({ "cron": "0 3 29 2 *", "time_zone": "Asia/Tokyo", "command": ["echo", "sent"] }),
    )
    .await;
    define(&lab, "leases/batch/nightly", json!({ "holder": HOSTILE, "ttl": "10m", "meta": { "note": HOSTILE } })).await;
    lab.works(&["timer", "run", "report"]);
    lab.works(&["machine", "cordon", "m3", "-m", HOSTILE]);
    publish(&lab, "app", &[("a", 0o644, "1\n")], &["-m", HOSTILE]);
    publish(&lab, "app", &[("a", 0o644, "2\u{202e}\n")], &[]);
    lab.works(&["kv", "put", HOSTILE, "hunter2"]);
    lab.works(&["kv", "put", "/app/a b", &HOSTILE.replace('\n', " ")]);
    define(&lab, "kv/key?key=%FF", json!({ "value_base64": "/wA=" })).await;

    define(&lab, "receivers/ops", json!({ "url_file": "/no/such/file", "secret": "hunter2" })).await;
    let floating = json!({ "vips": [{ "ip": "192.0.2.7" }], "candidates": ["gone"] });
    define(&lab, "servers/address?force=true", floating).await;
    for page in ["servers", "server/address"] {
        browser.open(&format!("#/{page}"));
        browser.until(&lab, &["addresses", "192.0.2.7"]).await;
    }
    browser.open("#/receivers");
    let page_text =
        browser.until(&lab, &["✖ failing", "is unable to notify receiver ops", "leaseward notify test ops"]).await;
    assert!(!page_text.contains("hunter2"), "{page_text}");
    // Only after its page is closed, which would otherwise refresh and get a 404.
    lab.works(&["server", "rm", "address"]);

    let pages: [(&str, &[&str]); 23] = [
        ("receivers", &["ops", "cannot read /no/such/file"]),
        ("key?name=/app/a+b", &[r"<img src=x> forged\u{202e}\u{1b}[2J"]),
        ("keys", &["of 256", "/app/a b", ESCAPED, r"\xff"]),
        ("key?base64=/w==", &[r"\xff", "Value, in base64", "/wA="]),
        (
            "overview",
            &["✖ 1 failed", "● 1 running", "✖ critical", "server web-10 failed", "leaseward explain server/web-10"],
        ),
        ("servers", &["✖ failed", "● running", "queue", "● active"]),
        ("server/web-2", &["runs on m1", "eligible", "port 80 <img"]),
        ("server/web-10", &["✖ failed", "no licence", "Start…"]),
        ("service/queue", &["● active", "Logs of web-2", "port 80"]),
        ("machines", &["● connected", "◐ cordoned", ESCAPED]),
        ("machine/m1", &["Drain…", "web-2"]),
        ("leases", &["batch/nightly", "server/web-2", ESCAPED]),
        ("lease/batch%2Fnightly", &["● held", &format!("note={ESCAPED}"), "granted"]),
        ("lease/batch", &["○ free"]),
        ("timers", &["Asia/Tokyo", "-02-28 18:00:00 UTC", "● succeeded"]),
        ("timer/report", &["Run now…", "sent"]),
        ("whatif?down=m1,m2", &["keeps a leader", "✖ unplaced", "leaseward whatif machine 'm1,m2' down"]),
        ("node/n1", &["node/n1", "● up"]),
        ("config", &["Config sets", "3/3"]),
        ("config/app", &["Roll back…", ESCAPED]),
        ("config/app/m1", &["destructive: overwrite edits made by hand"]),
        ("config/app/diff/1/2", &[r"+ 2\u{202e}"]),
        ("events", &["Events (live)", "forged"]),
    ];
    for (page, expected) in pages {
        browser.open(&format!("#/{page}"));
        browser.until(&lab, expected).await;
        assert_eq!(browser.evaluate(FLAW), json!(null), "{page}");
        assert_eq!(browser.evaluate("document.images.length"), 0, "{page}");
        browser.screenshots(&page.replace(|letter: char| !letter.is_alphanumeric(), "-"));
    }

    browser.open("#/keys?prefix=%3C");
    let listed = browser.until(&lab, &[ESCAPED, "leaseward kv ls"]).await;
    assert!(!listed.contains("hunter2") && !listed.contains("/app/"), "{listed}");
    browser.evaluate("document.querySelector('td a').click()");
    browser.until(&lab, &[ESCAPED, "hunter2"]).await;

    browser.open("#/overview");
    browser.until(&lab, &["Warnings"]).await;
    let background =
        |card| format!("getComputedStyle(document.querySelector('.card[aria-label={card}]')).backgroundColor");
    assert_ne!(browser.evaluate(&background("Servers")), browser.evaluate(&background("Leases")));
    assert_eq!(browser.evaluate("document.querySelector('[data-warnings] a').hash"), "#/server/web-10");
    browser.evaluate("document.querySelector('.legend a').click()");
    browser.until_true(&lab, &servers_are("web-10")).await;

    define(&lab, "servers/api", json!({ "command": ["sleep", "1000"] })).await;
    browser.open("#/servers");
    browser.until_true(&lab, &servers_are("web-10,api,web-2")).await;
    for order in ["api,web-2,web-10", "web-10,web-2,api"] {
        browser.click(&lab, "sort-servers-server").await;
        browser.until_true(&lab, &servers_are(order)).await;
    }
    browser.click(&lab, "filter").await;
    browser.type_text("WEB");
    browser.until_true(&lab, &servers_are("web-10,web-2")).await;

    // The bar shrinks in place, without a new revision.
    browser.open("#/leases?prefix=batch/");
    browser.until_true(&lab, "(window.bar = document.querySelector('progress'), window.first = bar?.value) > 0").await;
    browser.until_true(&lab, "bar.value < first").await;

    browser.open("#/whatif");
    browser.click(&lab, "down-m1").await;
    browser.until(&lab, &["web-2\t◐ moves\tm1\tm2"]).await;
    browser.click(&lab, "down-n1").await;
    browser.until(&lab, &["✖ the cluster stops"]).await;
    browser.assert_no_errors(&[]);

    browser.open("#/timer/report");
    browser.until(&lab, &["Run now…"]).await;
    lab.works(&["timer", "rm", "report"]);
    browser.until(&lab, &["Cannot load this page: LW0404"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_admin_page_of_a_tls_cluster_lists_certificates_and_tokens() {
    let Some(mut browser) = Browser::start("about:blank") else { return };
    let mut site = Site::new();
    site.init("").await;
    site.join("m1", "member").await;
    let file = site.path("ops.token");
    site.works(&format!("leaseward token create ops --role admin --to {}", file.display()));
    browser.call("Security.setIgnoreCertificateErrors", &json!({ "ignore": true }));
    browser.call("Page.navigate", &json!({ "url": format!("https://{}/console/#/admin", site.api("n1")) }));
    sign_in(&mut browser, &fs::read_to_string(file).unwrap()).await;
    for row in ["n1\t● up\tleader", "TLS mode: require", "m1\t● valid\tmember", "29 d", "ops\t● valid\tadmin\tnever"]
    {
        eventually(row, async || browser.text().contains(row)).await;
    }
    assert_eq!(browser.evaluate(FLAW), json!(null));
    browser.screenshots("admin");
    browser.assert_no_errors(&["status of 401"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn page_warns_when_its_state_may_be_stale() {
    let mut lab = Lab::start(Plan::default()).await;
    let Some(mut browser) = Browser::start(&format!("http://{}/console/#/servers", lab.api(0))) else { return };
    browser.until(&lab, &["Services"]).await;
    lab.kill_voter(1);
    lab.kill_voter(2);
    browser.until(&lab, &["may be out of date", "no contact with a leader", &format!("n2 at {}", lab.api(1))]).await;
    lab.start_voter(1);
    browser.until_true(&lab, "document.getElementById('stale').hidden").await;
    lab.signal_voter(0, rustix::process::Signal::STOP);
    browser.until(&lab, &["This node does not respond", "Try another voter: ", &format!("n2 at {}", lab.api(1))]).await;
    browser.open("#/timers");
    browser.until(&lab, &["Cannot load this page: the voter does not respond"]).await;
    let link = format!("http://{}/console/#/timers", lab.api(1));
    browser
        .until_true(&lab, &format!("[...document.querySelectorAll('#stale a')].some((a) => a.href === '{link}')"))
        .await;
}
