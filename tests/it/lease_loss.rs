//! A holder always learns that it has lost its lease, and the loss is final.

use std::time::Duration;

use leaseward::{Cluster, Lease, LostReason};
use leaseward_tests::{Lab, Plan, WAIT_MAX};
use reqwest::Method;
use rustix::process::Signal;
use serde_json::json;
use tokio::runtime::{Builder, Runtime};
use tokio::time::timeout;

const TTL: Duration = Duration::from_secs(4);

async fn one_voter() -> Lab {
    Lab::start(Plan { voters: 1, ..Plan::default() }).await
}

async fn acquire(lab: &Lab) -> Lease {
    let request = Cluster::with_client(lab.client()).lease("job").expect("a name");
    request.ttl(TTL).stall_limit(TTL / 8).stop_budget(TTL / 2).acquire_timeout(WAIT_MAX).await.expect("granted")
}

fn assert_expired(lease: &Lease) {
    assert_eq!(lease.check().map_err(|lost| lost.reason), Err(LostReason::Expired));
    assert!(lease.cancelled().is_cancelled() && lease.remaining().is_zero());
}

/// Runs `work` with a lease that a single-threaded runtime of its own has acquired.
async fn with_own_runtime(work: fn(Runtime, Lease)) {
    let lab = one_voter().await;
    let run = move || {
        let runtime = Builder::new_current_thread().enable_all().build().expect("a runtime");
        let lease = runtime.block_on(acquire(&lab));
        work(runtime, lease);
    };
    tokio::task::spawn_blocking(run).await.expect("no panic");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_lease_stays_lost_and_goes_to_the_next_holder() {
    let lab = one_voter().await;
    let lease = acquire(&lab).await;
    lab.signal_voter(0, Signal::STOP);
    timeout(WAIT_MAX, lease.lost()).await.expect("it is lost");
    lab.signal_voter(0, Signal::CONT);
    assert_expired(&lease);
    assert!(acquire(&lab).await.token() > lease.token());
    assert_expired(&lease);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dropping_the_runtime_cancels_the_lease() {
    with_own_runtime(|runtime, lease| {
        let cancelled = lease.cancelled();
        drop(runtime);
        assert!(cancelled.is_cancelled());
        assert_expired(&lease);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hold_fails_if_blocking_work_outlives_the_lease() {
    with_own_runtime(|runtime, lease| {
        runtime.block_on(lease.hold(async { std::thread::sleep(TTL * 3 / 2) })).expect_err("it was lost meanwhile");
        assert_expired(&lease);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renewal_fails_once_the_lease_is_revoked() {
    let lab = one_voter().await;
    let (_, lease) = lab
        .call(Method::PUT, "/v1/leases/batch/job", Some(&json!({ "holder": "me", "ttl": "10m" })))
        .await
        .expect("granted");
    let [session, token] = ["session", "token"].map(|key| lease[key].as_str().expect("a number"));
    let renewals: [&[&str]; 2] = [&["lease", "renew", session], &["lease", "renew", "batch/job", "--token", token]];
    assert_eq!(renewals.map(|words| lab.run(words).0), [Some(0); 2]);
    assert_eq!(lab.run(&["lease", "renew", "batch/job", "--token", "999"]).0, Some(5));
    assert_eq!(lab.run(&["lease", "renew", "batch/job"]).0, Some(2));
    lab.works(&["lease", "revoke", "batch/job"]);
    assert_eq!(renewals.map(|words| lab.run(words).0), [Some(5); 2]);
    let (status, problem) = lab
        .call(Method::POST, "/v1/leases:keepalive", Some(&json!({ "name": "batch/job", "token": token })))
        .await
        .expect("a response");
    assert_eq!((status, problem["code"].as_str()), (409, Some("LW0203")));

    let (_, empty) =
        lab.call(Method::POST, "/v1/sessions", Some(&json!({ "name": "me", "ttl": "10m" }))).await.expect("opened");
    lab.works(&["lease", "renew", empty["id"].as_str().expect("an ID")]);
}
