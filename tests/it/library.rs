//! The library as a host program uses it. Of the product's crates, these tests name only `leaseward`.

mod acquire;
mod blocking;
mod config;
mod etcd;
mod examples;
mod hosting;
mod service;
mod singleton;

use std::assert_matches;
use std::time::Duration;

use leaseward::Cluster;
use leaseward_tests::{WAIT_MAX, eventually};
use tempfile::TempDir;

/// A TTL that no test outlasts: neither an expiry nor a scheduled renewal can be what makes it pass.
const HOUR: Duration = Duration::from_secs(3600);

async fn embedded() -> (TempDir, Cluster) {
    let dir = tempfile::tempdir().expect("a directory");
    let builder = Cluster::builder().node("n1").data_dir(dir.path().join("node"));
    let cluster = builder.listen(([127, 0, 0, 1], 0).into()).start().await.expect("it starts");
    (dir, cluster)
}

async fn with_timeout<T>(work: impl Future<Output = T>) -> T {
    tokio::time::timeout(WAIT_MAX, work).await.expect("it finishes in time")
}

/// Waits until the lease `job` has this many waiters.
async fn until_queued(cluster: &Cluster, count: usize) {
    let (published, job) = (cluster.voter().expect("a node").replica().published(), "job".parse().expect("a name"));
    let queued = || published.borrow().state.lease(&job).map_or(0, |lease| lease.waiters.len());
    eventually("the queue has the expected length", async || queued() == count).await;
}

#[tokio::test]
async fn low_level_calls_accept_the_longest_timeouts() {
    use leaseward::client::Client;
    use leaseward::types::{Command, Committed, Connector, Refusal, Reply, Revision, Settings, Transport};
    use leaseward_core::internal::Voter;
    use leaseward_raft::net::connection::CallError;
    use leaseward_raft::net::wire::{NodeStatus, Renewal, Renewed};
    use leaseward_raft::{Replica, Start, StartOptions, Timing};
    use leaseward_state::limits::TTL_MS_MAX;

    let (dir, listen) = (tempfile::tempdir().unwrap(), ([127, 0, 0, 1], leaseward_tests::free_port()).into());
    let mut settings = Settings::new("n1", dir.path(), listen);
    settings.timing = Timing::default();
    let voter = Voter::start_with(settings, Start::Bootstrap, StartOptions::default(), HOUR).await.unwrap();
    Replica::ready(voter.replica()).await;
    let client = Client::with_connector(vec![listen.to_string()], Connector::Plain(Transport::PlainLoopback));
    let NodeStatus { name, .. } = client.status().await.unwrap();
    let open = Command::OpenSession { name, ttl_ms: TTL_MS_MAX };
    let Committed { reply, .. } = client.write_within(open, Duration::MAX).await.unwrap();
    let Reply::Session(session) = reply else { panic!("{reply:?}") };
    let renewed: Result<_, CallError> = client.renew(vec![Renewal { session, known: Revision(0) }], HOUR).await;
    assert_matches!(renewed.unwrap().unwrap()[..], [Renewed::Alive { .. }]);
    let revoked = client.write(Command::Revoke { lease: "job".parse().unwrap(), token: None }).await;
    assert_matches!(revoked, Err(leaseward::Error::Refused(Refusal::NotFound { .. })));
    voter.stop().await;
}
