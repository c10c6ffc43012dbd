//! Tests metrics, alert rules and the dashboard against a running cluster.

use std::collections::BTreeSet;
use std::fs;
use std::process::{Child, Command};

use leaseward_test_support::left_out;
use leaseward_tests::postgres::Postgres;
use leaseward_tests::site::Site;
use leaseward_tests::{Lab, Plan, eventually, free_port};
use serde_json::Value;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

fn shipped(name: &str) -> String {
    fs::read_to_string(format!("{ROOT}/config/monitoring/{name}")).expect("readable")
}

fn reference(name: &str) -> String {
    fs::read_to_string(format!("{ROOT}/docs/reference/{name}.md")).expect("readable")
}

fn is_installed(program: &str) -> bool {
    Command::new(program).arg("--version").output().inspect_err(|_| left_out!("needs {program}")).is_ok()
}

fn names(text: &str) -> BTreeSet<&str> {
    text.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| word.starts_with("leaseward_")).collect()
}

fn value(page: &str, series: &str) -> Option<f64> {
    page.lines().find_map(|line| line.strip_prefix("leaseward_")?.strip_prefix(series)?.strip_prefix(' ')?.parse().ok())
}

fn http() -> reqwest::Client {
    reqwest::Client::builder().no_proxy().build().expect("a client")
}

async fn scrape(lab: &Lab, voter: usize) -> String {
    let response = http().get(format!("http://{}/metrics", lab.api(voter))).send().await;
    response.expect("a response").text().await.expect("text")
}

struct Prometheus {
    process: Child,
    address: String,
}

impl Prometheus {
    /// Follows the monitoring guide, with a shorter scrape interval.
    fn start(site: &Site) -> Self {
        site.works("leaseward cert ca > ca.pem; leaseward token create prometheus --role metrics --to metrics.token");
        let config = (1..=3).fold(shipped("prometheus.yml").replace("15s", "1s"), |config, n| {
            config.replace(&format!("10.0.0.1{n}:7420"), &site.api(&format!("n{n}")))
        });
        fs::write(site.path("prometheus.yml"), config).expect("written");
        fs::write(site.path("alerts.yml"), shipped("alerts.yml")).expect("written");
        site.works("promtool check config prometheus.yml");
        let address = format!("127.0.0.1:{}", free_port());
        let process = Command::new("prometheus")
            .args(["--config.file=prometheus.yml", "--storage.tsdb.path=tsdb", "--web.listen-address", &address])
            .current_dir(site.path(""))
            .stderr(fs::File::create(site.path("log/prometheus")).expect("a log"))
            .spawn();
        Self { process: process.expect("it starts"), address }
    }

    async fn until_data(&self, query: &str) {
        let number = async || {
            let request = http().get(format!("http://{}/api/v1/query", self.address)).query(&[("query", query)]);
            let response: Value = request.send().await.ok()?.json().await.ok()?;
            assert_ne!(response["errorType"], "bad_data", "{query}: {response}");
            response["data"]["result"].as_array()?.iter().find(|series| series["value"][1] != "NaN").cloned()
        };
        eventually(query, async || number().await.is_some()).await;
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        self.process.kill().ok();
        self.process.wait().ok();
    }
}

#[test]
fn every_alert_has_a_runbook_and_passes_its_rule_test() {
    for alert in shipped("alerts.yml").lines().filter_map(|line| line.trim().strip_prefix("- alert: ")) {
        assert!(shipped("alerts.test.yml").contains(&format!("alertname: {alert}\n")), "{alert}");
        assert!(reference("alerts").contains(&format!("## {alert}\n")), "{alert}");
    }
    if is_installed("promtool") {
        let tests = format!("{ROOT}/config/monitoring/alerts.test.yml");
        let output = Command::new("promtool").args(["test", "rules", &tests]).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prometheus_scrapes_a_failover_and_every_dashboard_query_has_data() {
    if !["prometheus", "promtool", "curl"].into_iter().all(is_installed) {
        return;
    }
    let mut site = Site::new();
    // The queries below expect this TTL.
    site.lease_ttl = "10s";
    site.init("").await;
    site.renumber("n2");
    site.renumber("n3");
    let prometheus = Prometheus::start(&site);
    site.join("n2", "voter").await;
    site.join("n3", "voter").await;
    site.until_three_vote("n1").await;
    for (kind, name, spec) in [
        ("server", "web", "command = ['/bin/sleep', '600']\ncandidates = ['n2', 'n3']"),
        ("service", "queue", "candidates = ['web']\nactivate = ['/bin/true']\ndeactivate = ['/bin/true']"),
        ("notify", "ops", "command = ['/bin/true']"),
        ("timer", "report", "cron = '0 3 29 2 *'\ncommand = ['/bin/true']\ncandidates = ['n1']"),
    ] {
        fs::write(site.path(&format!("{name}.toml")), spec).unwrap();
        site.works(&format!("leaseward {kind} apply -f {name}.toml"));
    }
    site.works("leaseward timer run report; leaseward config put app private.toml --text 'max = 1'");
    prometheus.until_data("sum(leaseward_service_activations_total) == 3").await;
    site.until("leaseward node transfer-leader --to n2").await;
    site.kill("n2");
    prometheus.until_data("ALERTS{alertname='LeasewardQuorumAtRisk'}").await;
    site.works("leaseward lease acquire private-job --holder private-holder --ttl 1s");
    for query in [
        "increase(leaseward_failover_total{server='web',reason='machine_lost'}[5m]) > 0",
        "leaseward_failover_seconds_count{phase='start'} == 1",
        "leaseward_failover_seconds_sum{phase='detect'} == 10",
        "leaseward_server_downtime_seconds_total > 10",
        "leaseward_lease_expired_total{kind='client'} == 1",
        "leaseward_lease_expired_total{kind='server'} == 1",
        "leaseward_shim_kills_total{reason='lease_expired'} == 1",
        "leaseward_timer_attempts_total{result='succeeded'} == 1",
        "leaseward_raft_leader_changes_total > 0",
        "leaseward_lease_margin_seconds_sum / leaseward_lease_margin_seconds_count > 1 < 10",
    ] {
        prometheus.until_data(query).await;
    }

    let dashboard: Value = serde_json::from_str(&shipped("dashboard.json")).unwrap();
    for panel in dashboard["panels"].as_array().unwrap().iter().filter(|panel| panel["type"] != "row") {
        for target in panel["targets"].as_array().unwrap() {
            let query = target["expr"].as_str().unwrap().replace("$job", "leaseward");
            prometheus.until_data(&query.replace("$__rate_interval", "5m")).await;
        }
    }
    // Each selector of an alert, with its labels. The PostgreSQL test covers that backend's metrics.
    for selector in shipped("alerts.yml").split([' ', '\n', '(', ')', '[']) {
        if selector.starts_with("leaseward_") && !selector.starts_with("leaseward_database_") {
            // The rule test covers labels that span several lines.
            let selector = selector.trim_end_matches('{');
            prometheus.until_data(selector).await;
        }
    }

    let curl = "curl -sSf --cacert ca.pem --oauth2-bearer $(cat metrics.token)";
    let [n1, n2] = ["n1", "n2"].map(|node| format!("{curl} https://{}/metrics", site.api(node)));
    site.fails(&format!("{n1}/private-path"), "404");
    let page = site.works(&format!("{n1} >page; promtool check metrics <page; cat page"));
    assert!(!page.contains("private"), "{page}");
    assert_eq!(value(&page, r#"http_requests_total{code="404",route="unmatched"}"#), Some(1.0));

    // A restarted node replays the failover, and must not count it.
    site.start("n2");
    site.until(&format!("{n2} | grep ^leaseward_failover_total")).await;
    let page = site.works(&n2);
    assert_eq!(value(&page, r#"failover_total{reason="machine_lost",server="web"}"#), Some(0.0));
    assert_eq!(value(&page, r#"timer_attempts_total{result="succeeded",timer="report"}"#), Some(0.0));

    site.works("leaseward timer rm report; leaseward service rm queue; leaseward server stop web");
    site.until("leaseward server rm web").await;
    let page = site.works(&n1);
    assert!(["server=", "service=", "timer="].iter().all(|label| !page.contains(label)), "{page}");
    assert_eq!(value(&page, r#"servers{phase="running"}"#), Some(0.0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn postgres_nodes_export_exactly_the_documented_metrics() {
    let Some(postgres) = Postgres::new().await else { return };
    let leasing = Some(postgres.leasing());
    let lab = Lab::start(Plan { voters: 2, machines: 1, leasing, etcd: true, ..Plan::default() }).await;
    // The etcd API's request metrics appear on first use.
    leaseward_tests::etcd::Client::connect(lab.etcd(0)).await.unwrap().get("a").await.unwrap();
    for histogram in ["storage_fsync", "raft_commit_latency", "lease_renew", "lease_margin"] {
        let count = format!("{histogram}_seconds_count");
        eventually(&count, async || value(&scrape(&lab, lab.leader().await).await, &count) > Some(0.0)).await;
    }
    let page = scrape(&lab, 0).await;
    let exported: BTreeSet<_> = page.lines().filter(|line| line.starts_with("# TYPE")).flat_map(names).collect();
    assert_eq!(exported, names(&reference("metrics")));
    assert!(names(&shipped("alerts.yml")).is_subset(&names(&page)));
    lab.until_some("both nodes are measured", async |lab| {
        let stats = &lab.status().await?["node_stats"];
        let is_measured = |node| stats[node]["clock_offset_ms"].is_i64() && stats[node]["fsync_p99_ms"].is_f64();
        ["n1", "n2"].into_iter().all(is_measured).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn counters_keep_events_that_left_the_history_between_scrapes() {
    let lab = Lab::start(Plan { voters: 1, log: "warn", ..Plan::default() }).await;
    lab.works(&["lease", "acquire", "job", "--ttl", "1s"]);
    let has_expiry = || lab.works(&["events", "--for", "lease/job"]).contains("expired");
    eventually("the lease expires", async || has_expiry()).await;
    let client = lab.client();
    let open = leaseward_state::Command::OpenSession { name: "filler".into(), ttl_ms: 1_000 };
    eventually("the history drops the expiry", async || {
        futures_util::future::join_all((0..500).map(|_| client.write(open.clone()))).await;
        !has_expiry()
    })
    .await;
    assert_eq!(value(&scrape(&lab, 0).await, r#"lease_expired_total{kind="client"}"#), Some(1.0));
}
