//! Records what each peer has acknowledged, to detect a rolled-back or cloned data directory before its node votes.
//!
//! The leader distributes the acknowledged indexes with each confirmation round, and its own with each append that
//! carries a commit position. They are persisted periodically and at a clean shutdown. The file is a lower bound,
//! so losing it only weakens detection.
//!
//! Invariants:
//! - A restarted node neither votes nor acknowledges until a quorum, itself included, has reported its index. If
//!   any reported index is beyond its log, it stays quarantined until an operator replaces it.
//! - There are no false positives: only entries that were both acknowledged as durable and committed are recorded,
//!   and no later leader truncates those.
//! - A second process with a node's ID is a clone only if the first one keeps sending. An open connection proves
//!   nothing, because a machine that lost power closes none. Until that is decided, the second process retries.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tracing::warn;

use crate::codec::{self, CodecError, Kind};
use crate::consensus::Raft;
use crate::limits::{IN_TRANSIT_MAX, PEER_ACKS_BYTES_MAX, PEER_PING_INTERVAL, SILENT_MAX};
use crate::storage::identity::write_durably;
use crate::types::{NodeId, RaftLogId};

const PEER_ACKS: Kind = Kind { name: "recall", code: 0x11, version: 1, max: PEER_ACKS_BYTES_MAX };

/// The file in the data directory.
const FILE: &str = "recall";

/// The peers' acknowledged indexes, as stored on disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredPeerAcks {
    /// The cluster that the peers belong to.
    pub cluster: u128,
    /// The greatest committed index that each node is known to have acknowledged.
    pub acknowledged: BTreeMap<NodeId, u64>,
}

impl StoredPeerAcks {
    fn read(dir: &Path) -> io::Result<Option<Self>> {
        let bytes = match std::fs::read(dir.join(FILE)) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error),
        };
        let read = codec::open(PEER_ACKS, &bytes).and_then(|bytes| codec::decode(PEER_ACKS.name, bytes));
        read.map(Some).map_err(|error: CodecError| io::Error::other(error.to_string()))
    }
}

/// The directory of the file, and its last written contents.
#[derive(Debug)]
struct PeerAckFile {
    dir: PathBuf,
    last: StoredPeerAcks,
}

/// The decision on a process that claims a node ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Arrival {
    /// The process is accepted as that node.
    Welcome {
        /// The process that it replaces, which is rejected from now on.
        after: Option<u128>,
    },
    /// Another process used the ID recently. A retry shows whether that process is still alive.
    Unclear,
    /// Another live process uses the ID.
    Clone,
}

/// The process that currently uses a node ID.
#[derive(Debug)]
struct PeerProcess {
    instance: u128,
    connections: usize,
    last_message: Instant,
    /// Another process's claim to the same ID.
    challenge: Option<Challenge>,
}

#[derive(Debug)]
struct Challenge {
    by: u128,
    since: Instant,
    /// The time of the current process's first message that cannot have been in flight before the challenge.
    responded: Option<Instant>,
}

impl PeerProcess {
    fn new(instance: u128, now: Instant) -> Self {
        Self { instance, connections: 0, last_message: now, challenge: None }
    }

    fn record_message(&mut self, now: Instant) {
        self.last_message = now;
        if let Some(challenge) = &mut self.challenge
            && now >= challenge.since + IN_TRANSIT_MAX
        {
            challenge.responded.get_or_insert(now);
        }
    }

    /// Returns whether this process is alive alongside `other`, if known. That takes two messages some time apart,
    /// because a burst may be an unread backlog.
    fn is_alive_despite(&mut self, other: u128, now: Instant) -> Option<bool> {
        if self.connections == 0 || now.saturating_duration_since(self.last_message) >= SILENT_MAX {
            return Some(false);
        }
        if self.challenge.as_ref().is_none_or(|challenge| challenge.by != other) {
            self.challenge = Some(Challenge { by: other, since: now, responded: None });
        }
        let responded = self.challenge.as_ref().and_then(|challenge| challenge.responded);
        responded.filter(|first| self.last_message >= *first + PEER_PING_INTERVAL / 2).map(|_| true)
    }
}

/// Tracks each peer's acknowledged index and current process.
#[derive(Debug, Default)]
pub struct PeerTracker {
    acknowledged: Mutex<BTreeMap<NodeId, u64>>,
    processes: Mutex<BTreeMap<NodeId, PeerProcess>>,
    /// `None` if nothing is persisted, or after closing, when another process may own the directory.
    file: Mutex<Option<PeerAckFile>>,
}

impl PeerTracker {
    /// Loads the tracker from a data directory, which this process may use until [`PeerTracker::close`].
    #[must_use]
    pub fn open(dir: &Path, cluster: u128) -> Self {
        let empty = StoredPeerAcks { cluster, acknowledged: BTreeMap::new() };
        let last = match StoredPeerAcks::read(dir) {
            Ok(Some(last)) if last.cluster == cluster => last,
            Ok(_) => empty,
            Err(error) => {
                warn!(%error, "cannot read the peers' acknowledged log indexes; continuing without them");
                empty
            }
        };
        Self {
            acknowledged: Mutex::new(last.acknowledged.clone()),
            processes: Mutex::default(),
            file: Mutex::new(Some(PeerAckFile { dir: dir.to_owned(), last })),
        }
    }

    /// Persists any changes since the last call. Blocks on the disk.
    ///
    /// # Errors
    /// An I/O error. The call may be retried.
    pub fn keep(&self) -> io::Result<()> {
        let mut file = self.file.lock().expect("lock is not poisoned");
        let Some(file) = file.as_mut() else { return Ok(()) };
        let acknowledged = self.acknowledged.lock().expect("lock is not poisoned").clone();
        if acknowledged != file.last.acknowledged {
            let now = StoredPeerAcks { cluster: file.last.cluster, acknowledged };
            write_durably(&file.dir, FILE, &codec::seal(PEER_ACKS, &codec::encode(&now)))?;
            file.last = now;
        }
        Ok(())
    }

    /// Persists the indexes for the last time, and stops using the directory. Blocks on the disk.
    pub fn close(&self) {
        if let Err(error) = self.keep() {
            warn!(%error, "cannot persist the peers' acknowledged log indexes");
        }
        self.file.lock().expect("lock is not poisoned").take();
    }

    /// Merges the acknowledged indexes that the leader sent.
    pub fn learn(&self, acknowledged: &[(NodeId, u64)]) {
        let mut indexes = self.acknowledged.lock().expect("lock is not poisoned");
        for (node, index) in acknowledged {
            let entry = indexes.entry(*node).or_default();
            *entry = (*entry).max(*index);
        }
    }

    /// Returns the greatest index that a node is known to have acknowledged.
    #[must_use]
    pub fn acknowledged(&self, node: NodeId) -> Option<u64> {
        self.acknowledged.lock().expect("lock is not poisoned").get(&node).copied()
    }

    /// Records and returns the leader's replication progress, capped at the commit index.
    pub(crate) fn as_leader(&self, raft: &Raft) -> Vec<(NodeId, u64)> {
        let metrics = raft.metrics();
        let metrics = metrics.borrow();
        let Some(replication) = &metrics.replication else { return Vec::new() };
        let acknowledged: Vec<_> = committed(replication.iter(), metrics.last_applied.map_or(0, |at| at.index));
        self.learn(&acknowledged);
        acknowledged
    }

    /// Handles a process's claim to a node ID. If the process is accepted, counts its new connection.
    pub fn arrive(&self, node: NodeId, instance: u128, now: Instant) -> Arrival {
        let mut processes = self.processes.lock().expect("lock is not poisoned");
        let process = processes.entry(node).or_insert_with(|| PeerProcess::new(instance, now));
        let mut after = None;
        if process.instance != instance {
            match process.is_alive_despite(instance, now) {
                Some(true) => return Arrival::Clone,
                None => return Arrival::Unclear,
                Some(false) => after = Some(std::mem::replace(process, PeerProcess::new(instance, now)).instance),
            }
        }
        process.connections += 1;
        process.record_message(now);
        Arrival::Welcome { after }
    }

    /// Records a message from a process. Returns false if another process has replaced it.
    pub fn record_message(&self, node: NodeId, instance: u128, now: Instant) -> bool {
        let mut processes = self.processes.lock().expect("lock is not poisoned");
        let process = processes.get_mut(&node).filter(|process| process.instance == instance);
        process.map(|process| process.record_message(now)).is_some()
    }

    /// Records that a connection of the process has closed.
    pub fn leave(&self, node: NodeId, instance: u128) {
        let mut processes = self.processes.lock().expect("lock is not poisoned");
        if let Some(process) = processes.get_mut(&node).filter(|process| process.instance == instance) {
            process.connections = process.connections.saturating_sub(1);
        }
    }
}

/// Caps the indexes at the commit index, because the next leader may truncate what only a minority acknowledged.
fn committed<'a>(
    replication: impl Iterator<Item = (&'a NodeId, &'a Option<RaftLogId>)>,
    committed: u64,
) -> Vec<(NodeId, u64)> {
    replication.filter_map(|(node, at)| Some((*node, at.as_ref()?.index.min(committed)))).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn at(start: Instant, millis: u64) -> Instant {
        start + Duration::from_millis(millis)
    }

    #[test]
    fn second_process_with_the_same_id_is_a_clone_if_the_first_keeps_sending() {
        let (tracker, start) = (PeerTracker::default(), Instant::now());
        let arrive = |instance, millis| tracker.arrive(3, instance, at(start, millis));
        assert_eq!(arrive(111, 0), Arrival::Welcome { after: None });
        assert_eq!(arrive(111, 0), Arrival::Welcome { after: None }, "its second connection");
        assert_eq!(arrive(222, 10), Arrival::Unclear);
        assert!(tracker.record_message(3, 111, at(start, 500)), "this may have been in flight");
        assert_eq!(arrive(222, 510), Arrival::Unclear);
        assert!(
            tracker.record_message(3, 111, at(start, 1_020)) && tracker.record_message(3, 111, at(start, 1_021)),
            "a burst, read late"
        );
        assert_eq!(arrive(222, 1_030), Arrival::Unclear);
        assert!(tracker.record_message(3, 111, at(start, 1_520)));
        assert_eq!(arrive(222, 1_530), Arrival::Clone);
        assert_eq!(arrive(333, 1_540), Arrival::Unclear, "a third process gets its own check");
        tracker.leave(3, 111);
        tracker.leave(3, 111);
        assert_eq!(
            arrive(222, 1_600),
            Arrival::Welcome { after: Some(111) },
            "the first one is gone: this is a restart"
        );
    }

    #[test]
    fn silent_process_is_replaced() {
        let (tracker, start) = (PeerTracker::default(), Instant::now());
        let arrive = |instance, millis| tracker.arrive(3, instance, at(start, millis));
        assert_eq!(arrive(111, 0), Arrival::Welcome { after: None });
        assert_eq!(arrive(222, 2_000), Arrival::Unclear);
        assert_eq!(arrive(222, 2_999), Arrival::Unclear);
        assert_eq!(arrive(222, 3_000), Arrival::Welcome { after: Some(111) });
        assert!(!tracker.record_message(3, 111, at(start, 3_001)), "the replaced process is rejected");
        tracker.leave(3, 111);
        assert_eq!(arrive(111, 3_002), Arrival::Unclear, "now this one would be the clone");
        assert!(tracker.record_message(3, 222, at(start, 4_100)) && tracker.record_message(3, 222, at(start, 4_600)));
        assert_eq!(arrive(111, 4_601), Arrival::Clone);
    }

    #[test]
    fn acknowledged_index_never_decreases() {
        let tracker = PeerTracker::default();
        tracker.learn(&[(2, 10), (3, 4)]);
        tracker.learn(&[(2, 7)]);
        assert_eq!(tracker.acknowledged(2), Some(10));
    }

    #[test]
    fn uncommitted_entries_are_not_recorded() {
        let at = |index| Some(crate::stored::LogPosition { term: 3, node: 1, index }.into());
        let replication = BTreeMap::from([(1, at(9)), (2, at(9)), (3, at(5)), (4, None)]);
        assert_eq!(committed(replication.iter(), 7), [(1, 7), (2, 7), (3, 5)]);
    }

    #[test]
    fn indexes_survive_a_restart_and_a_corrupt_file_is_ignored() {
        let dir = tempfile::tempdir().expect("a directory");
        let tracker = PeerTracker::open(dir.path(), 0xc);
        tracker.learn(&[(2, 10), (3, 4)]);
        tracker.close();
        tracker.learn(&[(2, 99)]);
        tracker.keep().expect("nothing is written any more");

        let reopened = PeerTracker::open(dir.path(), 0xc);
        assert_eq!((reopened.acknowledged(2), reopened.acknowledged(3)), (Some(10), Some(4)));
        assert_eq!(PeerTracker::open(dir.path(), 0xd).acknowledged(2), None, "another cluster's nodes");

        let path = dir.path().join(FILE);
        let mut bytes = std::fs::read(&path).expect("readable");
        *bytes.last_mut().expect("not empty") ^= 1;
        std::fs::write(&path, bytes).expect("written");
        let damaged = PeerTracker::open(dir.path(), 0xc);
        assert_eq!(damaged.acknowledged(2), None);
        damaged.learn(&[(2, 11)]);
        damaged.keep().expect("written");
        assert_eq!(PeerTracker::open(dir.path(), 0xc).acknowledged(2), Some(11));
    }
}
