//! What an operator types and looks for: times, keys, versions, hosts and tokens. One cluster serves every check.

use std::fs;
use std::time::Duration;

use leaseward_tests::Lab;
use serde_json::json;

use super::{define, publish, sign_in, start};
use crate::browser::Browser;
use crate::scenario::Scenario;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_finds_events_keys_versions_and_holders() {
    let Some((Scenario { lab, .. }, mut browser)) = start().await else { return };
    for text in ["one\n", "two\n", "three\n", "four\n"] {
        publish(&lab, "app", &[("a", 0o644, text)], &[]);
    }
    times_are_read_as_they_are_shown(&lab, &mut browser).await;
    any_two_versions_are_compared(&lab, &mut browser).await;
    lease_has_its_host_and_back_keeps_the_place(&lab, &mut browser).await;
    failed_run_shows_its_exit_code_and_last_line(&lab, &mut browser).await;
    // Last, because the first token ends the access without one.
    reader_of_keys_signs_in_and_searches(&lab, &mut browser).await;
    browser.assert_no_errors(&["status of 401", "status of 422"]);
}

/// Replaces the text of a field, and leaves it.
async fn enter(lab: &Lab, browser: &mut Browser, field: &str, text: &str) {
    browser.click(lab, field).await;
    browser.evaluate("document.activeElement.select()");
    browser.type_text(text);
    browser.key("Escape");
}

async fn times_are_read_as_they_are_shown(lab: &Lab, browser: &mut Browser) {
    browser.call("Emulation.setTimezoneOverride", &json!({ "timezoneId": "Asia/Tokyo" }));
    browser.open("#/events?kinds=config");
    browser.until(lab, &["Events (live)", "app v1 published"]).await;
    let oldest = browser.evaluate("[...document.querySelectorAll('td:first-child time')].at(-1).innerText");
    let oldest = oldest.as_str().expect("a time");

    // Read in the browser's zone, the time without its suffix would be nine hours earlier.
    for since in [oldest, oldest.trim_end_matches(" UTC"), &oldest[..10], "1h"] {
        enter(lab, browser, "since", "soon").await;
        browser.until(lab, &["since: `soon` is not a time"]).await;
        enter(lab, browser, "since", since).await;
        browser.until(lab, &["app v1 published"]).await;
        assert!(lab.works(&["events", "--since", since]).contains("app v1 published"), "{since}");
    }
    enter(lab, browser, "until", &format!("{} 23:59:59", &oldest[..10])).await;
    browser.until(lab, &["Events (history)", "app v1 published"]).await;

    enter(lab, browser, "until", "later").await;
    browser.until(lab, &["until: `later` is not a time"]).await;
    browser.reload(lab).await;
    browser.until_true(lab, "document.querySelector('[data-key=until]')?.value === 'later'").await;
}

async fn any_two_versions_are_compared(lab: &Lab, browser: &mut Browser) {
    browser.open("#/config/app");
    for (from, to, lines) in [(1, 3, ["- one", "+ three"]), (4, 2, ["- four", "+ two"])] {
        browser.until(lab, &["Compare"]).await;
        browser.evaluate(&format!(
            "document.getElementById('compare-from').value = {from}; document.getElementById('compare-to').value = {to}"
        ));
        browser.click(lab, "compare").await;
        browser.until(lab, &lines).await;
    }
}

async fn lease_has_its_host_and_back_keeps_the_place(lab: &Lab, browser: &mut Browser) {
    for number in 10..60 {
        define(lab, &format!("leases/job-{number}"), json!({ "holder": "chosen", "ttl": "10m" })).await;
    }
    // A program of the library comes through the peer port.
    let program = leaseward::Cluster::connect(&lab.peer(0).to_string()).await.expect("it connects");
    let request = program.lease("library").expect("a name").ttl(Duration::from_secs(600));
    let _held = request.acquire().await.expect("the lease is free");
    assert_eq!(lab.works(&["lease", "get", "library", "-o", "field=.host"]).trim(), "n1");

    browser.open("#/leases");
    browser.until(lab, &["job-59\t● held\tchosen\tn1"]).await;
    let place = browser.evaluate("scrollTo(0, 600), scrollY");
    assert_eq!(place, 600);
    browser.evaluate("document.querySelector('a[href$=job-40]').click()");
    browser.until(lab, &["lease/job-40", "of client chosen on n1 is open"]).await;
    assert_eq!(browser.evaluate("scrollY"), 0);
    browser.evaluate("history.back()");
    browser.until_true(lab, "location.hash === '#/leases' && scrollY === 600").await;
}

async fn failed_run_shows_its_exit_code_and_last_line(lab: &Lab, browser: &mut Browser) {
    define(lab, "timers/long", json!({ "cron": "0 3 29 2 *", "command": ["sh", "-c", "seq 200; exit 3"] })).await;
    browser.open("#/timer/long");
    browser.click(lab, "Run now timer/long").await;
    browser.click(lab, "confirm").await;
    let shows_the_end =
        "{ const log = document.querySelector('.flow .log'), box = (part) => part.getBoundingClientRect();
        log !== null && log.scrollHeight > log.clientHeight && box(log.firstChild).bottom - box(log).bottom < 2
            && document.querySelector('.flow').innerText.includes('exit code 3') }";
    browser.until_true(lab, shows_the_end).await;
    browser.click(lab, "close").await;
}

async fn reader_of_keys_signs_in_and_searches(lab: &Lab, browser: &mut Browser) {
    for key in ["/app/db/Password", "/app/web/port", "/other/password"] {
        lab.works(&["kv", "put", key, "1"]);
    }
    browser.open("#/keys");
    let [root, reader] = ["root", "reader"].map(|name| lab.dir().join(name).to_str().expect("text").to_owned());
    lab.works(&["token", "create", "root", "--role", "admin", "--to", &root]);
    lab.works(&["--token-file", &root, "token", "create", "reader", "--role", "keys-read:/app/", "--to", &reader]);

    sign_in(browser, "hunter2 ✓").await;
    browser.until(lab, &["The token was refused: this is not an access token"]).await;
    sign_in(browser, &fs::read_to_string(reader).expect("the token was written")).await;
    assert!(!browser.until(lab, &["/app/db/Password", "/app/web/port"]).await.contains("/other/"));
    enter(lab, browser, "contains", "passw").await;
    browser.until_true(lab, "!document.body.innerText.includes('/app/web/port')").await;
    assert!(!browser.until(lab, &["/app/db/Password"]).await.contains("/other/"));
}
