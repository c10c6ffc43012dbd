//! Config content in the database.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use leaseward::Cluster;
use leaseward::types::Settings;
use leaseward_core::internal::{Voter, download_all, upload_all};
use leaseward_raft::postgres::{BULK_WITHIN, Leadership, Tables};
use leaseward_raft::{Database, Start, StartOptions};
use leaseward_state::config::Digest;
use leaseward_sync::{BlobStore, digest_of};
use leaseward_tests::postgres::Postgres;
use leaseward_tests::{Lab, Plan, eventually, free_port, is_slow_run};
use rustix::process::Signal;
use tokio::time::Instant;

const ROWS: &str = "SELECT count(*) FROM leaseward.blob";
const CHECKSUM: &str = "SELECT md5(string_agg(frame, '' ORDER BY digest)) FROM leaseward.blob";

fn pair(postgres: &Postgres) -> Plan {
    Plan { voters: 2, leasing: Some(postgres.leasing()), ..Plan::default() }
}

/// Runs the CLI against one node.
fn at(lab: &Lab, node: usize, args: &[&str]) -> String {
    lab.works(&[args, &["--addr", &lab.api(node).to_string(), "--no-wait", "--timeout", "60s"]].concat())
}

fn restart_without_blobs(lab: &mut Lab, node: usize) {
    (0..2).for_each(|node| lab.kill_voter(node));
    fs::remove_dir_all(lab.voter_data(node).join("blobs")).expect("removed");
    lab.start_voter(node);
}

/// Starts a node in this process, which allows a shorter `content_kept` than a settings file does.
async fn embedded(postgres: &Postgres, dir: &Path, content_kept: Duration) -> (Voter, Cluster) {
    let listen = ([127, 0, 0, 1], free_port()).into();
    let (settings, mut options) = (Settings::new("n1", dir, listen), StartOptions::default());
    options.database = Some(Database::new(&postgres.url()).expect("a URL"));
    let voter = Voter::start_with(settings, Start::Bootstrap, options, content_kept).await.expect("it starts");
    voter.replica().ready().await;
    (voter, Cluster::connect(&listen.to_string()).await.expect("it responds"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_that_missed_publishes_serves_them_without_the_publisher() {
    let Some(postgres) = Postgres::new().await else { return };
    let mut lab = Lab::start(pair(&postgres)).await;
    let publisher = lab.leader().await;
    let other = 1 - publisher;
    lab.signal_voter(other, Signal::STOP);
    let began = Instant::now();
    for name in ["a", "b", "c"] {
        at(&lab, publisher, &["config", "put", "app", name, "--text", name]);
    }
    // The remaining deltas lose their base.
    at(&lab, publisher, &["config", "policy", "app", "keep_versions=2"]);
    eprintln!("three publishes and a policy change beside a silent node took {:?}", began.elapsed());
    lab.kill_voter(other);
    at(&lab, publisher, &["config", "put", "app", "a", "--text", "newest"]);

    restart_without_blobs(&mut lab, other);
    lab.leader().await;
    let read = |lab: &Lab| ["a", "b", "c"].map(|name| at(lab, other, &["config", "get", "app", name]));
    assert_eq!(read(&lab), ["newest", "b", "c"]);
    at(&lab, other, &["config", "rollback", "app", "--to", "3"]);

    restart_without_blobs(&mut lab, other);
    lab.leader().await;
    let file = lab.dir().join("all.lwb").display().to_string();
    assert!(!at(&lab, other, &["backup", "create", &file]).contains("omitted"));
    lab.works(&["backup", "verify", &file]);
    assert_eq!(read(&lab), ["a", "b", "c"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn adopted_drift_outlives_all_local_copies() {
    let Some(postgres) = Postgres::new().await else { return };
    let mut lab = Lab::start(Plan { machines: 1, ..pair(&postgres) }).await;
    lab.works(&["config", "policy", "app", "drift=adopt", "scan_each=200ms"]);
    lab.works(&["config", "put", "app", "a", "--text", "published"]);
    let file = lab.set_dir(0, "app").join("a");
    eventually("the member has the file", async || file.exists()).await;
    fs::write(file, "adopted").unwrap();
    eventually("the edit is adopted", async || lab.run(&["config", "get", "app", "a"]).1 == "adopted").await;
    assert_eq!(postgres.sql(ROWS).await, "4");
    lab.kill_machine(0);
    restart_without_blobs(&mut lab, 0);
    lab.leader().await;
    assert_eq!(at(&lab, 0, &["config", "get", "app", "a"]), "adopted");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_version_is_stored_in_small_commits() {
    let Some(postgres) = Postgres::new().await else { return };
    let mut lab = Lab::start(pair(&postgres)).await;
    let dir = tempfile::tempdir().unwrap();
    let mebibytes: u64 = if is_slow_run() { 40 } else { 8 };
    let mut noise = std::io::Read::take(fs::File::open("/dev/urandom").unwrap(), mebibytes << 20);
    std::io::copy(&mut noise, &mut fs::File::create(dir.path().join("noise")).unwrap()).unwrap();
    let (from, leader) = (dir.path().to_str().unwrap(), lab.leader().await);
    let term = async || postgres.sql("SELECT term FROM leaseward.head").await;
    let (before, began) = (term().await, Instant::now());
    at(&lab, 1 - leader, &["config", "publish", "app", "--from", from]);
    // A loaded machine can change the term by itself, so only the size of the commits is asserted.
    eprintln!("published {mebibytes} MiB in {:?}; term {before}, then {}", began.elapsed(), term().await);
    let largest = "SELECT sum(length(frame)) FROM leaseward.blob GROUP BY xmin::text ORDER BY 1 DESC LIMIT 1";
    assert!(postgres.sql(largest).await.parse::<u64>().unwrap() < 3 << 19);

    restart_without_blobs(&mut lab, leader);
    lab.leader().await;
    let to = lab.dir().join("pulled");
    at(&lab, leader, &["config", "pull", "app", "--to", to.to_str().unwrap()]);
    assert_eq!(
        digest_of(&fs::read(to.join("noise")).unwrap()),
        digest_of(&fs::read(dir.path().join("noise")).unwrap())
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn table_is_repaired_and_collected() {
    let Some(postgres) = Postgres::new().await else { return };
    let (dir, retention) = (tempfile::tempdir().unwrap(), Duration::from_secs(2));
    let (voter, cluster) = embedded(&postgres, dir.path(), retention).await;
    cluster.publish("app").unwrap().file("a", "kept").await.unwrap();
    let intact = postgres.sql(CHECKSUM).await;
    for fault in ["UPDATE leaseward.blob SET frame = 'damaged'", "DROP TABLE leaseward.blob"] {
        postgres.sql(fault).await;
        let exists = async || !postgres.sql("SELECT to_regclass('leaseward.blob')").await.is_empty();
        eventually(fault, async || exists().await && postgres.sql(CHECKSUM).await == intact).await;
    }

    let unused = digest_of(b"unused");
    let store = async || {
        let frame = leaseward_sync::format::frame::pack(b"unused").unwrap();
        voter.content().keep(vec![(unused, frame)]).await.unwrap();
        voter.content().make_quorum(&[unused]).await.unwrap();
    };
    store().await;
    eventually("it is marked", async || postgres.sql(&format!("{ROWS} WHERE mark IS NULL")).await == "2").await;
    let claimed = Instant::now();
    store().await;
    eventually("only the version is left", async || postgres.sql(CHECKSUM).await == intact).await;
    assert!(claimed.elapsed() >= retention);
    voter.stop().await;
}

#[tokio::test]
async fn sweep_needs_the_current_term_and_an_unclaimed_mark() {
    let Some(postgres) = Postgres::new().await else { return };
    let mut tables = Tables::new(Database::new(&postgres.url()).unwrap(), BULK_WITHIN);
    tables.create_schema().await.unwrap();
    assert!(tables.install(7, 1, 0, None).await.unwrap());
    let all @ [claimed, rewritten, _] = [1, 2, 3].map(|byte| Digest([byte; 32]));
    tables.put_blobs(&all.map(|digest| (digest, vec![0]))).await.unwrap();
    let old = Leadership { cluster: 7, ..Leadership::default() };
    let mark = tables.mark_blobs(old, &all).await.unwrap().unwrap();
    assert_eq!(tables.claim_blobs(&[claimed, Digest([9; 32])]).await.unwrap(), [claimed]);
    tables.put_blobs(&[(rewritten, vec![1])]).await.unwrap();

    let head = tables.head().await.unwrap().unwrap();
    let new = tables.take_over(&head, 1, false).await.unwrap().unwrap();
    assert_eq!(tables.mark_blobs(old, &all).await.unwrap(), None);
    assert_eq!(tables.sweep_blobs(old, &all, mark).await.unwrap(), 0);
    assert!(tables.mark_blobs(new, &all).await.unwrap().is_some());
    assert_eq!(tables.sweep_blobs(new, &all, mark).await.unwrap(), 1);
    tables.discard_blob(rewritten, &[0]).await.unwrap();
    assert_eq!(tables.blobs(&all).await.unwrap(), [Some(vec![0]), Some(vec![1]), None]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn content_is_restored_online_and_copied_offline() {
    let Some(postgres) = Postgres::new().await else { return };
    let dir = tempfile::tempdir().unwrap();
    let (voter, cluster) = embedded(&postgres, &dir.path().join("node"), Duration::from_secs(3600)).await;
    cluster.publish("app").unwrap().file("a", "text").await.unwrap();
    postgres.sql("TRUNCATE leaseward.blob").await;
    eventually("the loss is noticed before the next audit", async || postgres.sql(ROWS).await == "2").await;
    let (state, full) = (voter.replica().read().await.unwrap().state, Arc::clone(voter.content().store()));
    voter.stop().await;

    let database = Database::new(&postgres.url()).unwrap().schema("unused").unwrap();
    let empty = Arc::new(BlobStore::open(&dir.path().join("empty")).unwrap());
    let lost = [(leaseward::SetName::new("app").unwrap(), 1)];
    assert_eq!(download_all(&database, 1, &state, &empty).await.unwrap(), lost);
    assert_eq!(upload_all(&database, 1, &state, &empty).await.unwrap(), lost);
    assert_eq!(upload_all(&database, 1, &state, &full).await.unwrap(), []);
    assert_eq!(download_all(&database, 2, &state, &empty).await.unwrap(), []);
    assert!(empty.contains(digest_of(b"text")));
}
