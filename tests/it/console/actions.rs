//! Actions in the console: plan, confirmation, progress and role check.

use std::assert_matches;
use std::fs;

use leaseward_tests::{Lab, Plan};
use reqwest::Method;
use serde_json::{Value, json};

use super::{define, publish, sign_in, start};
use crate::browser::Browser;
use crate::scenario::Scenario;

/// Opens an action's dialog, checks its plan and confirms it. Returns the text of the result.
pub(super) async fn act(lab: &Lab, browser: &mut Browser, button: &str, plan: &[&str], outcome: &str) -> String {
    browser.click(lab, button).await;
    browser.until(lab, plan).await;
    confirm(lab, browser, outcome).await
}

pub(super) async fn confirm(lab: &Lab, browser: &mut Browser, outcome: &str) -> String {
    browser.until_true(lab, "document.querySelector('.flow .same') !== null").await;
    let command = browser.evaluate("document.querySelector('.flow .same code').textContent");
    let script = format!("leaseward() {{ \"$0\" \"$@\" --help; }}; {}", command.as_str().expect("a command"));
    let parsed = std::process::Command::new("sh").args(["-c", &script]).arg(leaseward_tests::binary()).output();
    assert!(parsed.expect("a shell").status.success(), "the CLI does not accept {command}");
    browser.click(lab, "confirm").await;
    browser.until_true(lab, &format!("document.querySelector('.flow h3')?.innerText === '{outcome}'")).await;
    let text = browser.evaluate("document.querySelector('.flow').innerText").to_string();
    browser.click(lab, "close").await;
    text
}

async fn field(lab: &Lab, path: &str, key: &str) -> Value {
    lab.until_some(path, async |lab| lab.get::<Value>(path).await).await[key].clone()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_are_moved_stopped_started_and_drained_only_as_confirmed() {
    let Some((scenario, mut browser)) = start().await else { return };
    let (lab, browser) = (&scenario.lab, &mut browser);
    scenario.apply(&[], "candidates = ['m1', 'm2', 'm3']");
    browser.open("#/server/pay");

    let token = scenario.server().await["token"].clone();
    browser.click(lab, "Move server/pay").await;
    browser.until(lab, &["⚠ Destructive", "pay moves from m1 to m2", "leaseward server move pay --to m2"]).await;
    browser.screenshots("dialog");
    browser.click(lab, "close").await;
    assert_eq!(scenario.phase("running").await["token"], token, "a plan changes nothing");

    // Another operator acts between the plan and its confirmation.
    browser.click(lab, "Move server/pay").await;
    browser.until(lab, &["pay moves from m1 to m2"]).await;
    lab.works(&["server", "move", "pay", "--to", "m3"]);
    browser.click(lab, "confirm").await;
    browser.until(lab, &["The plan has changed", "pay moves from m3 to m2"]).await;
    assert_eq!(scenario.machine().await, 2);
    assert!(confirm(lab, browser, "● done").await.contains("pay on m2: running"));

    act(lab, browser, "Fail back server/pay", &["pay moves from m2 to m1"], "● done").await;
    assert_eq!(scenario.machine().await, 0);
    let token = scenario.server().await["token"].clone();
    act(lab, browser, "Restart server/pay", &["⚠ Destructive", "pay restarts on m1"], "● done").await;
    assert_ne!(scenario.phase("running").await["token"], token);
    act(lab, browser, "Stop server/pay", &["⚠ Destructive", "pay stops on m1"], "● done").await;
    assert_eq!(scenario.server().await["phase"], "stopped");
    let started = act(lab, browser, "Start server/pay", &["pay starts on m1"], "● done").await;
    assert!(!started.contains("Destructive"), "{started}");

    browser.open("#/machine/m1");
    act(lab, browser, "Drain machine/m1", &["pay moves from m1 to m2"], "● done").await;
    assert_eq!(scenario.machine().await, 1);
    browser.open("#/server/pay");
    browser.click(lab, "Move server/pay").await;
    browser.until(lab, &["pay moves from m2 to m3"]).await;
    browser.evaluate("{ const to = document.querySelector('.flow select'); to.value = 'm1'; to.oninput(); }");
    browser.until(lab, &["Nothing was done. LW0413", "m1 is not eligible"]).await;
    assert_eq!(browser.evaluate("document.querySelector('[data-key=confirm]').innerText"), "Plan again");
    browser.open("#/machine/m1");
    act(lab, browser, "Resume machine/m1", &["leaseward machine resume m1"], "● done").await;
    assert_eq!(field(lab, "/v1/machines/m1", "cordon").await, Value::Null);

    define(lab, "servers/spare", json!({ "command": ["sleep", "1000"] })).await;
    lab.works(&["wait", "server/spare=running"]);
    let queue = json!({ "candidates": ["pay", "spare"], "activate": ["true"], "deactivate": ["true"] });
    define(lab, "services/queue", queue).await;
    browser.open("#/service/queue");
    browser.until(lab, &["● active"]).await;
    act(lab, browser, "Move service/queue", &["would move from pay to spare"], "● done").await;
    assert_eq!(field(lab, "/v1/services/queue", "server").await, "spare");
    browser.assert_no_errors(&["status of 409"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_timer_runs_once_even_if_the_response_is_lost() {
    let Some((Scenario { lab, .. }, mut browser)) = start().await else { return };
    define(
        &lab,
        "timers/job",
        json!({ "cron": "0 0 29 2 *", "command": ["sh", "-c", "echo $((6 * 7)) rows; exit 3"] }),
    )
    .await;
    lab.until("every agent runs timers", async |lab| Some(field(lab, "/v1/timers/job", "workers").await), json!(3))
        .await;
    browser.open("#/timer/job");
    browser.click(&lab, "Run now timer/job").await;
    browser.until(&lab, &["Runs the timer once", "Eligible workers: 3"]).await;
    browser.evaluate(
        "{ const real = fetch; window.fetch = async (path, options) => {
            const response = await real(path, options);
            if (!path.endsWith('/run')) return response;
            window.fetch = real;
            throw new TypeError('connection reset');
        } }",
    );
    browser.click(&lab, "confirm").await;
    browser.until(&lab, &["The request may have taken effect", "42 rows"]).await;
    browser.click(&lab, "confirm").await;
    browser.until_true(&lab, "/✖ failed.*42 rows/s.test(document.querySelector('.flow').innerText)").await;
    assert_eq!(field(&lab, "/v1/timers/job/history", "items").await.as_array().unwrap().len(), 1);
    browser.assert_no_errors(&[]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_publisher_of_the_set_can_roll_it_back() {
    let lab = Lab::start(Plan { voters: 1, machines: 2, ..Plan::default() }).await;
    let Some(mut browser) = Browser::start(&format!("http://{}/console/#/config/app", lab.api(0))) else { return };
    for (set, text) in [("app", "one"), ("app", "two"), ("other", "one"), ("other", "two")] {
        publish(&lab, set, &[("app.conf", 0o644, text)], &[]);
    }
    let file = |name: &str| lab.dir().join(name).to_str().unwrap().to_owned();
    lab.works(&["token", "create", "root", "--role", "admin", "--to", &file("root")]);
    lab.works(&[
        "--token-file",
        &file("root"),
        "token",
        "create",
        "ci",
        "--role",
        "publisher:ap*",
        "--to",
        &file("ci"),
    ]);
    sign_in(&mut browser, &fs::read_to_string(file("ci")).unwrap()).await;

    let plan = ["ci (publisher:ap*)", "⚠ Destructive", "the content of v1 as v3", "app.conf"];
    assert!(act(&lab, &mut browser, "Roll back config/app to v1", &plan, "● done").await.contains("live on 2 members"));
    assert_eq!(fs::read_to_string(lab.set_dir(1, "app").join("app.conf")).unwrap(), "one");
    browser.until(&lab, &["console (ci)"]).await;

    browser.open("#/config/other");
    browser.until(&lab, &["config/other v2"]).await;
    let button = "document.querySelector('main .action')";
    assert_eq!(
        browser.evaluate(&format!("{button}.disabled && {button}.title")),
        "Needs the role publisher:other, operator or admin"
    );
    // The API refuses, too.
    browser.evaluate(&format!("{button}.onclick()"));
    browser.until(&lab, &["Nothing was done. LW0403"]).await;
    browser.open("#/admin");
    browser.until(&lab, &["Listing tokens needs the admin role"]).await;
    browser.click(&lab, "sign-out").await;
    browser.until(&lab, &["Sign in"]).await;
    browser.assert_no_errors(&["status of 40", "net::ERR_"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_shown_run_or_rollout_is_stopped_resumed_or_aborted() {
    let Some((scenario, mut browser)) = start().await else { return };
    let (lab, browser) = (&scenario.lab, &mut browser);
    define(lab, "timers/job", json!({ "every": "1s", "command": ["sleep", "1000"] })).await;
    let run_after = async |earlier: &str| {
        let other = async |lab: &Lab| {
            let running = field(lab, "/v1/timers/job", "running").await;
            running["run_id"].as_str().filter(|id| *id != earlier).map(str::to_owned)
        };
        lab.until_some("another run", other).await
    };
    let first = run_after("").await;
    browser.open("#/timer/job");
    browser.click(lab, "Stop run timer/job").await;
    browser.until(lab, &[&format!("Stops run {first}")]).await;
    lab.works(&["timer", "stop", "job", "--run", &first]);
    let second = run_after(&first).await;
    browser.click(lab, "confirm").await;
    let token = field(lab, "/v1/timers/job", "running").await["token"].to_string().replace('"', "");
    browser.until(lab, &["Nothing was done", "has already ended", &format!("token {token}.")]).await;
    browser.until(lab, &[&format!("of run {first} on")]).await;
    browser.click(lab, "close").await;
    lab.works(&["timer", "stop", "job", "--run", &first]);
    lab.works(&["timer", "run", "job", "--no-wait"]);
    let requested = field(lab, "/v1/timers/job", "requested").await;
    lab.works(&["timer", "stop", "job", "--run", requested.as_str().unwrap()]);
    assert_eq!(field(lab, "/v1/timers/job", "requested").await, Value::Null);
    assert_matches!(lab.call(Method::POST, "/v1/timers/job/stop?run=other@manual-1", None).await, Some((422, _)));
    assert_eq!(run_after("").await, second);
    act(lab, browser, "Stop run timer/job", &[&format!("Stops run {second}")], "● done").await;
    let last = field(lab, "/v1/timers/job", "last").await;
    assert_eq!((&last["run_id"], &last["result"]), (&json!(second), &json!("stopped")));

    let release = |text: &str| publish(lab, "app", &[("app.conf", 0o644, text)], &[]);
    let live = || [0, 1, 2].map(|machine| fs::read_to_string(lab.set_dir(machine, "app").join("app.conf")).unwrap());
    release("one");
    lab.works(&["wait", "config/app=synced"]);
    lab.works(&["config", "policy", "app", "rollout.canaries=1", "rollout.bake=1h"]);
    release("two");
    browser.open("#/config/app");
    browser.click(lab, "Abort rollout of config/app v2").await;
    browser.until(lab, &["the content of v1 as v3"]).await;
    release("three");
    browser.click(lab, "confirm").await;
    browser.until(lab, &["Nothing was done. LW0412"]).await;
    browser.click(lab, "close").await;
    act(lab, browser, "Abort rollout of config/app v3", &["the content of v1 as v4"], "● done").await;
    assert_eq!(live(), ["one"; 3]);

    release("five");
    lab.works(&["config", "rollout", "app", "halt"]);
    lab.works(&["config", "policy", "app", "rollout.bake=0s"]);
    browser.until(lab, &["halted by"]).await;
    browser.screenshots("rollout");
    act(lab, browser, "Resume rollout of config/app v5", &["Continues to release v5"], "● done").await;
    assert_eq!(live(), ["five"; 3]);
    browser.assert_no_errors(&["status of 412"]);
}
