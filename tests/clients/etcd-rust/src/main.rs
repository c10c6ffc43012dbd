//! Tests a server with the `etcd-client` crate. It reads etcdctl's variables, and also passes against etcd.

use std::env::var;
use std::time::Duration;

use etcd_client::{
    Certificate, Client, Compare, CompareOp, ConnectOptions, DeleteOptions, Error, EventType, GetOptions,
    LeaseGrantOptions, LeaseTimeToLiveOptions, LockOptions, ProclaimOptions, PutOptions, ResignOptions, SortOrder,
    SortTarget, TlsOptions, Txn, TxnOp, TxnOpResponse, WatchFilterType, WatchOptions, WatchResponse, WatchStream,
};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let user = var("ETCDCTL_USER")?;
    let (name, password) = user.split_once(':').ok_or("ETCDCTL_USER must be NAME:PASSWORD")?;
    let ca = Certificate::from_pem(std::fs::read(var("ETCDCTL_CACERT")?)?);
    let options = ConnectOptions::new().with_user(name, password).with_tls(TlsOptions::new().ca_certificate(ca));
    let endpoints: Vec<_> = var("ETCDCTL_ENDPOINTS")?.split(',').map(str::to_owned).collect();
    let checks = async {
        let mut client = Client::connect(&endpoints, Some(options.with_require_leader(true))).await?;
        let leader = client.status().await?.leader();
        let list = client.member_list().await?;
        let member = list.members().iter().find(|member| member.id() == leader).expect("the leader is a member");
        assert!(endpoints.contains(&member.client_urls()[0]));
        keys(&mut client).await?;
        transactions(&mut client).await?;
        leases(&mut client).await?;
        locks_and_elections(&mut client).await?;
        watches(&mut client).await
    };
    Ok(tokio::time::timeout(Duration::from_secs(60), checks).await??)
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, Error>, code: i32, text: &str) {
    let Err(Error::GRpcStatus(status)) = result else { panic!("expected {text:?}, got {result:?}") };
    assert_eq!((status.code() as i32, status.message()), (code, text));
}

async fn put(client: &mut Client, key: &str, value: &str) -> Result<i64, Error> {
    Ok(client.put(key, value, None).await?.header().expect("a header").revision())
}

async fn next(stream: &mut WatchStream) -> Result<WatchResponse, Error> {
    Ok(stream.message().await?.expect("the stream is open"))
}

async fn keys(client: &mut Client) -> Result<(), Error> {
    let first = put(client, "/app/keys/b", "1").await?;
    put(client, "/app/keys/a", "2").await?;
    let replaced = client.put("/app/keys/b", vec![255; 500_000], Some(PutOptions::new().with_prev_key())).await?;
    assert_eq!(replaced.prev_key().expect("the old value").value(), b"1");
    let newest = GetOptions::new().with_prefix().with_sort(SortTarget::Mod, SortOrder::Descend).with_limit(1);
    let page = client.get("/app/keys/", Some(newest)).await?;
    assert_eq!((page.count(), page.more(), page.kvs()[0].value().len()), (2, true, 500_000));
    assert_eq!(client.delete("/app/keys/", Some(DeleteOptions::new().with_prefix())).await?.deleted(), 2);
    assert_eq!(client.get("/app/keys/b", Some(GetOptions::new().with_revision(first))).await?.kvs()[0].value(), b"1");
    assert_refused(client.get("/other", None).await, 7, "etcdserver: permission denied");
    Ok(())
}

async fn transactions(client: &mut Client) -> Result<(), Error> {
    let create = Txn::new().when([Compare::create_revision("/app/door", CompareOp::Equal, 0)]).and_then([TxnOp::put(
        "/app/door",
        "open",
        None,
    )]);
    for is_first in [true, false] {
        let outer = Txn::new().and_then([TxnOp::txn(create.clone()), TxnOp::get("/app/door", None)]);
        let responses = client.txn(outer).await?.op_responses();
        let [TxnOpResponse::Txn(inner), TxnOpResponse::Get(read)] = &responses[..] else { panic!("{responses:?}") };
        assert_eq!((inner.succeeded(), read.kvs()[0].version()), (is_first, 1));
    }
    Ok(())
}

async fn leases(client: &mut Client) -> Result<(), Error> {
    let chosen = LeaseGrantOptions::new().with_id(42);
    let id = client.lease_grant(50, Some(chosen.clone())).await?.id();
    assert_refused(client.lease_grant(50, Some(chosen)).await, 9, "etcdserver: lease already exists");
    client.put("/app/held", "1", Some(PutOptions::new().with_lease(id))).await?;
    let (mut keepalive, mut renewals) = client.lease_keep_alive(id).await?;
    keepalive.keep_alive().await?;
    assert_eq!(renewals.message().await?.expect("a renewal").ttl(), 50);
    let lease = client.lease_time_to_live(id, Some(LeaseTimeToLiveOptions::new().with_keys())).await?;
    assert_eq!(lease.keys(), [b"/app/held"]);
    client.lease_revoke(id).await?;
    keepalive.keep_alive().await?;
    assert_eq!(renewals.message().await?.expect("a refusal").ttl(), 0);
    assert_eq!(client.get("/app/held", None).await?.count(), 0);
    Ok(())
}

async fn locks_and_elections(client: &mut Client) -> Result<(), Error> {
    let lease = client.lease_grant(50, None).await?.id();
    let lock = client.lock("/app/lock", Some(LockOptions::new().with_lease(lease))).await?;
    assert_eq!(lock.key(), format!("/app/lock/{lease:x}").as_bytes());
    assert_eq!(client.get(lock.key(), None).await?.count(), 1);
    client.unlock(lock.key()).await?;
    assert_eq!(client.get(lock.key(), None).await?.count(), 0);

    let leader = client.campaign("/app/vote", "first", lease).await?.take_leader().expect("a leader");
    let mut observer = client.observe("/app/vote").await?;
    assert_eq!(observer.message().await?.expect("a value").kv().expect("a key").value(), b"first");
    client.proclaim("second", Some(ProclaimOptions::new().with_leader(leader.clone()))).await?;
    assert_eq!(observer.message().await?.expect("a value").kv().expect("a key").value(), b"second");
    client.resign(Some(ResignOptions::new().with_leader(leader))).await?;
    assert_refused(client.leader("/app/vote").await, 2, "election: no leader");
    Ok(())
}

async fn watches(client: &mut Client) -> Result<(), Error> {
    let start = put(client, "/app/watched", "1").await?;
    let from_start = WatchOptions::new().with_start_revision(start);
    let mut stream = client.watch("/app/watched", Some(from_start.clone().with_watch_id(7))).await?;
    assert!(next(&mut stream).await?.created());
    assert_eq!(next(&mut stream).await?.events()[0].kv().expect("a key").mod_revision(), start);
    stream.cancel(7).await?;
    assert!(next(&mut stream).await?.canceled());

    stream.watch("/app/watched", Some(from_start.with_filters([WatchFilterType::NoPut]).with_prev_key())).await?;
    assert!(next(&mut stream).await?.created());
    client.delete("/app/watched", None).await?;
    let response = next(&mut stream).await?;
    let event = &response.events()[0];
    assert_eq!((event.event_type(), event.prev_kv().expect("the old value").value()), (EventType::Delete, &b"1"[..]));
    stream.request_progress().await?;
    assert_eq!(next(&mut stream).await?.header().expect("a header").revision(), start + 1);
    Ok(())
}
