//! Verifies that a backup is intact and complete.
//!
//! Invariant: verification accepts exactly the content that a restore accepts. The records must form a valid state.
//! Every manifest of a retained version, and every chunk of those manifests, must be present and match its digest.
//! Digests stay in memory; blob contents do not.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{BufReader, Read};
use std::path::Path;

use leaseward_raft::storage::cluster_id::ClusterId;
use leaseward_state::config::Digest;
use leaseward_state::record::{Record, RecordKey};
use leaseward_state::{SetName, State};
use leaseward_sync::format::frame;
use leaseward_sync::format::manifest;

use super::format::{BackupError, Head, Part, Reader};

/// A summary of a verified backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Contents {
    /// The backup's header.
    pub head: Head,
    /// Number of state records.
    pub records: u64,
    /// Number of config sets.
    pub sets: u64,
    /// Number of config versions, across all sets.
    pub versions: u64,
    /// Number of servers.
    pub servers: u64,
    /// Number of leases that were held.
    pub leases: u64,
    /// Number of blobs (manifests and chunks).
    pub blobs: u64,
    /// Uncompressed size of the blobs, in bytes.
    pub bytes: u64,
}

/// Reads and verifies a whole backup. Blocks the calling thread.
///
/// # Errors
/// [`BackupError`] for the first problem found.
pub fn verify(file: &Path) -> Result<Contents, BackupError> {
    inspect(file).map(|(contents, _)| contents)
}

/// As [`verify`]. Also returns the config versions that the backup omits because their content was missing.
///
/// # Errors
/// As [`verify`].
pub(super) fn inspect(file: &Path) -> Result<(Contents, Vec<(SetName, u64)>), BackupError> {
    let VerifiedBackup { contents, state, .. } = examine(file)?;
    Ok((contents, state.omitted_versions().map(|(set, number)| (set.clone(), number)).collect()))
}

/// Everything in a verified backup, except its blobs.
pub struct VerifiedBackup {
    /// The backup's header and counts.
    pub contents: Contents,
    /// The cluster state that the backup's records form.
    pub state: State,
    /// The encrypted CA, if it includes one.
    pub sealed_ca: Option<Vec<u8>>,
}

/// As [`verify`], with everything that was read.
///
/// # Errors
/// As [`verify`].
pub fn examine(file: &Path) -> Result<VerifiedBackup, BackupError> {
    read(open(file)?, file, |_| Ok(()))
}

pub(super) fn open(file: &Path) -> Result<BufReader<File>, BackupError> {
    let named = |error| BackupError::Io(std::io::Error::other(format!("cannot open {}: {error}", file.display())));
    Ok(BufReader::with_capacity(1 << 20, File::open(file).map_err(named)?))
}

/// Verifies a backup that this node has just written: every record, every blob, the counts and the hash.
///
/// [`verify`] also builds the state, which would double the memory of a voter with many keys. So only a small backup
/// gets that check too.
pub(super) fn read_back(file: &Path) -> Result<Head, BackupError> {
    let (mut reader, head) = Reader::open(open(file)?)?;
    while let Some(part) = reader.next()? {
        if let Part::Blob(digest, stored) = part {
            unpack(digest, &stored, file)?;
        }
    }
    if reader.record_bytes <= REBUILT_BYTES_MAX {
        examine(file)?;
    }
    Ok(head)
}

/// The size of the records up to which [`read_back`] builds the state.
const REBUILT_BYTES_MAX: u64 = 16 << 20;

fn unpack(digest: Digest, stored: &[u8], origin: &Path) -> Result<Vec<u8>, BackupError> {
    frame::unpack(digest, stored, origin).map_err(|error| BackupError::NotWhole(format!("blob {digest}: {error}")))
}

/// Reads and verifies a whole backup, and passes on its blobs in batches, in their stored form.
pub(super) fn read(
    from: impl Read,
    origin: &Path,
    mut keep: impl FnMut(Vec<(Digest, Vec<u8>)>) -> Result<(), BackupError>,
) -> Result<VerifiedBackup, BackupError> {
    let (mut reader, head) = Reader::open(from)?;
    let mut records: Vec<(RecordKey, Record)> = Vec::new();
    let mut state: Option<State> = None;
    let (mut manifests, mut needed, mut present) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
    let (mut bytes, mut batch, mut batch_bytes) = (0, Vec::new(), 0);

    while let Some(part) = reader.next()? {
        match part {
            Part::Record(record) if state.is_none() => records.push(*record),
            Part::Record(_) => return Err(BackupError::NotWhole("a state record follows the blobs".into())),
            Part::Blob(digest, stored) => {
                // The first blob ends the records. The state then tells which blobs are manifests.
                if state.is_none() {
                    let built = build_state(std::mem::take(&mut records), &head)?;
                    manifests = manifests_of(&built);
                    state = Some(built);
                }

                let plain = unpack(digest, &stored, origin)?;
                if manifests.contains(&digest) {
                    let tree = manifest::decode(&plain)
                        .map_err(|error| BackupError::NotWhole(format!("manifest {digest}: {error}")))?;
                    needed.extend(tree.chunks().map(|chunk| chunk.digest));
                }

                bytes += plain.len() as u64;
                present.insert(digest);
                batch_bytes += stored.len();
                batch.push((digest, stored));
                if batch_bytes > BATCH_BYTES_MAX || batch.len() >= BATCH_MAX {
                    keep(std::mem::take(&mut batch))?;
                    batch_bytes = 0;
                }
            }
        }
    }
    keep(batch)?;

    // A backup without blobs has not built its state yet.
    let state = match state {
        Some(state) => state,
        None => build_state(records, &head)?,
    };
    needed.extend(manifests_of(&state));
    let missing: Vec<_> = needed.difference(&present).collect();
    if let Some(first) = missing.first() {
        let reason = format!("{} of {} referenced blobs are missing, first: {first}", missing.len(), needed.len());
        return Err(BackupError::NotWhole(reason));
    }

    let contents = Contents {
        head,
        records: state.keys().count() as u64,
        sets: state.sets().count() as u64,
        versions: state.sets().map(|(_, set)| set.versions.len() as u64).sum(),
        servers: state.servers().count() as u64,
        leases: state.leases().filter(|(_, lease)| lease.grant().is_some()).count() as u64,
        blobs: present.len() as u64,
        bytes,
    };
    Ok(VerifiedBackup { contents, state, sealed_ca: reader.sealed_ca })
}

/// The number of blobs in a batch, which share one wait for the disk.
const BATCH_MAX: usize = 512;
const BATCH_BYTES_MAX: usize = 8 << 20;

fn build_state(records: Vec<(RecordKey, Record)>, head: &Head) -> Result<State, BackupError> {
    let state = State::restore(records).map_err(|error| BackupError::NotWhole(error.to_string()))?;
    let declared = (head.revision, head.generation, head.feature_level);
    if (state.revision(), state.generation(), state.feature_level()) != declared
        || ClusterId::of(head.cluster).generation() != head.generation
    {
        return Err(BackupError::NotWhole("the header and the records contradict each other".into()));
    }
    Ok(state)
}

fn manifests_of(state: &State) -> BTreeSet<Digest> {
    state.sets().flat_map(|(_, set)| set.versions.values().map(|version| version.manifest)).collect()
}
