//! Starting and stopping embedded nodes and cluster handles, through the `leaseward` crate alone.

mod builder;
mod deploy;
mod host;
mod recovery;
mod shutdown;
mod test_kit;

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::try_join_all;
use leaseward::{Builder, Cluster, LeaseRequest};
use leaseward_tests::{WAIT_MAX, eventually, free_port};
use tempfile::TempDir;

/// A request for a lease that cannot expire during a test.
fn job(cluster: &Cluster) -> LeaseRequest {
    cluster.lease("job").expect("a name").ttl(Duration::from_secs(600))
}

async fn within<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(WAIT_MAX, future).await.expect("timed out")
}

async fn commits(cluster: &Cluster) {
    within(job(cluster).acquire()).await.expect("committed").release().await.expect("committed");
}

/// Waits until the cluster consists of `count` voters.
async fn until_voters(cluster: &Cluster, count: usize) {
    let all_vote =
        async || cluster.nodes().await.is_ok_and(|all| all.len() == count && all.iter().all(|node| node.is_voter));
    eventually("all nodes vote", all_vote).await;
}

fn code<T>(result: leaseward::Result<T>) -> String {
    result.map(drop).expect_err("it fails").code().to_owned()
}

/// The directories and addresses of three nodes with one peer list.
struct Trio {
    dir: TempDir,
    addresses: [SocketAddr; 3],
}

impl Trio {
    fn new() -> Self {
        Self {
            dir: tempfile::tempdir().expect("a directory"),
            addresses: [(); 3].map(|()| ([127, 0, 0, 1], free_port()).into()),
        }
    }

    fn node(&self, i: usize) -> Builder {
        let node = Cluster::builder().node(format!("n{i}")).data_dir(self.dir.path().join(format!("n{i}")));
        node.listen(self.addresses[i]).bootstrap(self.addresses.map(|address| address.to_string()))
    }

    async fn start(&self) -> Vec<Cluster> {
        let nodes = within(try_join_all((0..3).map(|i| self.node(i).start()))).await.expect("started");
        for node in &nodes {
            assert_eq!(node.client().status().await.expect("a status").membership.voters[0].len(), 3);
        }
        nodes
    }
}

async fn shut_down(nodes: &[Cluster]) {
    for node in nodes {
        within(node.shutdown()).await;
    }
}
