//! Long polls of a lease.

use std::time::Duration;

use leaseward_state::{Command, FencingToken, LeaseName, SessionId};
use serde_json::json;
use tokio::time::{Instant, timeout};

use crate::harness::{Cluster, Response, WAIT_MAX, execute};

const JOB: &str = "/v1/leases/batch/job";

/// Polls at the last node, and fails unless the poll returns long before its `wait`.
async fn poll(cluster: &Cluster, previous: &Response) -> Response {
    let path = format!("{JOB}?wait=10m&after={}", previous.header("leaseward-revision"));
    timeout(WAIT_MAX, execute(cluster.request_at(cluster.nodes.len() - 1, "GET", &path))).await.expect("a change")
}

/// Checks that a poll blocks through an unrelated write, and returns its response to `change`.
async fn poll_during<T>(cluster: &Cluster, previous: &Response, change: impl Future<Output = T>) -> Response {
    let mut poll = Box::pin(poll(cluster, previous));
    let (early, _) = tokio::join!(timeout(Duration::from_millis(200), &mut poll), cluster.session("unrelated"));
    assert!(early.is_err(), "{early:?}");
    change.await;
    poll.await
}

async fn acquire(cluster: &Cluster) -> Response {
    cluster.put(JOB, json!({ "holder": "a", "ttl": "1h" })).await
}

async fn release(cluster: &Cluster, held: &Response) {
    cluster.delete(&format!("{JOB}?token={}", held.json()["token"].as_str().unwrap())).await.ok(204);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn poll_returns_on_grant_queueing_handover_and_release() {
    let cluster = Cluster::start(3).await;
    let held = poll_during(&cluster, &cluster.get(JOB).await, acquire(&cluster)).await;
    assert_eq!(held.json()["holder"], "a");
    let waiter = cluster.put(JOB, json!({ "holder": "b", "ttl": "1h", "wait": "1m" }));
    let (granted, next) = tokio::join!(waiter, async {
        let queued = poll(&cluster, &held).await;
        assert_eq!(queued.json()["waiting"][0]["holder"], "b");
        poll_during(&cluster, &queued, release(&cluster, &held)).await
    });
    assert_eq!(granted.ok(200)["token"], next.json()["token"]);
    assert_eq!(poll_during(&cluster, &next, release(&cluster, &next)).await.status, 404);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_between_two_polls_are_not_missed() {
    let cluster = Cluster::start(1).await;
    let free = cluster.get(JOB).await;
    release(&cluster, &acquire(&cluster).await).await;
    assert_eq!(poll(&cluster, &free).await.status, 404);

    let held = cluster.put(JOB, json!({ "holder": "a", "ttl": "1h", "lock_delay": "1m" })).await;
    let number = |key: &str| held.json()[key].as_str().unwrap().parse::<u64>().unwrap();
    let (sessions, token) = (vec![SessionId(number("session"))], FencingToken(number("token")));
    cluster.as_leader(|term| Command::CloseSessions { sessions, term }).await;
    let delayed = poll(&cluster, &held).await;
    assert_eq!(delayed.json()["state"], "delayed");
    let lease = LeaseName::new("batch/job").unwrap();
    let end = cluster.as_leader(|term| Command::EndDelay { lease, token, term });
    assert_eq!(poll_during(&cluster, &delayed, end).await.status, 404, "the delay ends during the poll");
    let free = poll(&cluster, &delayed).await;
    assert_eq!(free.status, 404, "the delay ended before the poll");
    assert_eq!(poll_during(&cluster, &free, acquire(&cluster)).await.status, 200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn poll_times_out_with_the_lease_and_refuses_bad_parameters() {
    let cluster = Cluster::start(1).await;
    acquire(&cluster).await.ok(200);
    let started = Instant::now();
    assert_eq!(cluster.get(&format!("{JOB}?wait=200ms")).await.ok(200)["holder"], "a");
    assert!(started.elapsed() >= Duration::from_millis(200));
    cluster.get(&format!("{JOB}?wait=1m&after=999999")).await.problem(410, "LW0207");
    for query in ["wait=1d", "wait=soon", "after=-1"] {
        assert_eq!(cluster.get(&format!("{JOB}?{query}")).await.status, 422, "{query}");
    }
}
