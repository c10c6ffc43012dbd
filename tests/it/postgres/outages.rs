//! Outages and failovers of the database.

use std::time::Duration;

use leaseward_raft::net::wire::{Renewal, Renewed};
use leaseward_state::{Command, Reply, Revision};
use leaseward_tests::postgres::Postgres;
use leaseward_tests::stamps::boot_ns;
use leaseward_tests::{Lab, Plan, WAIT_MAX, eventually};
use rustix::process::Signal;
use tokio::time::sleep;

use super::log::{pair, request};
use crate::scenario::Scenario;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_long_outage_stops_servers_in_time_and_they_return() {
    let Some(mut postgres) = Postgres::new().await else { return };
    let Some(scenario) = Scenario::with_machines(2, pair(postgres.leasing())).await else { return };
    scenario.apply(&["--ignore-term"], "");
    let instance = scenario.newest().await;
    postgres.kill();
    let deadline = boot_ns() + scenario.lab.ttl().as_nanos() as u64;
    eventually("the server stops", async || {
        scenario.stamps.age() > Some(Duration::from_secs(1)) && boot_ns() > deadline
    })
    .await;
    postgres.start().await;
    scenario.other_instance(&instance).await;
    assert!(scenario.stamps.exclusive()[0].last < deadline);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_lock_of_an_abandoned_transaction_is_broken() {
    let Some(postgres) = Postgres::new().await else { return };
    let mut lab = Lab::start(pair(postgres.leasing())).await;
    let (leader, (dead, connection)) =
        (lab.leader().await, tokio_postgres::connect(&postgres.url(), tokio_postgres::NoTls).await.unwrap());
    tokio::spawn(connection);
    dead.batch_execute("BEGIN; UPDATE leaseward.head SET beat = beat + 1").await.unwrap();
    lab.kill_voter(leader);
    eventually("the transaction is terminated", async || dead.is_closed()).await;
    request(&lab, "next").acquire().await.unwrap().release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leases_survive_the_promotion_of_a_synchronous_standby() {
    let Some(primary) = Postgres::new().await else { return };
    let mut standby = primary.copy(true);
    standby.start().await;
    primary.configure("synchronous_standby_names = '*'");
    primary.sql("SELECT pg_reload_conf()").await;
    eventually("it is synchronous", async || primary.sql("SELECT sync_state FROM pg_stat_replication").await == "sync")
        .await;
    let leasing = primary.leasing().replace("/postgres", &format!(",127.0.0.1:{}/postgres", standby.port));
    let lab = Lab::start(pair(leasing + "lossless_failover = true")).await;
    let held = request(&lab, "held").acquire().await.unwrap();

    // The old primary stays up, but can no longer commit.
    standby.promote();
    assert!(request(&lab, "next").acquire().await.unwrap().token() > held.token());
    assert!(request(&lab, "held").try_acquire().await.unwrap().is_none());
    held.check().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recurring_errors_do_not_postpone_an_expiry_forever() {
    let Some(postgres) = Postgres::new().await else { return };
    let lab = Lab::start(Plan { voters: 1, ..pair(postgres.leasing()) }).await;
    let (began, open) = (boot_ns(), Command::OpenSession { name: "dead".into(), ttl_ms: 5_000 });
    let Reply::Session(session) = lab.client().write(open).await.unwrap() else { panic!("no session") };
    eventually("the session expires", async || {
        postgres.sql("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'app'").await;
        sleep(Duration::from_secs(4)).await;
        matches!(lab.call(reqwest::Method::GET, &format!("/v1/sessions/{session}"), None).await, Some((404 | 410, _)))
    })
    .await;
    assert!(boot_ns() - began > 5_000_000_000);
}

mod timed {
    use std::assert_matches;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_restart_that_takes_the_survived_outage_stops_nothing() {
        let Some(mut postgres) = Postgres::new().await else { return };
        let Some(scenario) =
            Scenario::with_machines(1, Plan { ttl: Duration::from_secs(11), ..pair(postgres.leasing()) }).await
        else {
            return;
        };
        scenario.apply(&[], "");
        let instance = scenario.newest().await;
        let survived = scenario
            .lab
            .until_some("the figure", async |lab| lab.status().await?["leasing"]["survived_outage_ms"].as_u64())
            .await;
        assert!((2_000..7_500).contains(&survived), "{survived}");
        postgres.stop();
        let stopped = boot_ns();
        sleep(Duration::from_millis(survived)).await;
        postgres.start().await;
        scenario.until_runs_past(&instance, stopped + 11_000_000_000).await;
        assert_eq!(scenario.stamps.exclusive().len(), 1);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn commits_of_a_tenth_of_the_ttl_stop_nothing() {
        let Some(postgres) = Postgres::new().await else { return };
        let Some(scenario) =
            Scenario::with_machines(2, Plan { ttl: Duration::from_secs(15), ..pair(postgres.leasing()) }).await
        else {
            return;
        };
        scenario.apply(&[], "");
        let instance = scenario.newest().await;
        let slow =
            "CREATE FUNCTION slow() RETURNS trigger AS 'BEGIN PERFORM pg_sleep(1.5); RETURN NULL; END' LANGUAGE plpgsql;
            CREATE CONSTRAINT TRIGGER slow AFTER UPDATE ON leaseward.head INITIALLY DEFERRED
            FOR EACH ROW EXECUTE FUNCTION slow()";
        postgres.sql(slow).await;
        let slowed = boot_ns();
        request(&scenario.lab, "written").acquire().await.unwrap().release().await.unwrap();
        scenario.until_runs_past(&instance, slowed + 16_000_000_000).await;
        assert_eq!(scenario.stamps.exclusive().len(), 1);
    }

    /// Rules R2 and R6.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_frozen_database_neither_renews_nor_expires_a_session() {
        let Some(postgres) = Postgres::new().await else { return };
        // With this machine, the term outlasts the session.
        let lab = Lab::start(Plan { machines: 1, ttl: Duration::from_secs(40), ..pair(postgres.leasing()) }).await;
        let (client, open) = (lab.client(), Command::OpenSession { name: "idle".into(), ttl_ms: 4_000 });
        let Reply::Session(session) = client.write(open).await.unwrap() else { panic!("no session") };
        let renew = async || client.renew(vec![Renewal { session, known: Revision(0) }], WAIT_MAX).await.ok().flatten();
        postgres.signal(Signal::STOP);
        let until = boot_ns() + 5_000_000_000;
        while boot_ns() < until {
            assert_eq!(renew().await, None);
            sleep(Duration::from_millis(50)).await;
        }
        postgres.signal(Signal::CONT);
        let renewed = lab.until_some("a leader renews", async |_| renew().await).await;
        assert_matches!(renewed[..], [Renewed::Alive { .. }], "{renewed:?}");
    }
}
