//! What the single statements guarantee.

use std::time::Duration;

use leaseward_raft::Database;
use leaseward_raft::postgres::{Head, Leadership, Tables};
use leaseward_tests::postgres::Postgres;
use leaseward_tests::{WAIT_MAX, eventually};

fn tables(postgres: &Postgres, within: Duration) -> Tables {
    Tables::new(Database::new(&format!("{}?connect_timeout=30", postgres.url())).expect("valid"), within)
}

async fn head(tables: &mut Tables) -> Head {
    tables.head().await.expect("read").expect("a row")
}

/// Creates a log that ends at index 1, led by node 1.
async fn log_with_leader(postgres: &Postgres) -> (Tables, Leadership) {
    let mut tables = tables(postgres, WAIT_MAX);
    tables.create_schema().await.expect("created");
    assert_eq!(tables.install(7, 1, 0, None).await, Ok(true));
    let log_head = head(&mut tables).await;
    let leadership = tables.take_over(&log_head, 1, false).await.expect("written").expect("won");
    (tables, leadership)
}

#[tokio::test]
async fn append_and_takeover_race_has_exactly_one_winner() {
    let Some(postgres) = Postgres::new().await else { return };
    let ((mut leader, _), mut rival) = (log_with_leader(&postgres).await, tables(&postgres, WAIT_MAX));
    for node in 2..100 {
        let log_head = head(&mut rival).await;
        let (appended, won) = tokio::join!(
            leader.append(log_head.leadership, log_head.last_index, b"x"),
            rival.take_over(&log_head, node, true)
        );
        let (appended, last) = (appended.unwrap(), head(&mut rival).await.last_index);
        assert_ne!(appended, won.unwrap().is_some());
        assert_eq!(last, log_head.last_index + u64::from(appended));
        assert_eq!(leader.confirm(log_head.leadership, last).await, Ok(appended));
    }
    let log_head = head(&mut rival).await;
    assert_eq!(postgres.sql("SELECT count(*) FROM leaseward.log").await, log_head.last_index.to_string());
    assert_eq!(leader.confirm(log_head.leadership, log_head.last_index).await, Ok(true));
    assert_eq!(rival.take_over(&log_head, 100, false).await, Ok(None), "the leader is alive");
    assert_eq!(rival.install(8, 1, 0, Some(7)).await, Ok(false), "the cluster is not halted");
}

#[tokio::test]
async fn maintenance_is_not_mistaken_for_a_restore() {
    let Some(postgres) = Postgres::new().await else { return };
    let (mut leader, leadership) = log_with_leader(&postgres).await;
    let ddl = Database::new(&postgres.url()).unwrap().ddl();
    for sql in [
        "VACUUM FREEZE leaseward.head",
        "VACUUM FULL leaseward.head",
        "CLUSTER leaseward.head USING head_pkey",
        "REINDEX SCHEMA leaseward",
        &ddl,
    ] {
        postgres.sql(sql).await;
        assert_eq!(leader.confirm(leadership, 1).await, Ok(true), "{sql}");
    }
    postgres
        .sql(
            "CREATE TABLE dump AS TABLE leaseward.head; TRUNCATE leaseward.head; INSERT INTO leaseward.head TABLE dump",
        )
        .await;
    assert_eq!(leader.confirm(leadership, 1).await, Ok(false));
    assert!(head(&mut leader).await.is_copy);
}

#[tokio::test]
async fn no_write_succeeds_without_the_synchronous_standby() {
    let Some(mut postgres) = Postgres::new().await else { return };
    let (_, leadership) = log_with_leader(&postgres).await;
    postgres.sql("ALTER ROLE app SET synchronous_commit = off; ALTER ROLE app SET client_min_messages = error").await;
    postgres.stop();
    postgres.configure("synchronous_standby_names = 'absent'");
    postgres.start().await;
    postgres.sql("CHECKPOINT").await;

    let mut leader = tables(&postgres, WAIT_MAX);
    let cancel = "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND usename = 'app'";
    let cancelled = eventually("the commit waits", async || postgres.sql(cancel).await == "t");
    let (appended, ()) = tokio::join!(leader.append(leadership, 1, b"x"), cancelled);
    assert!(appended.unwrap_err().to_string().contains("synchronous standby"));
    let log_head = head(&mut leader).await;
    assert_eq!((log_head.last_index, log_head.confirmed_index), (2, 1));

    drop(leader);
    for _ in 0..3 {
        tables(&postgres, Duration::from_millis(300)).confirm(leadership, 2).await.unwrap_err();
    }
    let left = "SELECT count(*) FROM pg_stat_activity WHERE usename = 'app'";
    eventually("the blocked statements are cancelled", async || postgres.sql(left).await == "0").await;
}

#[tokio::test]
async fn a_leader_with_lower_limits_does_not_shorten_the_recovery_wait() {
    let Some(postgres) = Postgres::new().await else { return };
    let (log_head, mut database) =
        (head(&mut log_with_leader(&postgres).await.0).await, Database::new(&postgres.url()).unwrap());
    database.max_ttl = Duration::from_secs(1);
    let mut tables = Tables::new(database, WAIT_MAX);
    tables.take_over(&log_head, 2, false).await.unwrap().unwrap();
    assert_eq!(head(&mut tables).await.recovery_wait, Duration::from_secs(120));
}
