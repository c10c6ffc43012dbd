//! What nodes send and store: frames, log entries, records, snapshots and backups.

use std::fmt::Debug;
use std::path::Path;

use leaseward_raft::codec;
use leaseward_raft::net::frame;
use leaseward_raft::net::wire::{Hello, Purpose, RpcRequest, RpcResponse, Welcome};
use leaseward_raft::storage::identity::Identity;
use leaseward_raft::storage::snapshot::Snapshots;
use leaseward_raft::stored::Entry;
use leaseward_state::config::Digest;
use leaseward_state::record::{Record, RecordKey};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::recorded::golden;

/// The cluster ID in the golden snapshot.
const CLUSTER: u128 = 0x2222;

/// Returns whether the bytes decode, and checks that the value round-trips.
fn stable<T: Serialize + DeserializeOwned + PartialEq + Debug>(kind: &'static str, bytes: &[u8]) -> bool {
    let Ok(value) = codec::decode::<T>(kind, bytes) else { return false };
    // Compares values, because the entries of a map may be encoded in any order.
    assert_eq!(codec::decode::<T>(kind, &codec::encode(&value)).as_ref(), Ok(&value));
    true
}

pub(crate) fn frames(bytes: &[u8]) -> bool {
    let is_request = stable::<(u64, RpcRequest)>("message", bytes);
    let is_response = stable::<(u64, RpcResponse)>("message", bytes);
    let is_handshake = stable::<Hello>("hello", bytes) | stable::<Welcome>("hello", bytes);
    // With the envelope, as on a connection.
    let mut framed = false;
    let messages = [Purpose::Control, Purpose::Bulk, Purpose::Client].map(frame::message);
    for kind in messages.into_iter().chain([frame::HELLO]) {
        if let Ok(payload) = codec::open(kind, bytes) {
            assert_eq!(codec::seal(kind, payload), bytes, "two envelopes of one payload");
            framed = true;
        }
    }
    is_request || is_response || is_handshake || framed
}

pub(crate) fn frame_seeds() -> Vec<Vec<u8>> {
    // A request ID precedes each message.
    let with_id = |bytes: Vec<u8>| [7_u64.to_le_bytes().to_vec(), bytes].concat();
    let messages = golden!("ask").into_iter().chain(golden!("answer")).map(with_id);
    messages.chain(golden!("hello")).chain(golden!("welcome")).chain(golden!("frame")).collect()
}

pub(crate) fn entries(bytes: &[u8]) -> bool {
    stable::<Entry>("entry", bytes)
}

pub(crate) fn entry_seeds() -> Vec<Vec<u8>> {
    golden!("entry")
}

pub(crate) fn records(bytes: &[u8]) -> bool {
    stable::<RecordKey>("record key", bytes) | stable::<Record>("record", bytes) | stable::<Identity>("identity", bytes)
}

pub(crate) fn record_seeds() -> Vec<Vec<u8>> {
    [golden!("record"), golden!("record_key"), golden!("identity")].concat()
}

pub(crate) fn snapshots(bytes: &[u8]) -> bool {
    with_temp_file(bytes, |dir, file| {
        let snapshots = Snapshots::open(&dir.join("snapshots"), CLUSTER).expect("a directory");
        let Ok((head, state)) = snapshots.read(file) else { return false };
        assert_eq!(state.records().count() as u64, head.records, "the record count differs from the header");
        true
    })
}

pub(crate) fn snapshot_seeds() -> Vec<Vec<u8>> {
    golden!("snapshot")
}

pub(crate) fn backups(bytes: &[u8]) -> bool {
    // Few mutations survive decompression and the digest, so the input is also wrapped in both.
    let mut packed = zstd::encode_all(bytes, 1).expect("memory compresses");
    packed.extend(leaseward_sync::digest_of(&packed).0);
    let is_valid =
        |bytes: &[u8]| with_temp_file(bytes, |_, file| leaseward_core::internal::backup::verify(file).is_ok());
    is_valid(bytes) | is_valid(&packed)
}

/// Made by `leaseward backup create` of a cluster with one config set. Recreate it if the format changes.
pub(crate) fn backup_seeds() -> Vec<Vec<u8>> {
    let backup = include_bytes!("../seeds/small.lwb");
    let (packed, _) = backup.split_at(backup.len() - size_of::<Digest>());
    vec![backup.to_vec(), zstd::decode_all(packed).expect("a backup is compressed")]
}

fn with_temp_file(bytes: &[u8], read: impl FnOnce(&Path, &Path) -> bool) -> bool {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("file");
    std::fs::write(&file, bytes).expect("written");
    read(dir.path(), &file)
}
