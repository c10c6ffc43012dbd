//! A timer whose first attempt fails and is retried: `cargo run -p leaseward --example timer`.

use std::time::Duration;

use leaseward::{BoxError, Cluster};
use tokio::sync::mpsc;

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    // A cluster of one node inside this process. `Cluster::connect` returns the same handle for a remote cluster.
    let dir = tempfile::tempdir()?;
    let cluster = Cluster::builder().data_dir(dir.path().join("node")).listen("127.0.0.1:0".parse()?).start().await?;
    let (sender, mut attempts) = mpsc::channel(8);

    // Every instance of the program does this. Each run goes to one of them.
    let timer = cluster.timer("invoices").cron("* * * * * *").time_zone("Asia/Tokyo");
    let handler = timer.retries(1).retry_delay(Duration::from_millis(100)).spawn(move |run| {
        let sender = sender.clone();
        async move {
            sender.send(run.clone()).await?;
            if run.attempt == 1 { Err("the database is busy".into()) } else { Ok(()) }
        }
    });
    let handler = handler.await?;

    for _ in 0..2 {
        let run = attempts.recv().await.ok_or("the handler is gone")?;
        println!("attempt {} of {} under token {}", run.attempt, run.id, run.token);
    }
    handler.stop().await;
    cluster.shutdown().await;
    Ok(())
}
