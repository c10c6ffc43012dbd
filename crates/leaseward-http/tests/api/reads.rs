//! Tests read consistency and staleness bounds.

use serde_json::json;
use tokio::time::{Duration, Instant, sleep};

use crate::harness::{Cluster, Response, WAIT_MAX, execute};

fn staleness(response: &Response) -> u64 {
    response.header("leaseward-staleness-ms").parse().unwrap_or_else(|_| panic!("{response:?}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_response_reports_its_staleness() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    for node in 0..3 {
        let at = |path: &str| execute(cluster.request_at(node, "GET", path));
        let response = at("/v1/leases").await;
        assert_eq!(staleness(&response), 0, "linearizable");
        assert_eq!(response.header("leaseward-served-by"), format!("n{}", node + 1));
        assert_eq!(response.header("leaseward-leader"), format!("n{}", leader + 1));
        assert_eq!(staleness(&at("/v1/leases?consistency=leader&max_staleness=0s").await), 0);
        for path in ["/v1/leases?consistency=stale", "/v1/leases?max_staleness=20s", "/livez", "/metrics", "/v1/nodes"]
        {
            let response = at(path).await;
            assert!(response.status.is_success() && staleness(&response) < 20_000, "{path}: {response:?}");
        }
        let opened = execute(cluster.request_at(node, "POST", "/v1/sessions").json(&json!({ "name": "x" }))).await;
        assert_eq!(staleness(&opened), 0, "it shows what it has committed");
        for bad in ["2", "soon", ""] {
            at(&format!("/v1/leases?max_staleness={bad}")).await.problem(422, "LW0101");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consistency_parameters_need_exactly_one_value() {
    let cluster = Cluster::start(1).await;
    for ambiguous in
        ["consistency", "max_staleness", "max_staleness=1s&max_staleness=9s", "consistency=stale&consistency"]
    {
        for path in ["/v1/leases", "/v1/events"] {
            cluster.get(&format!("{path}?{ambiguous}")).await.problem(422, "LW0101");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn isolated_node_returns_503_beyond_max_staleness() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let (cut_off, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let at = |path: String| execute(cluster.request_at(cut_off, "GET", &path));
    let read = |max_staleness: &str| at(format!("/v1/leases?consistency=stale&max_staleness={max_staleness}"));
    read("20s").await.ok(200);
    let stopped = Instant::now();
    cluster.nodes[leader].stop().await;
    cluster.nodes[other].stop().await;
    while stopped.elapsed() < WAIT_MAX {
        let sent = Instant::now();
        let response = read("300ms").await;
        if response.status == 503 {
            break;
        }
        assert!(u128::from(staleness(&response)) <= 301 + sent.elapsed().as_millis(), "it was allowed: {response:?}");
        sleep(Duration::from_millis(20)).await;
    }
    let refused = read("300ms").await;
    assert!(staleness(&refused) >= 300, "{refused:?}");
    assert_eq!(refused.header("retry-after"), "1");
    let refused = refused.problem(503, "LW0505");
    assert_eq!(refused["retryable"], true);
    assert!(refused["detail"].as_str().unwrap().ends_with("`max_staleness` is 300ms"), "{refused}");
    at("/v1/cluster?max_staleness=300ms".into()).await.problem(503, "LW0505");
    at("/v1/events?max_staleness=300ms".into()).await.problem(503, "LW0505");

    let old = at("/v1/leases?consistency=stale".into()).await;
    assert!(old.status.is_success() && staleness(&old) >= 300, "an unbounded read returns local state: {old:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_without_followers_grows_stale() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    for node in (0..3).filter(|node| *node != leader) {
        cluster.nodes[node].stop().await;
    }
    let stopped = Instant::now();
    while stopped.elapsed() < WAIT_MAX {
        let response = execute(cluster.request_at(leader, "GET", "/v1/leases?max_staleness=400ms")).await;
        if response.status == 503 {
            response.problem(503, "LW0505");
            return;
        }
        sleep(Duration::from_millis(20)).await;
    }
    panic!("the node still acts as the leader");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_later_page_is_as_old_as_its_list() {
    let cluster = Cluster::start(1).await;
    let session = cluster.session("job").await;
    for i in 0..3 {
        cluster.put(&format!("/v1/leases/l{i}"), json!({ "session": session, "holder": "h" })).await.ok(200);
    }
    let first = cluster.get("/v1/leases?limit=1").await.ok(200);
    sleep(Duration::from_millis(120)).await;
    let page = first["next_page"].as_str().unwrap();
    let second = cluster.get(&format!("/v1/leases?limit=1&page={page}")).await;
    assert!(staleness(&second) >= 100, "{second:?}");
    cluster.get(&format!("/v1/leases?limit=1&page={page}&max_staleness=50ms")).await.problem(503, "LW0505");
}
