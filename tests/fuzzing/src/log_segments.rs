//! Recovery of the Raft log from one segment, on a disk in memory.

use std::sync::Arc;

use leaseward_raft::codec;
use leaseward_raft::storage::wal::{Recovered, Wal, WalIdentity};
use leaseward_raft::stored::Entry;
use leaseward_raft_proto::runtime::simulation::SimDisk;

use crate::recorded::golden;

const NAME: &str = "wal-00000000000000000001.log";

/// The owner of the golden segment.
const IDENTITY: WalIdentity = WalIdentity { cluster: 0x1111, node: 3 };

/// The bytes of a record before its payload. The length and the checksum come first.
const HEAD_BYTES: usize = 19;

pub(crate) fn run(bytes: &[u8]) -> bool {
    recover(bytes) | recover(&with_checksums(bytes))
}

fn recover(bytes: &[u8]) -> bool {
    let disk = SimDisk::default();
    disk.put(NAME, bytes.to_vec());
    let open = || Wal::open(Arc::new(disk.clone()), IDENTITY, 4096).map(|(_, recovered)| recovered);
    let Ok(first) = open() else { return false };
    for (position, location) in first.entries.values() {
        let payload = &bytes[location.offset as usize..][..location.length as usize];
        assert_eq!(codec::decode::<Entry>("entry", payload).map(|entry| entry.position), Ok(*position));
    }
    let has_vote = first.vote.is_some();
    let content = |log: Recovered| (log.vote, log.committed, log.purged, log.entries, log.memberships);
    assert_eq!(content(open().expect("a recovered log opens again")), content(first));
    has_vote
}

/// Corrects the checksum of each record, so that mutations reach the payloads.
fn with_checksums(bytes: &[u8]) -> Vec<u8> {
    let (mut bytes, mut offset) = (bytes.to_vec(), 0_usize);
    while let Some(length) = bytes[offset..].first_chunk::<4>().copied().filter(|length| *length != [0; 4]) {
        let Some(record) = bytes[offset..].get_mut(..HEAD_BYTES + u32::from_le_bytes(length) as usize) else { break };
        let checksum = crc32c::crc32c_append(crc32c::crc32c(&length), &record[8..]);
        record[4..8].copy_from_slice(&checksum.to_le_bytes());
        offset += record.len();
    }
    bytes
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    golden!("segment")
}
