//! Tests that a data directory belongs to one node and one process, and that newer formats are refused.

use std::fs;
use std::time::Duration;

use leaseward_raft::storage::identity::DataDir;
use leaseward_raft::{Replica, Settings, Start, StartOptions};

/// A sole voter is elected well within this time.
const WAIT_MAX: Duration = Duration::from_secs(20);

#[test]
fn a_newer_format_is_refused_and_nothing_is_changed() {
    let dir = tempfile::tempdir().expect("a directory");
    DataDir::open(dir.path()).expect("free").claim(1, 2, 0).expect("claimed");
    for newer in ["3\n", "99", "next"] {
        fs::write(dir.path().join("VERSION"), newer).expect("written");
        let before = fs::read(dir.path().join("identity")).expect("readable");
        let error = DataDir::open(dir.path()).expect_err("it is newer");
        assert_eq!(error.code(), "LW0601");
        assert!(error.to_string().contains(newer.trim()), "{error}");
        assert_eq!(fs::read(dir.path().join("identity")).expect("readable"), before);
        assert_eq!(fs::read_to_string(dir.path().join("VERSION")).expect("readable"), newer);
    }
}

#[test]
fn a_directory_in_use_is_locked() {
    let dir = tempfile::tempdir().expect("a directory");
    let first = DataDir::open(dir.path()).expect("free");
    assert_eq!(DataDir::open(dir.path()).expect_err("in use").code(), "LW0606");
    drop(first);
    DataDir::open(dir.path()).expect("free again");
}

#[test]
fn damaged_identity_is_reported() {
    let dir = tempfile::tempdir().expect("a directory");
    DataDir::open(dir.path()).expect("free").claim(1, 2, 0).expect("claimed");
    let path = dir.path().join("identity");
    let intact = fs::read(&path).expect("readable");
    for at in 0..intact.len() {
        let mut bytes = intact.clone();
        bytes[at] ^= 1;
        fs::write(&path, &bytes).expect("written");
        assert_eq!(DataDir::open(dir.path()).expect_err("damaged").code(), "LW0604", "byte {at}");
    }
    fs::write(&path, &intact[..5]).expect("written");
    assert_eq!(DataDir::open(dir.path()).expect_err("cut").code(), "LW0604");
}

#[test]
fn copied_directory_is_detected() {
    let dir = tempfile::tempdir().expect("a directory");
    let (original_dir, copy_dir) = (dir.path().join("one"), dir.path().join("two"));
    DataDir::open(&original_dir).expect("free").claim(1, 2, 0).expect("claimed");
    assert!(DataDir::open(&original_dir).expect("free").is_in_place());
    fs::create_dir(&copy_dir).expect("created");
    for name in ["VERSION", "anchor", "identity"] {
        fs::copy(original_dir.join(name), copy_dir.join(name)).expect("copied");
    }
    let copy = DataDir::open(&copy_dir).expect("free");
    assert_eq!(copy.identity().map(|identity| identity.node), Some(2));
    assert!(!copy.is_in_place());
}

/// If the first start fails or dies after claiming the directory, the next one must still bootstrap the cluster.
#[tokio::test]
async fn interrupted_bootstrap_resumes_and_runs_once() {
    let dir = tempfile::tempdir().expect("a directory");
    let occupied = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let at = occupied.local_addr().expect("bound");
    let settings = |at| Settings::new("n", dir.path(), at);
    let free = "127.0.0.1:0".parse().expect("an address");
    let Err(refused) = Replica::start(settings(at), Start::Bootstrap, StartOptions::default()).await else {
        panic!("the port is in use")
    };
    assert_eq!(refused.code(), "LW0600");
    let claimed = DataDir::open(dir.path()).expect("free").identity().expect("it is a node's").clone();

    let leads = async |replica: &Replica| {
        replica.ready().await;
        let mut leadership = replica.leadership().expect("the core is running");
        let leads = leadership.wait_for(Option::is_some);
        tokio::time::timeout(WAIT_MAX, leads).await.is_ok_and(|leads| leads.is_ok())
    };
    for _ in 0..2 {
        let replica =
            Replica::start(settings(free), Start::Bootstrap, StartOptions::default()).await.expect("it starts");
        assert!(leads(&replica).await, "the bootstrap never finished");
        assert_eq!(replica.cluster(), claimed.cluster);
        replica.stop().await;
        drop(replica);
    }
    // A node that loses its committed entries must not bootstrap the cluster again.
    assert!(!DataDir::open(dir.path()).expect("free").is_beginning());
}

#[tokio::test]
async fn node_refuses_to_start_on_unreadable_data() {
    let dir = tempfile::tempdir().expect("a directory");
    let settings = || Settings::new("n", dir.path(), "127.0.0.1:0".parse().expect("an address"));
    let start = async || match Replica::start(settings(), Start::Bootstrap, StartOptions::default()).await {
        Ok(_) => panic!("it started"),
        Err(error) => error.code().to_owned(),
    };
    fs::write(dir.path().join("VERSION"), "3").expect("written");
    assert_eq!(start().await, "LW0601");
    fs::write(dir.path().join("VERSION"), "1").expect("written");
    let held = DataDir::open(dir.path()).expect("free");
    assert_eq!(start().await, "LW0606");
    drop(held);
    DataDir::open(dir.path()).expect("free").claim(1, 2, 0).expect("claimed");
    fs::create_dir(dir.path().join("wal")).expect("created");
    fs::write(dir.path().join("wal/wal-00000000000000000001.log"), [0x55; 4096]).expect("written");
    fs::write(dir.path().join("wal/wal-00000000000000000002.log"), [0; 4096]).expect("written");
    assert_eq!(start().await, "LW0604");
}
