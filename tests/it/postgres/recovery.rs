//! `leasing recover`: each way of losing commits stops the cluster, and a recovery restarts it with higher tokens.

mod caps;
mod conversion;

use std::fs;
use std::time::Duration;

use leaseward::{Cluster, FencingToken};
use leaseward_raft::net::connection::Connection;
use leaseward_raft::net::transport::Transport;
use leaseward_raft::net::wire::{Hello, NodeStatus, PROTOCOL, Purpose, RpcRequest, RpcResponse};
use leaseward_tests::postgres::Postgres;
use leaseward_tests::{Lab, Plan, WAIT_MAX, eventually};
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::scenario::Scenario;

/// The lowest limits that admit the TTL of the machines, so that a recovery waits briefly.
fn leasing(postgres: &Postgres) -> String {
    format!("{}max_ttl = \"10s\"\nmax_grace = \"2s\"\n", postgres.leasing())
}

fn pair(postgres: &Postgres) -> Plan {
    Plan { voters: 2, leasing: Some(leasing(postgres)), ..Plan::default() }
}

async fn grant(lab: &Lab, name: &str) -> FencingToken {
    Cluster::with_client(lab.client()).lease(name).expect("a name").acquire().await.expect("granted").token()
}

async fn status(lab: &Lab, voter: usize) -> Option<NodeStatus> {
    let hello = Hello { protocol: PROTOCOL, cluster: None, node: None, instance: 1, purpose: Purpose::Client };
    let connection = Connection::open(Transport::PlainLoopback, &lab.peer(voter).to_string(), &hello).await.ok()?;
    let RpcResponse::Status(status) = connection.call(&RpcRequest::Status, WAIT_MAX).await.ok()? else { return None };
    Some(*status)
}

/// Stops a node cleanly, so that its disk has all of its state.
async fn stop(lab: &mut Lab, voter: usize) {
    lab.signal_voter(voter, Signal::TERM);
    eventually("the node exits", async || !lab.is_voter_alive(voter)).await;
}

async fn halts(lab: &Lab, voter: usize) {
    let reason = lab.until_some("the node stops serving", async |lab| status(lab, voter).await?.quarantined).await;
    assert!(reason.contains("LW0642"), "{reason}");
}

async fn stays_halted(lab: &mut Lab, voters: &[usize]) {
    for &voter in voters {
        halts(lab, voter).await;
        stop(lab, voter).await;
        lab.start_voter(voter);
        halts(lab, voter).await;
    }
    assert_ne!(lab.run(&["lease", "acquire", "refused", "--ttl", "1s", "--timeout", "300ms"]).0, Some(0));
}

fn recover(lab: &Lab, voter: usize, more: &[&str]) -> Result<Value, String> {
    let config = lab.voter_settings(voter).to_str().expect("text");
    let run = || lab.run(&[&["leasing", "recover", "--config", config, "-o", "json"], more].concat());
    // On a busy machine, the database may accept the connection too late. The command is safe to repeat.
    let is_late = |errors: &str| errors.contains("cannot connect to the database") && errors.contains("timed out");
    let (code, out, errors) = (0..3).map(|_| run()).find(|(_, _, errors)| !is_late(errors)).unwrap_or_else(run);
    println!("{out}{errors}");
    if code == Some(0) { Ok(serde_json::from_str(&out).expect("JSON")) } else { Err(errors) }
}

#[track_caller]
fn refuses(lab: &Lab, voter: usize, more: &[&str], text: &str) {
    let error = recover(lab, voter, more).expect_err("it is refused");
    assert!(error.contains(text), "{error}");
}

/// Recovers on the node that is further ahead, and restarts the other one as systemd would.
async fn recover_pair(lab: &mut Lab) -> Value {
    let revision = async |voter| status(lab, voter).await.expect("it runs").revision;
    let ahead = usize::from(revision(1).await > revision(0).await);
    stop(lab, ahead).await;
    let report = recover(lab, ahead, &[]).expect("it recovers");
    eventually("the other node exits", async || !lab.is_voter_alive(1 - ahead)).await;
    // A second run, on either node, starts no further generation.
    for voter in 0..2 {
        assert_eq!(recover(lab, voter, &[]).expect("nothing to do").get("kept_from"), None);
    }
    (0..2).for_each(|voter| lab.start_voter(voter));
    for voter in 0..2 {
        lab.until_some("the node has a leader", async |lab| status(lab, voter).await?.leader).await;
    }
    report
}

async fn replace(postgres: &mut Postgres, mut by: Postgres) {
    postgres.stop();
    by.port = postgres.port;
    by.start().await;
    *postgres = by;
}

/// Loses an acknowledged grant, a server's placement and a config version to `damage`, and recovers.
async fn survives(postgres: &mut Postgres, damage: impl AsyncFnOnce(&mut Postgres, Postgres, &mut Lab)) {
    let Some(mut scenario) = Scenario::with_machines(2, pair(postgres)).await else { return };
    let copy = postgres.copy(false);
    postgres.run("pg_dump", &["--clean", "--schema=leaseward", "--file=full.sql"]);
    postgres.run("pg_dump", &["--data-only", "--schema=leaseward", "--file=data.sql"]);
    scenario.apply(&[], "");
    scenario.lab.works(&["config", "put", "app", "a", "--text", "kept", "--no-wait"]);
    scenario.next_instance(0).await;
    let lost = grant(&scenario.lab, "lost").await;

    damage(postgres, copy, &mut scenario.lab).await;
    stays_halted(&mut scenario.lab, &[0, 1]).await;
    let old = scenario.newest().await;
    let report = recover_pair(&mut scenario.lab).await;
    assert_eq!((&report["generation"], report.get("missing"), report.get("paused")), (&json!(1), None, None));
    assert!(grant(&scenario.lab, "next").await > lost);
    assert_eq!(scenario.lab.works(&["config", "get", "app", "a"]).trim(), "kept");
    scenario.next_instance(old.token).await;
    scenario.stamps.exclusive();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_promoted_standby_that_lost_a_grant() {
    let Some(mut postgres) = Postgres::new().await else { return };
    survives(&mut postgres, async |postgres, copy, _| {
        copy.run("/usr/bin/touch", &["data/standby.signal"]);
        replace(postgres, copy).await;
        postgres.promote();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_dump() {
    leaseward_test_support::only_in_slow_suite!();
    let Some(mut postgres) = Postgres::new().await else { return };
    survives(&mut postgres, async |postgres, _, _| postgres.run("psql", &["-vON_ERROR_STOP=1", "-f", "full.sql"]))
        .await;
}

/// Returns a database only in the slow suite, which repeats the recovery for further kinds of damage.
async fn slow_database() -> Option<Postgres> {
    if !leaseward_tests::is_slow_run() {
        leaseward_test_support::left_out!("other kinds of damage cover the recovery; set LEASEWARD_SLOW=1");
        return None;
    }
    Postgres::new().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_data_only_dump() {
    let Some(mut postgres) = slow_database().await else { return };
    survives(&mut postgres, async |postgres, _, _| {
        let empty = "SELECT string_agg('DELETE FROM leaseward.' || tablename, ';' ORDER BY tablename <> 'head') \
                     FROM pg_tables WHERE schemaname = 'leaseward'";
        postgres.run("psql", &["-1", "-vON_ERROR_STOP=1", "-c", &postgres.sql(empty).await, "-f", "data.sql"]);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_truncated_table() {
    let Some(mut postgres) = slow_database().await else { return };
    survives(&mut postgres, async |postgres, _, _| drop(postgres.sql("TRUNCATE leaseward.log").await)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dropped_table() {
    let Some(mut postgres) = slow_database().await else { return };
    survives(&mut postgres, async |postgres, _, _| drop(postgres.sql("DROP TABLE leaseward.head").await)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rollback_while_the_nodes_were_down() {
    leaseward_test_support::only_in_slow_suite!();
    let Some(mut postgres) = Postgres::new().await else { return };
    survives(&mut postgres, async |postgres, copy, lab| {
        stop(lab, 0).await;
        stop(lab, 1).await;
        replace(postgres, copy).await;
        (0..2).for_each(|voter| lab.start_voter(voter));
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_grant_and_a_recovery_that_only_another_node_saw_are_not_repeated() {
    let Some(mut postgres) = Postgres::new().await else { return };
    let caps = leasing(&postgres).replace("10s", "11s");
    let mut lab = Lab::start(Plan { leasing: Some(caps), ..pair(&postgres) }).await;
    let hooks = json!({ "fence": { "command": ["/bin/true"] } });
    let spec = json!({ "command": ["true"], "requires_fence": "F0", "hooks": hooks });
    let put = lab.call(reqwest::Method::PUT, "/v1/servers/hooked", Some(&spec)).await.unwrap();
    assert!(put.0 < 300, "{put:?}");
    stop(&mut lab, 1).await;
    let (standby, second) = (postgres.copy(true), postgres.copy(true));
    let lost = grant(&lab, "lost").await;
    lab.kill_voter(0);
    replace(&mut postgres, standby).await;
    postgres.promote();
    lab.start_voter(1);
    stays_halted(&mut lab, &[1]).await;
    refuses(&lab, 1, &[], "LW0606");
    stop(&mut lab, 1).await;
    refuses(&lab, 1, &[], "no response from n1");
    refuses(&lab, 1, &["--generation", "0"], "must be higher");
    refuses(&lab, 1, &["--generation", "60000"], "out of range");
    // Neither lower limits nor the loss of the recorded ones shortens the wait.
    postgres.sql("UPDATE leaseward.head SET wait_ms = 0").await;
    let settings = lab.voter_settings(1);
    std::fs::write(settings, std::fs::read_to_string(settings).unwrap().replace("\"11s\"", "\"10s\"")).unwrap();
    let began = Instant::now();
    assert_eq!(recover(&lab, 1, &["--generation", "1"]).unwrap()["paused"], json!(["hooked"]));
    assert!(began.elapsed() >= Duration::from_secs(11 + 2));
    lab.start_voter(1);
    let next = grant(&lab, "lost").await;
    assert!(next > lost);
    assert!(lab.get::<Value>("/v1/servers/hooked").await.unwrap().to_string().contains("lost commits"));

    replace(&mut postgres, second).await;
    postgres.promote();
    halts(&lab, 1).await;
    refuses(&lab, 0, &[], "n2 is further ahead");
    lab.start_voter(0);
    halts(&lab, 0).await;
    assert_eq!(recover_pair(&mut lab).await["generation"], 2);
    assert!(grant(&lab, "last").await > next);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_that_serves_and_another_clusters_tables_are_left_alone() {
    let Some(postgres) = Postgres::new().await else { return };
    let mut lab = Lab::start(pair(&postgres)).await;
    stop(&mut lab, 1).await;
    grant(&lab, "before").await;
    refuses(&lab, 1, &["--generation", "1"], "LW0409");

    let mut other = postgres.copy(true);
    other.start().await;
    other.promote();
    let settings = fs::read_to_string(lab.voter_settings(1)).unwrap();
    fs::write(lab.voter_settings(1), settings.replace(&postgres.url(), &other.url())).unwrap();
    refuses(&lab, 1, &["--generation", "1"], "n1 has not stopped serving");
    other.sql("UPDATE leaseward.head SET cluster = repeat('7', 32)").await;
    refuses(&lab, 1, &["--generation", "1"], "another cluster");
    assert_eq!(other.sql("SELECT halted IS NULL FROM leaseward.head").await, "t");
    grant(&lab, "after").await;
}
