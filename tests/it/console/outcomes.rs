//! The console reports the outcome that the command line reports, and each count once.

use std::fs;

use leaseward_tests::Lab;
use serde_json::json;

use super::actions::{act, confirm};
use super::{CHECK, SECRET, define, publish, sign_in, start};
use crate::browser::Browser;
use crate::scenario::Scenario;

const DIALOG: &str = "document.querySelector('.flow').innerText";

/// The steps share one cluster and one browser.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dialogs_and_counts_agree_with_the_command_line() {
    let Some((Scenario { mut lab, .. }, mut browser)) = start().await else { return };
    move_to_a_machine_where_the_server_exits_fails(&lab, &mut browser).await;
    retried_server_keeps_its_buttons(&lab, &mut browser).await;
    rollback_that_members_reject_fails(&lab, &mut browser).await;
    edit_is_shown_and_outlasts_a_rollback_to_the_same_content(&lab, &mut browser).await;
    lost_machine_stays_lost_and_is_counted_once(&mut lab, &mut browser).await;
    viewer_reads_why_it_can_neither_act_nor_see_edits(&lab, &mut browser).await;
    browser.assert_no_errors(&["status of 40", "net::ERR_"]);
}

async fn move_to_a_machine_where_the_server_exits_fails(lab: &Lab, browser: &mut Browser) {
    let command = ["sh", "-c", "test $LEASEWARD_MACHINE != m2 || exit 7; exec sleep 1000"];
    let spec = json!({ "command": command, "candidates": ["m1", "m2", "m3"], "restart": { "in_place": 0 } });
    for name in ["web", "twin"] {
        define(lab, &format!("servers/{name}"), spec.clone()).await;
        lab.works(&["wait", &format!("server/{name}=running")]);
        lab.works(&["server", "move", name, "--to", "m1"]);
    }
    browser.open("#/server/web");

    browser.click(lab, "Fail back server/web").await;
    browser.until(lab, &["no server would change"]).await;
    assert_eq!(browser.evaluate(&format!("{DIALOG}.includes('Destructive')")), false);
    browser.click(lab, "close").await;

    // A stalled agent could report the exit later than the default three seconds.
    browser.evaluate(
        r"{ const real = fetch; window.fetch = (path, options) =>
            real(/operations\/\d+$/.test(path) ? `${path}?stable_for=1h` : path, options); }",
    );
    let shown = act(lab, browser, "Move server/web", &["web moves from m1 to m2"], "✖ failed").await;
    assert!(shown.contains("instead, after it failed on m2") && shown.contains("7"), "{shown}");
    let (code, _, stderr) = lab.run(&["server", "move", "twin", "--to", "m2", "--stable-for", "1h"]);
    assert!(code == Some(1) && stderr.contains("instead, after it failed on m2"), "{stderr}");
    lab.works(&["server", "stop", "twin"]);
    lab.works(&["server", "stop", "web"]);
}

async fn retried_server_keeps_its_buttons(lab: &Lab, browser: &mut Browser) {
    let script = "Promise.all([import('/console/actions/placement.js'), import('/console/dom.js')]).then(([{ serverActions }, { h }]) => {
        const machines = ['m1', 'm2'].map((name) => ({ name, connected: true }));
        const server = { name: 'web', wanted: 'running', retrying: true, spec: { candidates: ['m1', 'm2'] } };
        const attempts = [['failed', null], ['failed', 'm1'], ['running', 'm1'], ['running', 'm2']];
        const rows = attempts.map(([phase, machine]) => h('div', {}, serverActions({ ...server, phase, machine }, machines)));
        return [...new Set(rows.map((row) => row.textContent))];
    })";
    browser.until(lab, &["○ stopped"]).await;
    assert_eq!(browser.evaluate(script), json!(["Start…⚠ Restart…⚠ Move…Fail back…⚠ Stop…"]));
}

/// Publishes a version, and waits until every member has it.
fn release(lab: &Lab, set: &str, text: &str) {
    publish(lab, set, &[("app.conf", 0o644, text), ("own.key", 0o600, "old")], &[]);
    lab.works(&["wait", &format!("config/{set}=synced")]);
}

async fn rollback_that_members_reject_fails(lab: &Lab, browser: &mut Browser) {
    release(lab, "checked", "bad");
    release(lab, "checked", "good");
    lab.works(&["config", "policy", "checked", CHECK]);
    browser.open("#/config/checked");
    let shown = act(lab, browser, "Roll back config/checked to v1", &["the content of v1 as v3"], "✖ failed").await;
    for expected in ["LW0817: checked v3 is published, but 3 members rejected it", "m2: ", "the second says why"] {
        assert!(shown.contains(expected) && !shown.contains("applied"), "{expected}: {shown}");
    }
    let (code, _, stderr) = lab.run(&["config", "rollback", "checked", "--to", "1"]);
    assert!(code == Some(1) && stderr.contains("checked v4 is published, but 3 members rejected it"), "{stderr}");
    lab.works(&["config", "rm", "checked"]);
}

async fn edit_is_shown_and_outlasts_a_rollback_to_the_same_content(lab: &Lab, browser: &mut Browser) {
    ["a = 1\n", "a = 2\n", "a = 1\n"].into_iter().for_each(|text| release(lab, "app", text));
    let file = |name: &str| lab.set_dir(1, "app").join(name);
    fs::write(file("app.conf"), "a = 9\n").expect("written");
    fs::write(file("own.key"), SECRET).expect("written");
    browser.open("#/config/app/m2");
    let page = browser.until(lab, &["- a = 1", "+ a = 9", "own.key", "not shown: not readable by all users"]).await;
    assert!(!page.contains(SECRET), "{page}");

    browser.open("#/config/app");
    browser.click(lab, "Roll back config/app to v1").await;
    browser.until(lab, &["The edits made by hand on m2 stay"]).await;
    let shown = confirm(lab, browser, "◐ done, with warnings").await;
    assert!(shown.contains("app v4: live on 3 members") && shown.contains("app: m2: app.conf"), "{shown}");
    let (code, _, stderr) = lab.run(&["config", "rollback", "app", "--to", "1"]);
    assert!(code == Some(0) && stderr.contains("warning: app: m2: app.conf"), "{stderr}");
    assert_eq!(fs::read_to_string(file("app.conf")).expect("it is there"), "a = 9\n");
}

async fn lost_machine_stays_lost_and_is_counted_once(lab: &mut Lab, browser: &mut Browser) {
    lab.works(&["machine", "drain", "m3", "-m", "firmware"]);
    lab.kill_agent(2);
    browser.open("#/config/app");
    browser.until(lab, &["1 in sync, 2 out of sync", "● applied 1", "≠ drifted 1", "✖ lost 1"]).await;

    browser.open("#/machine/m3");
    let shown = act(lab, browser, "Resume machine/m3", &["machine resume m3"], "◐ done, with warnings").await;
    let (code, _, stderr) = lab.run(&["machine", "resume", "m3"]);
    assert_eq!(code, Some(0), "{stderr}");
    for text in [shown, stderr] {
        assert!(text.contains("m3 is still lost") && !text.contains("accepts servers"), "{text}");
    }

    // This advice is listed, although it does not degrade the cluster.
    lab.works(&["config", "policy", "app", "reload.server=absent"]);
    browser.open("#/overview");
    browser.until(lab, &["1 in sync", "2 out of sync", "reloads server absent"]).await;
    let counts_its_rows = "document.querySelector('main .notice').innerText
        .includes(` ${document.querySelectorAll('[data-warnings] tbody tr').length} problems`)";
    browser.until_true(lab, counts_its_rows).await;
}

async fn viewer_reads_why_it_can_neither_act_nor_see_edits(lab: &Lab, browser: &mut Browser) {
    let file = |name: &str| lab.dir().join(name).to_str().expect("text").to_owned();
    lab.works(&["token", "create", "root", "--role", "admin", "--to", &file("root")]);
    lab.works(&["--token-file", &file("root"), "token", "create", "eye", "--role", "viewer", "--to", &file("eye")]);
    sign_in(browser, &fs::read_to_string(file("eye")).expect("it is there")).await;
    browser.until(lab, &["eye (viewer)"]).await;

    browser.open("#/server/web");
    let page = browser.until(lab, &["Start…", "Needs the role operator or admin"]).await;
    assert!(page.contains("Reading logs needs the operator role"), "{page}");
    browser.open("#/config/app/m2");
    let page = browser.until(lab, &["needs the operator role", "leaseward config diff app --machine m2"]).await;
    assert!(!page.contains("a = 9"), "{page}");
}
