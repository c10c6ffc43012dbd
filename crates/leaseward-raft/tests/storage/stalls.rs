//! Tests that the log store reports a stalled disk while no entry is appended.

use std::pin::pin;
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::Duration;

use leaseward_raft::codec;
use leaseward_raft::consensus::log_store::LogStore;
use leaseward_raft::runtime::disk::Disk;
use leaseward_raft::runtime::simulation::SimDisk;
use leaseward_raft::storage::wal::{Record, RecordKind, Wal, Writer};
use leaseward_raft::stored::{LogPosition, Vote};
use openraft::storage::RaftLogStorage;
use tokio::time::timeout;

use crate::crash::IDENTITY;

const SEGMENT: u64 = 4096;
const STALL: Duration = Duration::from_secs(3);

/// Runs a write on an empty log whose writer is blocked, and checks that the log reports the wait until it ends.
async fn assert_counts_as_stall(write: impl AsyncFnOnce(LogStore)) {
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::default());
    let (wal, recovered) = Wal::open(Arc::clone(&disk), IDENTITY, SEGMENT).expect("a log");
    let writer = Writer::start(wal, disk, SEGMENT, Arc::new(|reason| panic!("{reason}"))).expect("a thread");

    // The thread runs the callbacks in order. The timeout lets a failed test end.
    let (resume, resumed) = channel::<()>();
    let record = Record::new(RecordKind::Committed, codec::encode(&None::<LogPosition>));
    writer.write(vec![record], Box::new(move |_| _ = resumed.recv_timeout(Duration::from_secs(60))));

    let log = LogStore::new(writer, recovered);
    let mut write = pin!(write(log.clone()));
    timeout(STALL, &mut write).await.expect_err("the write waits for the disk");
    let waited = log.waits_for_disk();
    drop(resume);
    write.await;
    assert!(waited >= STALL, "the log reported a wait of {waited:?}");
    assert_eq!(log.waits_for_disk(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn purge_that_waits_for_the_disk_is_a_stall() {
    // An empty log only purges up to the snapshot.
    let snapshot = LogPosition { term: 1, node: 1, index: 40 };
    assert_counts_as_stall(async |log: LogStore| log.begin_after(snapshot).await.expect("durable")).await;
}

#[tokio::test(start_paused = true)]
async fn vote_that_waits_for_the_disk_is_a_stall() {
    let vote = Vote { term: 2, node: 3, committed: false };
    assert_counts_as_stall(async |mut log: LogStore| log.save_vote(&vote.into()).await.expect("durable")).await;
}
