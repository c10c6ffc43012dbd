//! The log in the database: takeovers, pooling, compaction and load.

use std::fs;
use std::path::Path;
use std::time::Duration;

use futures_util::future::join_all;
use leaseward::{Cluster, LeaseRequest};
use leaseward_raft::net::wire::{MemberChange, RpcRequest};
use leaseward_raft::{Database, Replica, Settings, Start, StartOptions};
use leaseward_state::Command;
use leaseward_test_support::left_out;
use leaseward_tests::postgres::{PASSWORD, Postgres};
use leaseward_tests::{Lab, Plan, WAIT_MAX, eventually, free_port};
use tokio::time::Instant;

pub(super) fn pair(leasing: String) -> Plan {
    Plan { voters: 2, leasing: Some(leasing), ..Plan::default() }
}

pub(super) fn request(lab: &Lab, name: &str) -> LeaseRequest {
    Cluster::with_client(lab.client()).lease(name).expect("a name").ttl(Duration::from_secs(60))
}

pub(super) async fn number(postgres: &Postgres, query: &str) -> u64 {
    postgres.sql(&format!("SELECT {query}")).await.parse().expect("a number")
}

async fn kill_each_leader(lab: &mut Lab) {
    let held = request(lab, "held").acquire().await.expect("granted");
    let mut token = held.token();
    for name in ["a", "b"] {
        let leader = lab.leader().await;
        lab.kill_voter(leader);
        let next = request(lab, name).acquire().await.expect("granted").token();
        assert!(next > std::mem::replace(&mut token, next));
        assert!(request(lab, "held").try_acquire().await.expect("a response").is_none());
        lab.start_voter(leader);
    }
    held.check().expect("still held");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_works_through_pgbouncer_in_transaction_mode() {
    let program = Path::new("/usr/sbin/pgbouncer");
    if !program.exists() {
        return left_out!("pgbouncer is not installed");
    }
    let Some(postgres) = Postgres::new().await else { return };
    let (port, behind) = (free_port(), postgres.port);
    // Successive transactions get different server connections, without any session state.
    let settings = format!(
        "[databases]\npostgres = host=127.0.0.1 port={behind}\n[pgbouncer]\nlisten_addr = 127.0.0.1\n\
         listen_port = {port}\nunix_socket_dir =\nauth_type = scram-sha-256\nauth_file = users\n\
         pool_mode = transaction\ndefault_pool_size = 2\nserver_round_robin = 1\nserver_reset_query_always = 1\n"
    );
    fs::write(postgres.path("pgbouncer.ini"), settings).unwrap();
    fs::write(postgres.path("users"), format!("\"app\" \"{PASSWORD}\"\n")).unwrap();
    let mut command = tokio::process::Command::from(postgres.command(program));
    let _pooler = command.args(["-q", "pgbouncer.ini"]).kill_on_drop(true).spawn().unwrap();
    eventually("PgBouncer listens", async || std::net::TcpStream::connect(("127.0.0.1", port)).is_ok()).await;

    let mut lab = Lab::start(pair(postgres.leasing().replace(&behind.to_string(), &port.to_string()))).await;
    lab.works(&["config", "put", "app", "a", "--text", "pooled", "--no-wait"]);
    kill_each_leader(&mut lab).await;
    assert_eq!(lab.works(&["config", "get", "app", "a"]).trim(), "pooled");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tables_stay_bounded_and_a_returning_node_leads_from_the_snapshot() {
    let Some(postgres) = Postgres::new().await else { return };
    postgres.sql("ALTER ROLE app SET default_transaction_isolation = serializable").await;
    let voter_settings = "[storage]\nsnapshot_after_bytes = 1048576";
    let mut lab = Lab::start(Plan { voter_settings, ..pair(postgres.leasing()) }).await;
    lab.kill_voter(1);
    let (_held, client) = (request(&lab, "held").acquire().await.unwrap(), lab.client());
    for _ in 0..4 {
        let snapshot = async || number(&postgres, "snapshot_index FROM leaseward.head").await;
        let before = snapshot().await;
        for _ in 0..6 {
            // The state machine refuses the name, after the entry is in the log.
            client.write(Command::OpenSession { name: "x".repeat(180_000), ttl_ms: 1_000 }).await.unwrap_err();
        }
        eventually("a new snapshot", async || snapshot().await > before).await;
    }
    eventually("old rows are deleted", async || {
        number(&postgres, "sum(length(entry)) FROM leaseward.log").await < 2 << 20
            && number(&postgres, "count(*) FROM leaseward.snapshot").await == 1
    })
    .await;
    postgres
        .sql("UPDATE leaseward.snapshot SET bytes = set_byte(bytes, 99, get_byte(bytes, 99) # 1) || 'damage'")
        .await;
    eventually("the leader replaces a damaged snapshot", async || {
        number(&postgres, "count(*) FROM leaseward.snapshot WHERE position('damage' IN bytes) > 0").await == 0
    })
    .await;
    lab.kill_voter(0);
    lab.start_voter(1);
    assert_eq!(lab.leader().await, 1);
    assert!(request(&lab, "held").try_acquire().await.unwrap().is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renewals_add_no_writes() {
    let Some(postgres) = Postgres::new().await else { return };
    let lab = Lab::start(pair(postgres.leasing())).await;
    let (lease, client) = (request(&lab, "held").acquire().await.unwrap(), lab.client());
    let session = Cluster::with_client(client.clone()).holder("held").await.unwrap().unwrap().session;
    let renewal = leaseward_raft::net::wire::Renewal { session, known: leaseward_state::Revision(0) };
    let (began, before) = (Instant::now(), number(&postgres, "beat FROM leaseward.head").await);
    for _ in 0..20 {
        join_all((0..20).map(|_| client.renew(vec![renewal.clone()], WAIT_MAX))).await;
    }
    let writes = number(&postgres, "beat FROM leaseward.head").await - before;
    assert!(u128::from(writes) <= began.elapsed().as_millis() / 100 + 5, "{writes} writes in {:?}", began.elapsed());
    lease.check().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_of_a_running_node_is_quarantined() {
    let Some(postgres) = Postgres::new().await else { return };
    let lab = Lab::start(pair(postgres.leasing())).await;
    let (copy, unused_address) = (lab.dir().join("copy"), ([127, 0, 0, 1], free_port()).into());
    // The follower connects to the leader for this.
    lab.client_of(1).write(Command::OpenSession { name: "a".into(), ttl_ms: 60_000 }).await.unwrap();
    fs::create_dir(&copy).unwrap();
    for file in ["VERSION", "identity"] {
        fs::copy(lab.voter_data(1).join(file), copy.join(file)).unwrap();
    }
    let options = StartOptions { database: Some(Database::new(&postgres.url()).unwrap()), ..StartOptions::default() };
    let start = Start::Join { addresses: vec![lab.peer(0).to_string()], replace: false };
    let copy = Replica::start(Settings::new("n2", copy, unused_address), start, options).await.unwrap();
    let reason = tokio::time::timeout(WAIT_MAX, copy.ready_or_kept_out()).await.unwrap().unwrap_err();
    assert!(reason.contains("copied data directory"), "{reason}");
    copy.stop().await;
}

mod timed {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn leadership_is_transferred_or_taken_over() {
        let Some(postgres) = Postgres::new().await else { return };
        let mut lab = Lab::start(pair(postgres.leasing())).await;
        let before = lab.leader().await;
        lab.client().ask(&RpcRequest::Members(MemberChange::Transfer(None)), WAIT_MAX).await.unwrap();
        assert_ne!(lab.leader().await, before);
        kill_each_leader(&mut lab).await;
    }
}
