//! Measures how long a client cannot write during `service move` of a Redis or PostgreSQL primary.
//!
//! The databases are installed by the commands of their guides. The run fails if an acknowledged write is lost, or if
//! two instances accept writes at the same time.

use std::time::Duration;

use leaseward_tests::recipes::check::{longest_outage, two_primaries};
use leaseward_tests::recipes::machines::MACHINES;
use leaseward_tests::recipes::replicas::{POSTGRESQL, REDIS, Recipe, Replicas};
use leaseward_tests::recipes::writer::Writer;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::figures::millis;

/// Each machine is the target three times.
const MOVES: usize = 9;

/// The time between two moves, in which the work that follows a move ends.
const REST: Duration = Duration::from_secs(1);

pub(crate) async fn switchover() -> Value {
    json!({ "redis": outages(REDIS).await, "postgresql": outages(POSTGRESQL).await })
}

async fn outages(recipe: Recipe) -> Value {
    let Some(replicas) = Replicas::on_disk(recipe).await else {
        return json!({ "left_out": format!("needs root, nft and {}", recipe.name) });
    };
    replicas.install().unwrap_or_else(|error| panic!("{error}"));
    replicas.until_replicated().await;

    let (name, mut outages) = (recipe.name, Vec::new());
    let first = MACHINES.iter().position(|machine| Some(*machine) == replicas.primary()).expect("there is a primary");
    for target in MACHINES.into_iter().cycle().skip(first + 1).take(MOVES) {
        sleep(REST).await;
        let (began, script) =
            (Instant::now(), format!("leaseward service move {name}-primary --to {name}.{target} --yes"));
        replicas.site.run("client", &script).unwrap_or_else(|error| panic!("{error}"));
        replicas.until_writable().await;
        outages.push(longest_outage(&replicas.client.writes(), began..Instant::now()).as_secs_f64() * 1_000.0);
        replicas.until_replicated().await;
    }
    assert_eq!(two_primaries(&replicas.probes.each_ref().map(Writer::writes)), None, "two instances accepted writes");
    millis(&outages)
}
