//! The list of problems, as the status, the metrics, a webhook and Alertmanager show it.

use std::assert_matches;
use std::fs;

use leaseward_tests::eventually;
use leaseward_tests::site::Site;
use serde_json::Value;

use super::{Listener, WEBHOOK, apply, received, site_with};

const OUTAGE: &str = "server_down:server/pay";

fn outage_at(site: &Site, node: &str) -> Option<Value> {
    let status = site.works(&format!("leaseward --addr {} status -o json || true", site.api(node)));
    let status: Value = serde_json::from_str(&status).ok()?;
    status["problems"].as_array()?.iter().find(|it| it["id"] == OUTAGE).cloned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_outage_is_one_problem_on_every_node_and_under_two_leaders() {
    let Some(mut site) = site_with("python3 curl").await else { return };
    site.join("n2", "voter").await;
    site.join("n3", "voter").await;
    site.until_three_vote("n1").await;
    site.works("echo 200 >status");
    let hook = Listener::start(&site, WEBHOOK).await;

    // Every voter reports that it lacks the file.
    apply(&site, "notify", "ops", &format!("url_file = {:?}\ncluster_name = 'prod'", site.path("url")));
    site.until("leaseward status 2>&1 | grep -c 'node n. is unable to notify receiver ops' | grep -x 3").await;
    site.works(&format!("echo http://127.0.0.1:{} >url", hook.port));
    site.until("leaseward notify test ops").await;

    // The server starts, but never passes its check.
    let check = format!("check = {{ type = 'command', command = ['test', '-e', {:?}] }}", site.path("healthy"));
    fs::write(site.path("pay.toml"), format!("command = ['sleep', '600']\nstart_timeout = '10m'\n{check}")).unwrap();
    site.works("leaseward server apply -f pay.toml --no-wait");
    assert_eq!(outage_at(&site, "n1"), None, "a start is no problem at first");
    let pay_notifications =
        || Vec::from_iter(received(&site).into_iter().map(|it| it["body"].clone()).filter(|it| it["subject"] == "pay"));
    eventually("the outage is announced", async || !pay_notifications().is_empty()).await;
    let (listed, announced) = (outage_at(&site, "n2").unwrap(), pay_notifications().remove(0));
    assert_eq!([&listed["severity"], &listed["next"]], ["critical", "leaseward explain server/pay"]);
    assert_eq!(
        ["event", "problem", "severity", "cluster_name"].map(|key| &announced[key]),
        ["problem", OUTAGE, "critical", "prod"]
    );
    site.works("leaseward cert ca --to ca.pem; leaseward token create prometheus --role metrics --to token");
    let scrape = format!(
        r#"curl -sSf --cacert ca.pem -H "Authorization: Bearer $(cat token)" https://{}/metrics"#,
        site.api("n3")
    );
    assert!(
        site.works(&scrape)
            .contains(r#"leaseward_problem_start_time_seconds{problem="server_down",object="server/pay""#)
    );

    site.until("leaseward node transfer-leader --to n3").await;
    assert_eq!(outage_at(&site, "n3").unwrap()["since"], listed["since"]);
    site.works("touch healthy");
    eventually("its end is announced", async || pay_notifications().iter().any(|it| it["event"] == "problem_resolved"))
        .await;
    let mut all = pay_notifications();
    all.dedup_by_key(|it| it["id"].clone());
    assert_eq!((all.len(), outage_at(&site, "n1")), (2, None), "{all:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_quorum_is_logged_announced_and_in_the_history() {
    let Some(mut site) = site_with("python3").await else { return };
    site.join("m1", "member").await;
    site.works("echo 200 >status");
    let hook = Listener::start(&site, WEBHOOK).await;
    apply(&site, "notify", "ops", &format!("url = 'http://127.0.0.1:{}'", hook.port));
    apply(&site, "server", "pay", "command = ['sleep', '600']\ncandidates = ['m1']");

    // No node survives to see the outage, so it counts from the last renewal that was saved. A busy disk delays that, and
    // a loss that seems to begin before the server's start is not the cause of its outage.
    let now_ms = site.works("date +%s%3N");
    site.until(&format!("awk '$1 > {now_ms} {{ is_new = 1 }} END {{ exit !is_new }}' n1/last-quorum")).await;
    site.kill("n1");
    site.until("grep 'lost its quorum' log/m1; grep 'stopping the server' log/m1").await;
    tokio::time::sleep(std::time::Duration::from_secs(10)).await;
    site.start("n1");
    site.until("leaseward server history pay | grep 'no quorum.*; out of service about .* had no quorum for'").await;
    let outage = site.works("leaseward api GET /v1/servers/pay/history");
    let outage = serde_json::from_str::<Value>(&outage).unwrap()["items"][0]["out_of_service"].take();
    assert!(
        outage.as_str().unwrap().parse::<leaseward_http::model::Duration>().unwrap().millis() >= 10_000,
        "{outage}"
    );

    let bodies = || received(&site).into_iter().map(|it| it["body"].clone());
    let losses = || Vec::from_iter(bodies().filter(|it| it["problem"] == "no_leader:cluster/voters"));
    eventually("the loss is announced", async || !losses().is_empty()).await;
    assert_matches!(&losses()[..], [one] if one["severity"] == "critical", "{:?}", losses());
    assert_eq!(site.works("grep -c 'lost its quorum' log/m1; grep -c 'quorum again' log/m1"), "1\n1");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_alert_fires_while_its_problem_lasts_even_after_a_restart_of_alertmanager() {
    let Some(site) = site_with("python3 curl prometheus-alertmanager").await else { return };
    site.works("echo 200 >status");
    let hook = Listener::start(&site, WEBHOOK).await;
    let route = "route: {receiver: hook, group_by: [id], group_wait: 0s, group_interval: 1s}";
    let receivers =
        format!("receivers: [{{name: hook, webhook_configs: [{{url: 'http://127.0.0.1:{}'}}]}}]", hook.port);
    fs::write(site.path("am.yml"), format!("{route}\n{receivers}")).unwrap();
    let flags = "--config.file=am.yml --storage.path=am --cluster.listen-address= --web.listen-address=127.0.0.1:$PORT";
    let program = format!("prometheus-alertmanager {flags}");
    let manager = Listener::start(&site, &program).await;
    let (port, url) = (manager.port, format!("http://127.0.0.1:{}", manager.port));
    let firing = || serde_json::from_str::<Vec<Value>>(&site.works(&format!("curl -sSf {url}/api/v2/alerts"))).unwrap();

    // Two receivers deliver each notification twice, and neither names the end among its events.
    for (name, path) in [("short", ""), ("long", "/api/v2/alerts")] {
        apply(
            &site,
            "notify",
            name,
            &format!("url = '{url}{path}'\nformat = 'alertmanager'\nevents = ['timer_failed']"),
        );
    }
    apply(
        &site,
        "timer",
        "job",
        &format!("cron = '0 3 29 2 *'\ncommand = ['test', '-e', {:?}]", site.path("repaired")),
    );
    site.fails("leaseward timer run job || leaseward timer run job", "LW0390");
    site.until("test $(leaseward notify ls -o field=.delivered | grep -cx 1) = 2").await;
    let [alert] = &firing()[..] else { panic!("{:?}", firing()) };
    assert_eq!(alert["labels"]["alertname"], "LeasewardTimerFailed");

    drop(manager);
    let _manager = Listener::start_on(&site, &program, port).await;
    eventually("the alert is resent", async || firing().iter().any(|it| it["labels"] == alert["labels"])).await;
    site.until(r#"grep '"status": "firing"' received"#).await;
    site.works("touch repaired; leaseward timer run job");
    eventually("the alert is resolved", async || firing().is_empty()).await;
    site.works("leaseward notify test");
}
