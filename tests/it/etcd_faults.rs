//! The etcd API under overload, across a snapshot, and on a node that cannot serve. The chaos workload `keys` covers
//! the other faults.

use std::time::Duration;

use leaseward::Cluster;
use leaseward_state::kv::KvCommand;
use leaseward_tests::etcd::{Client, Status, Stream, pb};
use leaseward_tests::key_load::KeyLoad;
use leaseward_tests::site::Site;
use leaseward_tests::{Lab, Plan, SHORT_LOG, WAIT_MAX, eventually, free_port, is_slow_run, snapshots_installed};
use rustix::process::Signal;
use tokio::time::{sleep, timeout};

use crate::alone::memory::Memory;
use crate::backends::on_both_backends;

/// Ranges of 4 MiB whose responses are never read.
const UNREAD: usize = 300;

/// A voter's anonymous memory, in MiB. Without limits, the unread ranges alone would take 1,200.
const MEMORY_MAX: u64 = 600;

/// Puts a key, with retries, and returns the revision.
pub(crate) async fn put(lab: &Lab, voter: usize, key: &str, bytes: usize) -> i64 {
    let put =
        async |lab: &Lab| Client::connect(lab.etcd(voter)).await.ok()?.put(key, vec![7; bytes]).await.ok()?.header;
    lab.until_some("a put succeeds", put).await.revision
}

on_both_backends!(open_watch_continues_through_a_snapshot);
async fn open_watch_continues_through_a_snapshot(base: Plan) {
    let lab = Lab::start(Plan { etcd: true, voter_settings: SHORT_LOG, ..base }).await;
    let (leader, logs) = (lab.leader().await, lab.dir().join("log"));
    let follower = (leader + 1) % lab.voter_count();
    let mut next = put(&lab, follower, "key", 1).await;
    let client = Client::connect(lab.etcd(follower)).await.expect("a connection");
    let create = pb::WatchCreateRequest { key: "key".into(), start_revision: next, ..Default::default() };
    let mut watch = client.watch(create).await.expect("a stream");
    assert!(watch.next().await.expect("a response").created);

    let (before, mut last) = (snapshots_installed(&logs), next);
    // The leader purges its log in the background, so a short absence may not need a snapshot.
    for puts in [30, 90, 270] {
        lab.signal_voter(follower, Signal::STOP);
        for _ in 0..puts {
            last = put(&lab, leader, "key", 128 << 10).await;
            sleep(Duration::from_millis(100)).await;
        }
        lab.signal_voter(follower, Signal::CONT);
        while next <= last {
            let response = timeout(WAIT_MAX, watch.next()).await.expect("the watcher wakes").expect("a response");
            assert!(!response.canceled, "{response:?}");
            for event in response.events {
                assert_eq!(event.kv.expect("a key").mod_revision, next);
                next += 1;
            }
        }
        if snapshots_installed(&logs) > before {
            return;
        }
    }
    panic!("the follower never needed a snapshot");
}

async fn watch_on(lab: &Lab, voter: usize) -> Stream<pb::WatchRequest, pb::WatchResponse> {
    let client = Client::connect(lab.etcd(voter)).await.expect("a connection");
    let mut watch =
        client.watch(pb::WatchCreateRequest { key: "idle".into(), ..Default::default() }).await.expect("a stream");
    assert!(watch.next().await.expect("a response").created);
    watch
}

#[tokio::test]
async fn node_that_cannot_serve_closes_its_connections() {
    let mut lab = Lab::start(Plan { etcd: true, ..Plan::default() }).await;
    let node = (lab.leader().await + 1) % 3;
    let others = [(node + 1) % 3, (node + 2) % 3];
    let local = pb::RangeRequest { key: "key".into(), serializable: true, ..Default::default() };
    let reads = async |lab: &Lab| Client::connect(lab.etcd(node)).await?.range(&local).await;
    put(&lab, node, "key", 1).await;

    // Cut off: only what it has already confirmed is served.
    let mut watch = watch_on(&lab, node).await;
    others.iter().for_each(|other| lab.signal_voter(*other, Signal::STOP));
    assert_eq!(timeout(WAIT_MAX, watch.next()).await.expect("the stream ends").unwrap_err().code, Status::BROKEN);
    let http = reqwest::Client::builder().no_proxy().build().unwrap();
    let post = || http.post(format!("http://{}/v3/kv/put", lab.etcd(node))).body(r#"{"key":"eA=="}"#);
    let (lenient, strict) = tokio::join!(post().send(), post().header("Grpc-Metadata-hasleader", "true").send());
    assert!(lenient.is_err(), "{lenient:?}");
    assert_eq!(strict.unwrap().status(), 503);
    eventually("it serves its own state", async || reads(&lab).await.is_ok_and(|found| found.count == 1)).await;

    // Restarted: its disk may be older than what it has served.
    lab.kill_voter(node);
    lab.start_voter(node);
    let refusal = async |lab: &Lab| {
        let refusal = reads(lab).await.expect_err("a node that has not caught up serves no keys");
        (refusal.code == 14).then_some(())
    };
    lab.until_some("the node refuses a read", refusal).await;
    others.iter().for_each(|other| lab.signal_voter(*other, Signal::CONT));
    put(&lab, node, "key", 2).await;

    // Removed.
    let mut watch = watch_on(&lab, node).await;
    lab.works(&["node", "rm", &format!("n{}", node + 1)]);
    assert_eq!(timeout(WAIT_MAX, watch.next()).await.expect("the stream ends").unwrap_err().code, Status::BROKEN);
    eventually("it accepts no client", async || reads(&lab).await.is_err_and(|it| it.code == Status::BROKEN)).await;
}

#[tokio::test]
async fn port_borrows_most_descriptors_and_reports_when_they_run_out() {
    let (mut site, port) = (Site::new(), free_port());
    let binary = site.works("command -v leaseward");
    site.works(&format!("printf '#!/bin/sh\\nulimit -n 512\\nexec {binary} \"$@\"' >limited; chmod +x limited"));
    site.set_binary(&site.path("limited"));
    site.flags("n1");
    site.configure("n1", &[], &format!("[etcd]\nlisten = '127.0.0.1:{port}'"));
    site.start("n1");
    let connect = async || Client::connect(([127, 0, 0, 1], port).into()).await;
    eventually("the port serves", async || async { connect().await?.get("a").await }.await.is_ok()).await;

    let mut watches = Vec::new();
    let refusal = loop {
        let create = pb::WatchCreateRequest { key: "a".into(), ..Default::default() };
        let mut watch = connect().await.unwrap().watch(create).await.unwrap();
        match watch.next().await {
            Ok(_) => watches.push(watch),
            Err(refusal) => break refusal,
        }
    };
    assert_eq!((watches.len(), refusal.code), (336, 8));
    connect().await.unwrap().put("b", "1").await.unwrap();
    site.until(&format!("leaseward --addr {} status | grep '100% of its 336 connections'", site.api("n1"))).await;
}

mod timed {
    use super::*;

    on_both_backends!(overload_has_bounded_memory_and_ends_no_session);
    async fn overload_has_bounded_memory_and_ends_no_session(base: Plan) {
        let lab = Lab::start(Plan { etcd: true, machines: 1, ..base }).await;
        let (leader, ttl) = (lab.leader().await, lab.ttl());
        let memory = Memory::watch((0..lab.voter_count()).map(|voter| lab.voter_pid(voter)).collect(), MEMORY_MAX);
        // The load reaches this quota.
        lab.client().write(KvCommand::SetQuota { bytes: 9 << 19 }.into()).await.expect("the quota is set");
        for number in 0..8 {
            put(&lab, leader, &format!("big/{number}"), 512 << 10).await;
        }
        let session = async |lab: &Lab| {
            lab.get_at(leader, "/v1/machines/m1").await?.get("session").filter(|id| !id.is_null()).cloned()
        };
        let before = lab.until_some("the agent has a session", session).await;
        let cluster = Cluster::with_client(lab.client_of(leader));
        let lease = cluster.lease("held").expect("a name").ttl(ttl).acquire_timeout(WAIT_MAX).await.expect("a lease");

        let overload = async {
            let load = KeyLoad::start(lab.etcd(leader));
            sleep(ttl / 2 * if is_slow_run() { 12 } else { 1 }).await;
            eventually("the load is served", async || load.served() > 200).await;
            let range = pb::RangeRequest { key: "big/".into(), range_end: "big0".into(), ..Default::default() };
            let mut unread = Vec::new();
            for _ in 0..UNREAD / 30 {
                let client = Client::connect(lab.etcd(leader)).await.expect("a connection");
                for _ in 0..30 {
                    let mut stream = client.stream::<_, pb::RangeResponse>("KV/Range").await.expect("a stream");
                    stream.send(&range).ok();
                    stream.close();
                    unread.push(stream);
                }
            }
            sleep(ttl / 2 * if is_slow_run() { 4 } else { 1 }).await;
            println!("{} requests were served", load.served());
        };
        tokio::select! {
            () = overload => {}
            why = lease.lost() => panic!("{why}"),
        }
        put(&lab, leader, "big/0", 1).await;
        assert_eq!(lab.until_some("the agent has a session", session).await, before);
        memory.holds();
    }
}
