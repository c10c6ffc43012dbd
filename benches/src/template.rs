//! Measures the time from the request to move a server until three members have reloaded a template that names it.

use std::fs;
use std::time::Duration;

use leaseward_tests::{Lab, Plan, WAIT_MAX, eventually};
use reqwest::Method;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::figures::millis;

const MOVES: usize = 11;

/// Members coalesce changes that follow each other within a second.
const REST: Duration = Duration::from_millis(1_500);

pub(crate) async fn follows_move() -> Value {
    let lab = Lab::start(Plan { machines: 3, log: "warn", ..Plan::default() }).await;
    let spec = lab.dir().join("web.toml");
    fs::write(&spec, "candidates = ['m1', 'm2']\ncommand = ['sleep', '1000']").expect("written");
    lab.works(&["server", "apply", "-f", spec.to_str().expect("text")]);
    let reload = "reload.command=['sh', '-c', 'read m <$LEASEWARD_TARGET/backend; echo $m >$LEASEWARD_TARGET.loaded']";
    lab.works(&["config", "policy", "lb", "templates=true", reload]);
    let template = "{{ servers.web.machine }} {{ machines[servers.web.machine].address }}\n";
    lab.works(&["config", "put", "lb", "backend.tmpl", "--text", template]);

    let mut took = Vec::new();
    for to in ["m2", "m1"].into_iter().cycle().take(MOVES) {
        let runs = async || lab.get_at(0, "/v1/servers/web").await.is_some_and(|server| server["phase"] == "running");
        eventually("the server runs", runs).await;
        sleep(REST).await;

        let has_loaded =
            |member| fs::read_to_string(lab.set_dir(member, "lb.loaded")).is_ok_and(|it| it.starts_with(to));
        let began = Instant::now();
        let response = lab.call(Method::POST, &format!("/v1/servers/web/move?to={to}"), None).await;
        while !(0..3).all(has_loaded) {
            assert!(began.elapsed() < WAIT_MAX, "the move to {to} was not reloaded: {response:?}");
            sleep(Duration::from_millis(1)).await;
        }
        took.push(began.elapsed().as_secs_f64() * 1_000.0);
    }
    json!({ "members": 3, "move_to_reloaded": millis(&took) })
}
