//! Watches a config file, applies each valid version and reports the outcome.
//!
//! ```text
//! mkdir limits; echo 'max = 10' > limits/limits.toml; leaseward config publish app --from limits
//! cargo run -p leaseward --example config_watch -- 127.0.0.1:7421      # a node's peer address
//! leaseward config monitor app
//! ```

use leaseward::Cluster;
use serde::Deserialize;

/// The content of `limits.toml`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Limits {
    max: u32,
}

/// Applies new limits, or returns why they are invalid.
fn apply(limits: &Limits) -> Result<(), String> {
    if limits.max == 0 {
        return Err("max must be greater than 0".to_owned());
    }
    println!("at most {} from now on", limits.max);
    Ok(())
}

#[tokio::main]
async fn main() -> leaseward::Result<()> {
    let addresses = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:7421".to_owned());
    let cluster = Cluster::connect(&addresses).await?;
    let mut limits = cluster.config::<Limits>("app", "limits.toml").await?;
    let mut new = limits.current().clone();
    loop {
        let reported = match apply(&new.value) {
            Ok(()) => limits.applied(new.version).await,
            Err(why) => limits.rejected(new.version, why).await,
        };
        // An undelivered report is retried in the background, so keep running.
        if let Err(error) = reported {
            eprintln!("v{}: {error}", new.version);
        }
        new = limits.changed().await?;
    }
}
