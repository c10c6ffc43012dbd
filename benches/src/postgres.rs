//! Database leasing with two nodes: acquire latency beside a single-row commit, and the load of idle leases.

use std::time::Duration;

use leaseward::Cluster;
use leaseward_tests::postgres::Postgres;
use leaseward_tests::{Lab, Plan};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};
use tokio_postgres::NoTls;

use crate::figures::micros;

const TTL: Duration = Duration::from_secs(30);

/// Precedes each measurement, so that all of them find an equally idle machine.
const SETTLE: Duration = Duration::from_millis(3);

pub(crate) async fn leasing() -> Value {
    let Some(postgres) = Postgres::new().await else { return json!({ "left_out": "PostgreSQL is not installed" }) };
    let plan = Plan { voters: 2, log: "warn", leasing: Some(postgres.leasing()), ..Plan::default() };
    let lab = Lab::start(plan).await;
    let mut figures = latency(&lab, &postgres).await;
    figures["idle"] = idle(&lab, &postgres).await;
    figures
}

/// Alternates a prepared single-row `UPDATE` with acquires through the leader and through the other node.
async fn latency(lab: &Lab, postgres: &Postgres) -> Value {
    let (client, connection) = tokio_postgres::connect(&postgres.url(), NoTls).await.expect("connected");
    tokio::spawn(connection);
    client.batch_execute("CREATE TABLE one AS SELECT 0 AS n").await.expect("created");
    let update = client.prepare("UPDATE one SET n = n + 1").await.expect("prepared");
    let leader = lab.leader().await;
    let mut programs = [leader, 1 - leader].map(|node| (Cluster::with_client(lab.client_of(node)), Vec::new()));
    let mut commits = Vec::new();
    for _ in 0..500 {
        sleep(SETTLE).await;
        let start = Instant::now();
        client.execute(&update, &[]).await.expect("committed");
        commits.push(start.elapsed());
        for (program, times) in &mut programs {
            sleep(SETTLE).await;
            let start = Instant::now();
            let lease = program.lease("bench").expect("a name").ttl(TTL).acquire().await.expect("granted");
            times.push(start.elapsed());
            lease.release().await.expect("released");
        }
    }
    let (commit, [acquire, forwarded]) = (micros(commits), programs.map(|(_, times)| micros(times)));
    let ratio = |latency: &Value| latency["p50_us"].as_f64().unwrap_or(0.0) / commit["p50_us"].as_f64().unwrap_or(1.0);
    json!({
        "commit": commit, "acquire": acquire, "forwarded": forwarded,
        "acquire_p50_to_commit_p50": ratio(&acquire), "forwarded_p50_to_commit_p50": ratio(&forwarded),
    })
}

/// Counts the database's transactions and WAL bytes over two renewal periods. Each lease has its own session.
async fn idle(lab: &Lab, postgres: &Postgres) -> Value {
    let (cluster, mut leases, mut loads) = (Cluster::with_client(lab.client()), Vec::new(), Vec::new());
    let number = async |sql: &str| postgres.sql(sql).await.parse::<f64>().expect("a number");
    let counters = async || {
        let commits = number("SELECT xact_commit FROM pg_stat_database WHERE datname = 'postgres'").await;
        [commits, number("SELECT pg_current_wal_lsn() - '0/0'").await]
    };
    for count in [1, 100, 5_000] {
        while leases.len() < count {
            let request = cluster.lease(format!("idle/{}", leases.len())).expect("a name").ttl(TTL);
            leases.push(request.acquire().await.expect("granted"));
        }
        // Autovacuum has nothing left to do, and the statistics catch up.
        postgres.sql("VACUUM ANALYZE").await;
        sleep(Duration::from_secs(3)).await;
        let before = counters().await;
        sleep(TTL / 2).await;
        let after = counters().await;
        let [transactions, wal] = [0, 1].map(|i| ((after[i] - before[i]) / (TTL / 2).as_secs_f64()).round());
        loads.push(json!({ "leases": count, "transactions_per_s": transactions, "wal_bytes_per_s": wal }));
    }
    assert!(leases.iter().all(|lease| lease.check().is_ok()), "a lease was lost");
    loads.into()
}
