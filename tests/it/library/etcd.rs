//! The etcd API of embedded nodes: access, the loss of the leader, and what a comparison with etcd does not cover.

use leaseward::http::HttpServer;
use leaseward::testing::TestCluster;
use leaseward::{Cluster, Role};
use leaseward_tests::etcd::{Client, Status, pb};
use leaseward_tests::eventually;

use super::{embedded, with_timeout};

async fn serve(cluster: &Cluster) -> (HttpServer, Client) {
    let server = leaseward::etcd::serve(cluster, ([127, 0, 0, 1], 0).into()).await.expect("it listens");
    let client = Client::connect(server.address()).await.expect("it accepts");
    (server, client)
}

fn prefix(name: &str) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest {
        key: format!("{name}/").into(),
        range_end: format!("{name}0").into(),
        ..Default::default()
    }
}

fn refusal<T: std::fmt::Debug>(result: Result<T, Status>) -> String {
    let Status { code, message } = result.expect_err("the call fails");
    format!("{code} {}", message.trim_start_matches("etcdserver: "))
}

#[tokio::test]
async fn token_reaches_only_its_prefix_and_streams_end_with_their_access() {
    let (_dir, cluster) = embedded().await;
    let (_server, anonymous) = serve(&cluster).await;
    let log_in = async |name: &str, password: &str| {
        let request = pb::AuthenticateRequest { name: name.into(), password: password.into() };
        let response = anonymous.call::<_, pb::AuthenticateResponse>("Auth/Authenticate", &request).await;
        response.map(|response| anonymous.with("token", &response.token))
    };
    assert_eq!(refusal(log_in("app", "x").await), "9 authentication is not enabled");
    let id = anonymous.grant(600).await.unwrap().id;
    let put = pb::PutRequest { key: "other/a".into(), lease: id, ..Default::default() };
    anonymous.call::<_, pb::PutResponse>("KV/Put", &put).await.unwrap();
    let mut watch = anonymous.watch(prefix("app")).await.unwrap();
    assert!(!watch.next().await.unwrap().canceled);

    cluster.create_access_token("root", [Role::Admin]).await.unwrap();
    assert_eq!(refusal(with_timeout(watch.next()).await), "3 user name is empty");
    assert_eq!(refusal(anonymous.get("app/a").await), "3 user name is empty");
    let viewer = cluster.create_access_token("viewer", [Role::Viewer]).await.unwrap();
    let token = cluster.create_key_token("app", ["app/"]).await.unwrap();
    assert_eq!(refusal(log_in("root", &token).await), "3 authentication failed, invalid user ID or password");
    let app = log_in("app", &token).await.unwrap();
    let keys = pb::LeaseTimeToLiveRequest { id, keys: true };
    for refused in [
        refusal(anonymous.with("token", &viewer).get("app/a").await),
        refusal(app.get("other/a").await),
        refusal(app.put("other/a", "").await),
        refusal(app.call::<_, ()>("Lease/LeaseTimeToLive", &keys).await),
        refusal(app.call::<_, ()>("Lease/LeaseKeepAlive", &pb::LeaseKeepAliveRequest { id }).await),
        refusal(app.call::<_, ()>("Lease/LeaseRevoke", &pb::LeaseRevokeRequest { id }).await),
    ] {
        assert_eq!(refused, "7 permission denied");
    }
    let refused = app.watch(prefix("other")).await.unwrap().next().await.unwrap();
    assert_eq!(refused.cancel_reason, "rpc error: code = PermissionDenied desc = etcdserver: permission denied");

    let mut watch = app.watch(prefix("app")).await.unwrap();
    watch.next().await.unwrap();
    app.put("app/a", "1").await.unwrap();
    assert_eq!(with_timeout(watch.next()).await.unwrap().events.len(), 1);
    cluster.revoke_access_token("app").await.unwrap();
    assert_eq!(refusal(with_timeout(watch.next()).await), "16 invalid auth token");
    assert_eq!(refusal(app.get("app/a").await), "16 invalid auth token");
    cluster.shutdown().await;
}

#[tokio::test]
async fn idle_watch_survives_a_compaction_and_a_large_revision_comes_in_fragments() {
    let (_dir, cluster) = embedded().await;
    let (server, client) = serve(&cluster).await;
    client.put("a/1", vec![0; 600_000]).await.unwrap();
    client.put("a/2", vec![0; 600_000]).await.unwrap();
    let mut watch =
        client.watch(pb::WatchCreateRequest { prev_kv: true, fragment: true, ..prefix("a") }).await.unwrap();
    watch.next().await.unwrap();
    client.put("b", "").await.unwrap();
    let revision = client.put("b", "").await.unwrap().header.unwrap().revision;
    client.call::<_, ()>("KV/Compact", &pb::CompactionRequest { revision, physical: false }).await.unwrap();
    let delete = pb::DeleteRangeRequest { key: "a/".into(), range_end: "a0".into(), prev_kv: false };
    client.call::<_, ()>("KV/DeleteRange", &delete).await.unwrap();
    for has_more in [true, false] {
        let response = with_timeout(watch.next()).await.unwrap();
        assert_eq!((response.fragment, response.events.len()), (has_more, 1));
    }
    server.stop().await;
    assert_eq!(refusal(with_timeout(watch.next()).await), "14 server stopped");
    cluster.shutdown().await;
}

#[tokio::test]
async fn web_pages_and_unsupported_calls_are_refused_and_counted() {
    let (_dir, cluster) = embedded().await;
    let ((server, client), http) = (serve(&cluster).await, reqwest::Client::builder().no_proxy().build().unwrap());
    for (name, value, status) in [("host", "localhost", 200), ("host", "page.test", 403), ("origin", "null", 403)] {
        let request = http.post(format!("http://{}/v3/kv/range", server.address())).header(name, value);
        assert_eq!(request.body(r#"{"key":"eA=="}"#).send().await.unwrap().status(), status, "{name}: {value}");
    }
    assert_eq!(client.call::<_, ()>("Cluster/MemberAdd", &()).await.unwrap_err().code, 12);
    let api = leaseward::http::serve(&cluster, ([127, 0, 0, 1], 0).into()).await.unwrap();
    let page = http.get(format!("http://{}/metrics", api.address())).send().await.unwrap().text().await.unwrap();
    assert!(page.contains(r#"leaseward_etcd_requests_total{code="PermissionDenied",method="Range"} 2"#), "{page}");
    cluster.shutdown().await;
}

#[tokio::test]
async fn waiter_leaves_the_queue_with_its_call_or_its_lease_and_an_observer_sees_each_value() {
    let (_dir, cluster) = embedded().await;
    let (_server, client) = serve(&cluster).await;
    let campaign = async |value: &str| {
        let (name, lease) = ("chair".into(), client.grant(600).await.unwrap().id);
        let mut call = client.stream::<_, pb::CampaignResponse>("/v3electionpb.Election/Campaign").await.unwrap();
        call.send(&pb::CampaignRequest { name, lease, value: value.into() }).unwrap();
        call.close();
        (call, lease)
    };
    let queue = pb::RangeRequest { key: "chair/".into(), range_end: "chair0".into(), ..Default::default() };
    let until_queued = async |count| {
        eventually("the queue has its length", async || client.range(&queue).await.unwrap().count == count).await;
    };
    let mut observer = client.stream::<_, pb::LeaderResponse>("/v3electionpb.Election/Observe").await.unwrap();
    observer.send(&pb::LeaderRequest { name: "chair".into() }).unwrap();
    observer.close();
    let leader = campaign("a").await.0.next().await.unwrap().leader;
    assert_eq!(with_timeout(observer.next()).await.unwrap().kv.unwrap().value, b"a");

    let (cancelled, _) = campaign("cancelled").await;
    until_queued(2).await;
    let (mut expired, id) = campaign("expired").await;
    until_queued(3).await;
    let (mut last, _) = campaign("d").await;
    until_queued(4).await;
    drop(cancelled);
    client.call::<_, ()>("Lease/LeaseRevoke", &pb::LeaseRevokeRequest { id }).await.unwrap();
    assert_eq!(refusal(with_timeout(expired.next()).await), "2 mutex: session is expired");
    until_queued(2).await;
    assert!(futures_util::FutureExt::now_or_never(last.next()).is_none(), "the leader has not resigned");

    for value in ["b", "c"] {
        let request = pb::ProclaimRequest { leader: leader.clone(), value: value.into() };
        client.call::<_, ()>("/v3electionpb.Election/Proclaim", &request).await.unwrap();
    }
    client.call::<_, ()>("/v3electionpb.Election/Resign", &pb::ResignRequest { leader }).await.unwrap();
    with_timeout(last.next()).await.unwrap();
    for value in [b"b", b"c", b"d"] {
        assert_eq!(with_timeout(observer.next()).await.unwrap().kv.unwrap().value, value);
    }
    cluster.shutdown().await;
}

#[tokio::test]
async fn progress_is_not_reported_below_the_start_of_a_watcher() {
    let (_dir, cluster) = embedded().await;
    let (_server, client) = serve(&cluster).await;
    let mut watch = client.watch(pb::WatchCreateRequest { start_revision: 100, ..prefix("a") }).await.unwrap();
    assert!(watch.next().await.unwrap().created);
    let negative = Some(pb::WatchCreateRequest { start_revision: -1, ..prefix("a") });
    watch
        .send(&pb::WatchRequest { progress_request: Some(pb::WatchProgressRequest {}), ..Default::default() })
        .unwrap();
    watch.send(&pb::WatchRequest { create_request: negative, ..Default::default() }).unwrap();
    let next = with_timeout(watch.next()).await.unwrap();
    assert_eq!(next.cancel_reason, "etcdserver: mvcc: required revision has been compacted");
    cluster.shutdown().await;
}

mod timed {
    use super::*;

    #[tokio::test]
    async fn isolated_leader_renews_nothing_and_ends_the_watches_that_need_a_leader() {
        let cluster = TestCluster::start(3).await.unwrap();
        let leader = cluster.leader().await.unwrap();
        let (_server, client) = serve(&cluster.node(leader)).await;
        let (id, strict) = (client.grant(600).await.unwrap().id, client.with("hasleader", "true"));
        let (mut lenient, mut watch) =
            (client.watch(prefix("a")).await.unwrap(), strict.watch(prefix("a")).await.unwrap());
        assert!(lenient.next().await.unwrap().created && watch.next().await.unwrap().created);

        cluster.isolate(leader);
        assert_eq!(refusal(with_timeout(watch.next()).await), "14 no leader");
        let keepalive = pb::LeaseKeepAliveRequest { id };
        let (renewed, read) = tokio::join!(client.call::<_, ()>("Lease/LeaseKeepAlive", &keepalive), client.get("a/1"));
        assert_eq!([refusal(renewed), refusal(read)], ["14 no leader"; 2]);
        client.range(&pb::RangeRequest { key: "a/1".into(), serializable: true, ..Default::default() }).await.unwrap();

        cluster.heal();
        eventually("a write succeeds", async || client.put("a/1", "").await.is_ok()).await;
        assert!(!with_timeout(lenient.next()).await.unwrap().events.is_empty());
    }
}
