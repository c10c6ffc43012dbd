//! Fuzz targets for the parsers of external input: frames, log entries, snapshots, manifests, deltas, patches, blobs,
//! backups, HTTP bodies, etcd requests and specifications.
//!
//! A target panics only on a product bug. Accepted input must round-trip, and invalid input must return an error. Log
//! files need a disk and are left to the storage tests of `leaseward-raft`.

mod bodies;
mod etcd;

use std::fmt::Debug;
use std::path::Path;

use leaseward_http::model::{ServerFile, SetPolicy};
use leaseward_raft::codec;
use leaseward_raft::net::frame;
use leaseward_raft::net::wire::{Hello, Purpose, RpcRequest, RpcResponse, Welcome};
use leaseward_raft::storage::snapshot::Snapshots;
use leaseward_raft::stored::Entry;
use leaseward_state::config::links::Links;
use leaseward_state::config::{Chunk, Digest, Manifest};
use leaseward_state::record::{Record, RecordKey};
use leaseward_sync::EncodedManifest;
use leaseward_sync::format::delta;
use leaseward_sync::format::manifest;
use leaseward_sync::format::patch::{Outline, Part};
use serde::Serialize;
use serde::de::DeserializeOwned;

pub use bodies::{BODIES, Body};

/// A target: its name, what it does with bytes, and bytes to begin with.
#[derive(Debug, Clone, Copy)]
pub struct Target {
    /// What it is called, and its corpus.
    pub name: &'static str,
    /// Reads the bytes; returns whether they are anything.
    pub run: fn(&[u8]) -> bool,
    /// Bytes that are read as something, from which others are made.
    pub seeds: fn() -> Vec<Vec<u8>>,
}

/// All of them.
pub const TARGETS: &[Target] = &[
    Target { name: "frames", run: frames, seeds: frame_seeds },
    Target { name: "entries", run: entries, seeds: entry_seeds },
    Target { name: "records", run: records, seeds: record_seeds },
    Target { name: "snapshots", run: snapshots, seeds: snapshot_seeds },
    Target { name: "manifests", run: manifests, seeds: manifest_seeds },
    Target { name: "deltas", run: deltas, seeds: delta_seeds },
    Target { name: "patches", run: patches, seeds: patch_seeds },
    Target { name: "blobs", run: blobs, seeds: blob_seeds },
    Target { name: "backups", run: backups, seeds: backup_seeds },
    Target { name: "bodies", run: bodies, seeds: body_seeds },
    Target { name: "specifications", run: specifications, seeds: specification_seeds },
    Target { name: "etcd-grpc", run: etcd::grpc, seeds: etcd::grpc_seeds },
    Target { name: "etcd-json", run: etcd::json, seeds: etcd::json_seeds },
];

/// Runs a target by its name.
///
/// # Panics
/// If there is none, or if the product is wrong.
pub fn run(name: &str, bytes: &[u8]) {
    let target = TARGETS.iter().find(|target| target.name == name).expect("it is one of them");
    let _ = (target.run)(bytes);
}

/// What is read is written and read again.
fn stable<T: Serialize + DeserializeOwned + PartialEq + Debug>(kind: &'static str, bytes: &[u8]) -> bool {
    let Ok(value) = codec::decode::<T>(kind, bytes) else { return false };
    // Other bytes may mean the same, as maps are read in any order; what is written of it is what is read.
    assert_eq!(codec::decode::<T>(kind, &codec::encode(&value)).as_ref(), Ok(&value));
    true
}

fn frames(bytes: &[u8]) -> bool {
    let asked = stable::<(u64, RpcRequest)>("message", bytes);
    let answered = stable::<(u64, RpcResponse)>("message", bytes);
    let greeted = stable::<Hello>("hello", bytes) | stable::<Welcome>("hello", bytes);
    // As it comes from a stream, envelope and all.
    let mut framed = false;
    let messages = [Purpose::Control, Purpose::Bulk, Purpose::Client].map(frame::message);
    for kind in messages.into_iter().chain([frame::HELLO]) {
        if let Ok(payload) = codec::open(kind, bytes) {
            assert_eq!(codec::seal(kind, payload), bytes, "two envelopes of one payload");
            framed = true;
        }
    }
    asked || answered || greeted || framed
}

fn entries(bytes: &[u8]) -> bool {
    stable::<Entry>("entry", bytes)
}

fn records(bytes: &[u8]) -> bool {
    stable::<RecordKey>("record key", bytes) | stable::<Record>("record", bytes)
}

fn snapshots(bytes: &[u8]) -> bool {
    in_a_file(bytes, |dir, file| {
        let snapshots = Snapshots::open(&dir.join("snapshots"), CLUSTER).expect("a directory");
        let Ok((head, state)) = snapshots.read(file) else { return false };
        assert_eq!(state.records().count() as u64, head.records, "a snapshot with more or less than it says");
        true
    })
}

fn backups(bytes: &[u8]) -> bool {
    // Changes of a file that is compressed and bears its hash seldom come past these.
    let mut packed = zstd::encode_all(bytes, 1).expect("memory compresses");
    packed.extend(leaseward_sync::digest_of(&packed).0);
    let is_one = |bytes: &[u8]| in_a_file(bytes, |_, file| leaseward::voter::backup::verify(file).is_ok());
    is_one(bytes) | is_one(&packed)
}

fn in_a_file(bytes: &[u8], look: impl FnOnce(&Path, &Path) -> bool) -> bool {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("file");
    std::fs::write(&file, bytes).expect("written");
    look(dir.path(), &file)
}

fn manifests(bytes: &[u8]) -> bool {
    let Ok(tree) = manifest::decode(bytes) else { return false };
    assert!(manifest::check_with(&tree, Links::Any).is_ok(), "what is read may be in a set");
    assert_eq!(manifest::encode(&tree), bytes, "two texts of one tree");
    true
}

fn deltas(bytes: &[u8]) -> bool {
    let Ok(delta) = delta::Delta::open(bytes) else { return false };
    let nothing = |_: Chunk| Err(leaseward_sync::Error::BadDelta { why: "nothing to build upon".to_owned() });
    let Ok(made) = delta.decode(&EncodedManifest::default(), &nothing, &mut |_| Ok(())) else { return false };
    assert_eq!(leaseward_sync::digest_of(made.text()), delta.next(), "it makes what it says");
    true
}

/// What patches are applied to.
const PATCHED: &[u8] = SPECIFICATIONS[0].as_bytes();

/// The bytes as parts, as a signature and as a patch.
fn patches(bytes: &[u8]) -> bool {
    let parts = Part::split(bytes).inspect(|parts| assert_eq!(Part::join(parts), bytes, "one spelling"));
    let signed = Outline { old: Vec::new(), sizes: Vec::new() }.patch(bytes.to_vec(), PATCHED);
    let made = Outline::decode(bytes).and_then(|(outline, patch)| {
        drop(outline.signature(PATCHED));
        let made = outline.apply(PATCHED, patch)?;
        assert!(outline.blobs(&made).map(|blob| blob.len() as u32).eq(outline.sizes.clone()), "it makes what it says");
        Ok(())
    });
    parts.is_ok_and(|parts| !parts.is_empty()) || signed.is_ok() || made.is_ok()
}

fn blobs(bytes: &[u8]) -> bool {
    let origin = Path::new("fuzzed");
    // One by itself, behind its name.
    let mut found = bytes.split_first_chunk().is_some_and(|(name, frame)| {
        let is_checked = leaseward_sync::format::frame::check(Digest(*name), frame, origin).is_ok();
        is_checked && leaseward_sync::format::frame::unpack(Digest(*name), frame, origin).is_ok()
    });
    // Several, as they are sent.
    for (digest, frame) in leaseward_sync::format::frame::split(bytes).into_iter().flatten() {
        if let Ok(plain) = leaseward_sync::format::frame::unpack(digest, frame, origin) {
            assert_eq!(leaseward_sync::digest_of(&plain), digest, "it bears its name");
            found = true;
        }
    }
    found
}

fn bodies(bytes: &[u8]) -> bool {
    // All of them: another type may read it too, and falls over it as well.
    BODIES.iter().filter(|body| (body.is_read)(bytes)).count() > 0
}

fn specifications(bytes: &[u8]) -> bool {
    let Ok(text) = std::str::from_utf8(bytes) else { return false };
    let server = ServerFile::from_toml(text);
    if let Ok(file) = &server {
        let written = file.to_toml().expect("what was read can be written");
        let again = ServerFile::from_toml(&written).expect("what was written can be read");
        assert_eq!(again.to_spec().ok(), file.to_spec().ok(), "written and read again it means the same");
    }
    let policy = SetPolicy::from_toml(text);
    if let Ok(policy) = &policy {
        let written = policy.to_toml().expect("what was read can be written");
        assert_eq!(SetPolicy::from_toml(&written).as_ref().ok(), Some(policy), "written and read again it is the same");
    }
    server.is_ok() || policy.is_ok()
}

/// Of the golden snapshot.
const CLUSTER: u128 = 0x2222;

/// Returns the bytes of golden files: a name and hexadecimal digits on each line.
fn golden(text: &str) -> Vec<Vec<u8>> {
    let hex = |digits: &str| {
        let pairs = digits.as_bytes().chunks(2).map(|pair| std::str::from_utf8(pair).expect("digits"));
        pairs.map(|pair| u8::from_str_radix(pair, 16).expect("digits")).collect()
    };
    text.lines().filter_map(|line| line.split_once(' ')).map(|(_, digits)| hex(digits)).collect()
}

macro_rules! golden {
    ($name:literal) => {
        golden(include_str!(concat!("../../../crates/leaseward-raft/tests/golden/", $name, ".txt")))
    };
}

fn frame_seeds() -> Vec<Vec<u8>> {
    // Who waits for the answer stands before it.
    let waited_for = |bytes: Vec<u8>| [7_u64.to_le_bytes().to_vec(), bytes].concat();
    let messages = golden!("ask").into_iter().chain(golden!("answer")).map(waited_for);
    messages.chain(golden!("hello")).chain(golden!("welcome")).chain(golden!("frame")).collect()
}

fn entry_seeds() -> Vec<Vec<u8>> {
    golden!("entry")
}

fn record_seeds() -> Vec<Vec<u8>> {
    [golden!("record"), golden!("record_key")].concat()
}

fn snapshot_seeds() -> Vec<Vec<u8>> {
    golden!("snapshot")
}

/// Made by `leaseward backup create` of a cluster with one config set. After a change of the form, it is made anew.
fn backup_seeds() -> Vec<Vec<u8>> {
    let whole = include_bytes!("../seeds/small.lwb");
    let (packed, _) = whole.split_at(whole.len() - size_of::<Digest>());
    vec![whole.to_vec(), zstd::decode_all(packed).expect("a backup is compressed")]
}

fn tree() -> Manifest {
    codec::decode("manifest", &golden!("manifest")[0]).expect("golden")
}

fn manifest_seeds() -> Vec<Vec<u8>> {
    vec![manifest::encode(&Manifest::default()), manifest::encode(&tree())]
}

fn delta_seeds() -> Vec<Vec<u8>> {
    let dir = tempfile::tempdir().expect("a directory");
    std::fs::write(dir.path().join("app.conf"), "user = \"pay\"\n").expect("written");
    std::fs::write(dir.path().join("zeroes"), [0; 3_000]).expect("written");
    let scanned = leaseward_sync::scan(dir.path()).expect("our own files");
    let empty = EncodedManifest::default();
    let read = |chunk: Chunk| scanned.read(chunk.digest);
    let make = |form, next| delta::encode(form, &empty, next, &read, 1 << 20).expect("it can be read");
    let of = |form| [&empty, scanned.spelled()].map(|next| make(form, next).expect("it is small"));
    [delta::Form::Whole, delta::Form::Parts].map(of).concat()
}

fn patch_seeds() -> Vec<Vec<u8>> {
    let old = vec![leaseward_sync::digest_of(PATCHED)];
    let outline = Outline { old: old.clone(), sizes: vec![4, PATCHED.len() as u32] };
    let signature = outline.signature(PATCHED);
    let patch = outline.patch(signature.clone(), &[b"head", PATCHED].concat()).expect("our own signature");
    vec![Part::join(&[Part { old, new: vec![Digest([7; 32])] }]), signature, patch]
}

fn blob_seeds() -> Vec<Vec<u8>> {
    let plain = [&b"a"[..], &[7; 3_000], b"user = \"pay\"\n"];
    let packed = plain.map(|bytes| (leaseward_sync::digest_of(bytes), leaseward_sync::format::frame::pack(bytes)));
    let frames: Vec<_> = packed.into_iter().map(|(digest, frame)| (digest, frame.expect("packed"))).collect();
    vec![
        leaseward_sync::format::frame::join(&frames),
        leaseward_sync::format::frame::join(&frames[..1]),
        [&frames[0].0.0[..], &frames[0].1].concat(),
    ]
}

fn body_seeds() -> Vec<Vec<u8>> {
    BODIES.iter().flat_map(|body| body.like).map(|text| text.as_bytes().to_vec()).collect()
}

const SPECIFICATIONS: [&str; 4] = [
    include_str!("../../../config/examples/hello.toml"),
    include_str!("../../../config/examples/database.toml"),
    "command = [\"/bin/true\"]\nvips = [{ ip = \"10.0.0.1\", announce = \"after_ready\" }]\n[restart]\nbackoff = [\"0s\", \"1m\"]\n",
    "drift = \"repair\"\nscan_each = \"5s\"\nkeep_versions = 5\ncheck = { command = [\"nginx\", \"-t\"] }\n[rollout]\ncanaries = 1\nbake = \"1m\"\n",
];

fn specification_seeds() -> Vec<Vec<u8>> {
    SPECIFICATIONS.iter().map(|text| text.as_bytes().to_vec()).collect()
}
