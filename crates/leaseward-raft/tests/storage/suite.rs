//! Runs openraft's storage test suite on the log and the state machine, with each state store.

use std::sync::Arc;

use leaseward_raft::consensus::log_store::LogStore;
use leaseward_raft::consensus::state_machine::StateMachine;
use leaseward_raft::runtime::disk::{Disk, RealDisk};
use leaseward_raft::storage::sled_store::SledStore;
use leaseward_raft::storage::snapshot::Snapshots;
use leaseward_raft::storage::store::{AppliedPosition, MemoryStore, StateStore};
use leaseward_raft::storage::wal::{Wal, WalIdentity, Writer};
use leaseward_raft::stored::LogPosition;
use leaseward_raft::types::{RaftVote as Vote, TypeConfig};
use leaseward_state::{Generation, State};
use openraft::storage::RaftLogStorage;
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::type_config::TypeConfigExt;
use openraft::{RaftLogReader, StorageError};
use tempfile::TempDir;

struct Builder {
    sled: bool,
}

impl StoreBuilder<TypeConfig, LogStore, StateMachine, TempDir> for Builder {
    async fn build(&self) -> Result<(TempDir, LogStore, StateMachine), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().expect("a directory");
        let disk: Arc<dyn Disk> = Arc::new(RealDisk::open(&dir.path().join("wal")).expect("a directory"));
        let segment_bytes = 64 << 10;
        let (wal, recovered) =
            Wal::open(Arc::clone(&disk), WalIdentity { cluster: 1, node: 0 }, segment_bytes).expect("a log");
        let writer = Writer::start(wal, disk, segment_bytes, Arc::new(|reason| panic!("{reason}"))).expect("a thread");
        let store: Box<dyn StateStore> = if self.sled {
            Box::new(SledStore::open(&dir.path().join("state")).expect("a store"))
        } else {
            Box::new(MemoryStore::default())
        };
        let snapshots = Snapshots::open(&dir.path().join("snapshots"), 1).expect("a directory");
        let (machine, _, _) =
            StateMachine::new(State::empty(Generation(0)), AppliedPosition::default(), snapshots, None, store);
        Ok((dir, LogStore::new(writer, recovered), machine))
    }
}

/// The suite is one future, which an unoptimised build copies onto the stack several times.
fn run_suite(builder: Builder) {
    let run = || TypeConfig::run(Suite::test_all(builder)).expect("it passes");
    std::thread::Builder::new().stack_size(64 << 20).spawn(run).expect("a thread").join().expect("no panic");
}

#[test]
fn openrafts_suite_passes_with_the_store_in_memory() {
    run_suite(Builder { sled: false });
}

#[test]
fn openrafts_suite_passes_with_sled() {
    run_suite(Builder { sled: true });
}

#[tokio::test]
async fn snapshot_of_a_later_leader_ends_the_term_of_a_deposed_one() {
    let (deposed, current) = (Vote::new_committed(1, 1), Vote::new_committed(4, 2));
    for (before, after) in [(deposed, Vote::new(4, 2)), (current, current), (Vote::new(5, 1), Vote::new(5, 1))] {
        let (_dir, mut log, _) = Builder { sled: false }.build().await.expect("the stores");
        log.save_vote(&before).await.expect("a disk");

        log.begin_after(LogPosition { term: 4, node: 2, index: 101 }).await.expect("a disk");
        assert_eq!(log.read_vote().await.expect("a vote"), Some(after));
    }
}
