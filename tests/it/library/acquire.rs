//! Acquiring a lease, giving up, and watching its holder.

use std::assert_matches;
use std::time::Duration;

use leaseward::{CancellationToken, Cluster, Error};
use leaseward_tests::relay::{Link, Relay, Source};
use leaseward_tests::{Lab, Plan, eventually, free_port};
use rustix::process::Signal;
use tokio::time::{sleep, timeout};

use super::{HOUR, embedded, until_queued, with_timeout};

/// Returns a handle that reaches the node only through the relay.
pub(super) async fn relayed(cluster: &Cluster) -> (Relay, Cluster) {
    let listen = ([127, 0, 0, 1], free_port()).into();
    let relay = Relay::start(listen, cluster.client().addresses()[0].parse().expect("an address")).await;
    let client = leaseward::client::Client::new(vec![listen.to_string()], leaseward::types::Transport::PlainLoopback);
    client.status().await.expect("it connects");
    (relay, Cluster::with_client(client))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grant_to_a_dropped_request_is_released() {
    let (_dir, cluster) = embedded().await;
    let (relay, remote) = relayed(&cluster).await;
    relay.set(Source::Client, Link::HoldResponses);
    let waiting = tokio::spawn(remote.lease("job").unwrap().ttl(HOUR).acquire());
    eventually("it is granted", async || cluster.holder("job").await.unwrap().is_some()).await;
    waiting.abort();
    waiting.await.unwrap_err();
    relay.set(Source::Client, Link::Open);
    eventually("it is released", async || cluster.holder("job").await.unwrap().is_none()).await;
}

#[tokio::test]
async fn extreme_durations_work_or_are_refused() {
    let (_dir, cluster) = embedded().await;
    let request = || cluster.lease("job").unwrap().ttl(HOUR);
    // Truncated to 64 bits, this is 3,000 ms.
    let wraps = Duration::from_millis(u64::MAX) + Duration::from_millis(3_001);
    for (request, code) in [
        (request().ttl(Duration::ZERO), "LW0102"),
        (request().ttl(Duration::MAX), "LW0102"),
        (request().ttl(wraps), "LW0102"),
        (request().lock_delay(Duration::MAX), "LW0101"),
        (request().lock_delay(wraps), "LW0101"),
        (request().stop_budget(Duration::MAX), "LW0104"),
        (request().stop_budget(HOUR * 3 / 4), "LW0104"),
    ] {
        assert_eq!(request.acquire().await.unwrap_err().code(), code);
    }
    for (budget, wait) in [(Duration::ZERO, Duration::ZERO), (HOUR * 74 / 100, Duration::MAX)] {
        let lease = request().stop_budget(budget).acquire_timeout(wait).await.unwrap();
        assert_matches!(request().acquire_timeout(Duration::ZERO).await, Err(Error::NotGranted));
        lease.check().unwrap();
        lease.release().await.unwrap();
    }
}

#[tokio::test]
async fn cancelling_one_token_of_a_lease_affects_no_other() {
    let (_dir, cluster) = embedded().await;
    let lease = cluster.lease("job").unwrap().ttl(HOUR).acquire().await.unwrap();
    let other = lease.cancelled();
    lease.cancelled().cancel();
    assert!(!other.is_cancelled());
    drop(lease);
    assert!(other.is_cancelled());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn holder_watch_leaves_a_frozen_node() {
    let lab = Lab::start(Plan::default()).await;
    let mut watch = Cluster::with_client(lab.client()).watch_holder("job").await.unwrap();
    assert_eq!(watch.current(), None);
    lab.signal_voter(0, Signal::STOP);
    let cluster = Cluster::with_client(lab.client_of(1));
    let lease = cluster.lease("job").unwrap().ttl(HOUR).owner("a#1").meta("port", "80").acquire().await.unwrap();
    let holder = with_timeout(watch.changed()).await.unwrap().unwrap();
    assert_eq!((&*holder.owner, holder.token, &*holder.meta["port"]), ("a#1", lease.token(), "80"));
    assert_eq!(cluster.holder("job").await.unwrap(), Some(holder));
    lease.release().await.unwrap();
    assert_eq!(with_timeout(watch.changed()).await.unwrap(), None);
}

mod timed {
    use std::assert_matches;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn abandoned_request_is_withdrawn_at_every_stage() {
        let (_dir, cluster) = embedded().await;
        let _held = cluster.lease("job").unwrap().ttl(HOUR).acquire().await.unwrap();
        // With `HoldResponses`, the first write is applied, but its response never arrives.
        for (before, after) in
            [(Link::Open, Link::Open), (Link::Open, Link::Broken), (Link::HoldResponses, Link::Broken)]
        {
            for is_dropped in [true, false] {
                let ((relay, remote), cancel) = (relayed(&cluster).await, CancellationToken::new());
                relay.set(Source::Client, before);
                let waiting =
                    tokio::spawn(remote.lease("job").unwrap().ttl(HOUR).until_cancelled(cancel.clone()).acquire());
                until_queued(&cluster, 1).await;
                relay.set(Source::Client, after);
                if is_dropped {
                    waiting.abort();
                    waiting.await.unwrap_err();
                } else {
                    cancel.cancel();
                    let ended = timeout(leaseward_core::internal::limits::WRITE_WITHIN * 3 / 4, waiting).await;
                    assert_matches!(ended, Ok(Ok(Err(Error::NotGranted))));
                }
                relay.set(Source::Client, Link::Open);
                until_queued(&cluster, 0).await;
            }
        }
    }

    /// Hands a lease to a waiter after 1.5 s, and returns how often the waiter has renewed.
    async fn renewals_of_a_waiter(cluster: &Cluster) -> u64 {
        let request = cluster.lease("job").expect("a name").ttl(HOUR);
        let first = request.clone().acquire().await.expect("granted");
        let revision = async || cluster.client().status().await.expect("a status").revision;
        let before = revision().await;
        let waiting = tokio::spawn(request.acquire());
        leaseward_tests::eventually("the waiter is queued", async || revision().await > before).await;
        sleep(Duration::from_millis(1_500)).await;
        first.release().await.expect("released");
        // Sooner than a long poll times out.
        let second =
            timeout(Duration::from_secs(7), waiting).await.expect("in time").expect("no panic").expect("granted");
        second.session_status().borrow().renewals
    }

    #[tokio::test]
    async fn waiter_is_notified_and_confirms_by_a_renewal() {
        let (_dir, cluster) = embedded().await;
        let renewals = renewals_of_a_waiter(&cluster).await;
        assert!((1..5).contains(&renewals), "{renewals}");
    }
}
