//! Two workers take turns at a lease: `cargo run -p leaseward --example lease`.

use leaseward::{BoxError, Cluster};

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    // A cluster of one node inside this process. `Cluster::connect` returns the same handle for a remote cluster.
    let dir = tempfile::tempdir()?;
    let cluster = Cluster::builder().data_dir(dir.path().join("node")).listen("127.0.0.1:0".parse()?).start().await?;
    let mut holders = cluster.watch_holder("batch/nightly").await?;

    let first = cluster.lease("batch/nightly")?.owner("first").acquire().await?;
    if let Some(holder) = holders.changed().await? {
        println!("the holder is {}", holder.owner);
    }
    let second = cluster.lease("batch/nightly")?.owner("second");
    if second.clone().try_acquire().await?.is_none() {
        println!("second has to wait");
    }
    let waiting = tokio::spawn(second.acquire());

    // `hold` drops the work if the lease is lost. Send the token with every write.
    first.hold(async { println!("first works under token {}", first.token()) }).await?;
    first.release().await?;

    let second = waiting.await??;
    println!("second works under token {}", second.token());
    second.release().await?;
    cluster.shutdown().await;
    Ok(())
}
