//! The list of incidents and the failover timeline.

use serde_json::{Value, json};

use super::start;

/// The steps of each lane.
const LANES: &str = "Object.fromEntries([...document.querySelectorAll('.lane')].map((lane) =>
    [lane.firstChild.innerText, [...lane.querySelectorAll('.step > :first-child')].map((step) => step.innerText)]))";

/// Where the bound is drawn, as a share of the outage's bar.
const BOUND: &str = "{ const box = (query) => document.querySelector(query).getBoundingClientRect();
    (box('.bound').left - box('.interval.bad').left) / box('.interval.bad').width }";

fn millis(value: &Value) -> f64 {
    leaseward_state::value::duration(value.as_str().expect("text")).expect("a duration").as_secs_f64() * 1e3
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failover_is_drawn_to_scale_and_its_link_outlives_the_history() {
    let Some((mut scenario, mut browser)) = start().await else { return };
    scenario.apply(&[], "candidates = ['m1', 'm2']");
    browser.open("#/failover");
    browser.until(&scenario.lab, &["no interruption"]).await;
    scenario.lab.kill_machine(0);
    let lab = &scenario.lab;
    browser.until(lab, &["Latest: pay", "● recovered", "machine lost", "m1 → m2"]).await;
    browser.screenshots("failover");

    let history: Value = lab.get("/v1/servers/pay/history").await.unwrap();
    let all: Value = lab.get("/v1/incidents").await.unwrap();
    let incident = &history["items"][0];
    assert_eq!(all["items"][0]["incident"], *incident);
    browser.click(lab, &format!("incident-pay-{}", incident["revision"].as_str().unwrap())).await;
    browser.until(lab, &["Failover of pay"]).await;
    browser.screenshots("incident");
    let lanes = browser.evaluate(LANES);
    assert_eq!(lanes["m1"], json!(["last renewal", "silent, may still be running"]));
    assert_eq!(lanes["leader"][0], "waits for the lease to expire");
    assert_eq!(lanes["m2"].as_array().unwrap().last().unwrap(), "first good check");
    let share = millis(&incident["bound"]) / millis(&incident["out_of_service"]);
    assert!((browser.evaluate(BOUND).as_f64().unwrap() - share).abs() < 0.002);
    let link = browser.evaluate("document.querySelector('[data-key=permanent]').hash").as_str().unwrap().to_owned();

    // No candidate is left, and the operator gives up.
    scenario.lab.kill_machine(1);
    let lab = &scenario.lab;
    browser.open("#/failover");
    browser.until(lab, &["✖ ongoing"]).await;
    lab.works(&["server", "stop", "pay", "--no-wait"]);
    browser.until(lab, &["○ abandoned", "an operator stops the server", "no recovery"]).await;
    let first: Value = lab.get("/v1/incidents?limit=1").await.unwrap();
    let second: Value = lab.get(&format!("/v1/incidents?page={}", first["next_page"].as_str().unwrap())).await.unwrap();
    assert_eq!([&first["items"][0]["outcome"], &second["items"][0]["outcome"]], ["abandoned", "recovered"]);
    browser.assert_no_errors(&[]);

    // A cluster that does not have the incident draws it from the link.
    drop((browser, scenario));
    let (other, mut browser) = start().await.unwrap();
    browser.open(&link);
    browser.until(&other.lab, &["Failover of pay", "the copy in the link"]).await;
    assert_eq!(browser.evaluate(LANES), lanes);
    browser.open(&link[..link.len() - 40]);
    browser.until(&other.lab, &["the link is damaged"]).await;
}
