//! Publishes a config file, and follows it in memory and on disk: `cargo run -p leaseward --example config`.

use leaseward::{BoxError, Cluster};

#[derive(serde::Deserialize)]
struct Limits {
    max: u32,
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    // A cluster of one node inside this process. `Cluster::connect` returns the same handle for a remote cluster.
    let dir = tempfile::tempdir()?;
    let cluster = Cluster::builder().data_dir(dir.path().join("node")).listen("127.0.0.1:0".parse()?).start().await?;

    cluster.publish("app")?.file("limits.toml", "max = 10").await?;
    let mut limits = cluster.config::<Limits>("app", "limits.toml").await?;
    println!("v{} in memory: max = {}", limits.current().version, limits.current().value.max);
    let target = dir.path().join("app");
    let mut files = cluster.sync("app", &target, dir.path().join("sync"))?.start().await?;

    cluster.publish("app")?.message("raise the limit").file("limits.toml", "max = 20").await?;
    let new = limits.changed().await?;
    println!("v{} in memory: max = {}", new.version, new.value.max);
    // Shown by `leaseward config monitor`.
    limits.applied(new.version).await?;
    let version = files.changed().await?;
    println!("v{version} on disk: {}", std::fs::read_to_string(target.join("limits.toml"))?);
    cluster.shutdown().await;
    Ok(())
}
