//! One of two dispatchers is active, and hands over when it stops: `cargo run -p leaseward --example singleton`.

use std::time::Duration;

use leaseward::{BoxError, Cluster, Lease, Singleton};
use tokio::sync::mpsc;

struct Dispatcher {
    name: &'static str,
    active: mpsc::Sender<()>,
}

impl Singleton for Dispatcher {
    async fn run(&self, term: Lease) -> Result<(), BoxError> {
        println!("{} dispatches under token {}", self.name, term.token());
        self.active.send(()).await?;
        let lost = term.lost().await;
        println!("{} stands down: {}", self.name, lost.reason);
        Ok(())
    }
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    // A cluster of one node inside this process. `Cluster::connect` returns the same handle for a remote cluster.
    let dir = tempfile::tempdir()?;
    let cluster = Cluster::builder().data_dir(dir.path().join("node")).listen("127.0.0.1:0".parse()?).start().await?;
    let (active, mut activations) = mpsc::channel(1);

    let first = cluster.singleton("dispatcher", Dispatcher { name: "first", active: active.clone() });
    activations.recv().await;
    // A lease request sets the TTL and the other options.
    let request = cluster.lease("dispatcher")?.ttl(Duration::from_secs(10));
    let second = request.singleton(Dispatcher { name: "second", active });

    // Hands over now instead of after the TTL.
    first.stop().await?;
    activations.recv().await;
    second.stop().await?;
    cluster.shutdown().await;
    Ok(())
}
