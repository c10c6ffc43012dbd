//! The segment files of the log: recovery, appending batches and deleting purged segments.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tracing::{error, warn};

use super::format::{HEAD_BYTES, Record, RecordKind, Tail, scan, write_batch};
use crate::codec;
use crate::limits::RECORD_BYTES_MAX;
use crate::runtime::disk::{Disk, DiskFile};
use crate::stored::{Entry, LogPosition, Membership, Payload, Vote};

/// The format of segments that this build writes, and the newest that it reads.
const FORMAT: u32 = 1;

/// The file name of the next segment, when it is preallocated in the background.
const PREPARED: &str = "wal-next.tmp";

/// The temporary file name of a segment that is needed before one was preallocated.
const UNPREPARED: &str = "wal-now.tmp";

/// The cluster and the node that a log belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WalIdentity {
    /// The ID of the cluster that the log belongs to.
    pub cluster: u128,
    /// The ID of the node that writes the log.
    pub node: u64,
}

/// The location of an entry's bytes in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EntryLocation {
    /// The number of the segment that holds the record.
    pub segment: u64,
    /// Where its payload begins, in bytes.
    pub offset: u64,
    /// The length of its payload, in bytes.
    pub length: u32,
}

/// What a log holds when it is opened.
#[derive(Debug, Default)]
pub struct Recovered {
    /// The last vote.
    pub vote: Option<Vote>,
    /// The last committed marker.
    pub committed: Option<LogPosition>,
    /// The last entry that was purged.
    pub purged: Option<LogPosition>,
    /// The entries, by index.
    pub entries: BTreeMap<u64, (LogPosition, EntryLocation)>,
    /// The membership entries, by index.
    pub memberships: BTreeMap<u64, Membership>,
}

/// Why a log cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum WalError {
    /// An I/O operation failed.
    #[error("the log cannot be read or written: {0}")]
    Io(#[from] io::Error),
    /// A record that was durable is corrupt.
    #[error(
        "{segment} is damaged at byte {offset}: later records are intact, so this is disk corruption, not a torn \
         write"
    )]
    Rotten {
        /// The segment's file name.
        segment: String,
        /// The offset at which the corruption was found.
        offset: u64,
    },
    /// A segment was written by a newer version.
    #[error("{0} was written by a newer version of leaseward")]
    Newer(String),
    /// A segment belongs to another node or cluster.
    #[error("{segment} belongs to node {found_node} of cluster {found_cluster:032x}")]
    Foreign {
        /// The segment's file name.
        segment: String,
        /// The node in its header.
        found_node: u64,
        /// The cluster in its header.
        found_cluster: u128,
    },
    /// Segments or entries are missing.
    #[error("the log is incomplete: {0}")]
    Hole(String),
}

/// The first record of each segment. It repeats the vote and the markers, so that older segments can be deleted.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Head {
    format: u32,
    identity: WalIdentity,
    sequence: u64,
    vote: Option<Vote>,
    committed: Option<LogPosition>,
    purged: Option<LogPosition>,
}

struct Segment {
    name: String,
    sequence: u64,
    file: Arc<dyn DiskFile>,
    /// Where the next record goes.
    end: u64,
    /// The greatest index of an entry in it.
    last_index: u64,
}

/// A log, open for appending.
pub struct Wal {
    disk: Arc<dyn Disk>,
    identity: WalIdentity,
    segment_bytes: u64,
    segments: Vec<Segment>,
    next_batch: u64,
    vote: Option<Vote>,
    committed: Option<LogPosition>,
    purged: Option<LogPosition>,
}

fn segment_name(sequence: u64) -> String {
    format!("wal-{sequence:020}.log")
}

impl Wal {
    /// Opens a log, or creates it if it does not exist. Truncates a torn tail.
    ///
    /// # Errors
    /// A [`WalError`] that names the problem. No intact record has been changed.
    pub fn open(disk: Arc<dyn Disk>, identity: WalIdentity, segment_bytes: u64) -> Result<(Self, Recovered), WalError> {
        let mut wal = Self {
            disk,
            identity,
            segment_bytes,
            segments: Vec::new(),
            next_batch: 1,
            vote: None,
            committed: None,
            purged: None,
        };
        let mut recovered = Recovered::default();

        // Replay the segments in order: a later record overrides an earlier one.
        let names: Vec<String> =
            wal.disk.list()?.into_iter().filter(|name| name.starts_with("wal-") && name.ends_with(".log")).collect();
        for (i, name) in names.iter().enumerate() {
            wal.load(name, i == 0, i + 1 == names.len(), &mut recovered)?;
        }
        recovered.vote = wal.vote;
        recovered.committed = wal.committed;
        recovered.purged = wal.purged;
        if let Some(purged) = wal.purged {
            recovered.entries = recovered.entries.split_off(&successor(purged.index)?);
        }

        // Only a purge may remove entries. Any other gap could hide an entry that this node acknowledged.
        if let Some(first) = wal.segments.first().filter(|first| first.sequence > 1 && wal.purged.is_none()) {
            return Err(WalError::Hole(format!("the segments before {} are missing", first.name)));
        }
        check_continuous(&recovered)?;
        if wal.segments.is_empty() {
            wal.start_segment(1)?;
        }
        Ok((wal, recovered))
    }

    fn load(&mut self, name: &str, first: bool, last: bool, recovered: &mut Recovered) -> Result<(), WalError> {
        let file: Arc<dyn DiskFile> = Arc::from(self.disk.open(name)?);
        let mut bytes = vec![0; file.size()? as usize];
        file.read_at(&mut bytes, 0)?;
        let scanned = scan(&bytes);

        // Only the last segment can end in a torn write: each earlier one was synced before the next was started.
        let is_torn = match scanned.tail {
            Tail::Clean => false,
            Tail::Newer => return Err(WalError::Newer(name.to_owned())),
            Tail::Torn if last => true,
            Tail::Torn | Tail::Corrupt => {
                return Err(WalError::Rotten { segment: name.to_owned(), offset: scanned.end as u64 });
            }
        };

        // Check the header before any repair. A segment of another node is not ours to change, and the records of a
        // newer format can look like a torn write.
        let head = scanned.records.first().map(|head| self.read_head(name, &bytes[head.payload.clone()], first));
        let head = head.transpose()?;

        if is_torn {
            warn!(
                segment = name,
                at = scanned.end,
                "truncating a torn write at the end of the log; it was never acknowledged"
            );
            let zeros = vec![0; bytes.len() - scanned.end];
            file.write_at(&zeros, scanned.end as u64)?;
        }
        if let (Some(newest), true) = (scanned.records.last(), last) {
            // The previous process may have died before this batch was synced, or because the sync failed. In that case
            // the page cache still shows data that the kernel will never write. So rewrite and sync the batch before
            // relying on it. No earlier batch can be affected.
            let first_in_batch = scanned.records.iter().find(|record| record.batch == newest.batch);
            let start = first_in_batch.map_or(scanned.end, |first| first.payload.start - HEAD_BYTES);
            file.write_at(&bytes[start..scanned.end], start as u64)?;
            file.sync()?;
        }

        let Some(head) = head else {
            if last {
                // A crash came between renaming the segment and writing its header.
                self.disk.remove(name)?;
                // Make the removal durable before appending to the previous segment. If this file came back, a torn
                // write there would look like corruption.
                self.disk.sync_dir()?;
                return Ok(());
            }
            return Err(WalError::Hole(format!("{name} is empty")));
        };
        if first {
            self.vote = head.vote;
            self.committed = head.committed;
            self.purged = head.purged;
        }

        // Replay the records on top of the header's values.
        let mut segment =
            Segment { name: name.to_owned(), sequence: head.sequence, file, end: scanned.end as u64, last_index: 0 };
        for record in &scanned.records[1..] {
            self.next_batch = record.batch + 1;
            let payload = &bytes[record.payload.clone()];
            let damaged = |_| WalError::Rotten { segment: name.to_owned(), offset: record.payload.start as u64 };
            match record.kind {
                RecordKind::Head => return Err(WalError::Hole(format!("{name} has two headers"))),
                RecordKind::Entry => {
                    let entry: Entry = codec::decode("entry", payload).map_err(damaged)?;
                    let location = EntryLocation {
                        segment: head.sequence,
                        offset: record.payload.start as u64,
                        length: payload.len() as u32,
                    };
                    segment.last_index = segment.last_index.max(entry.position.index);
                    let index = entry.position.index;
                    recovered.entries.insert(index, (entry.position, location));
                    recovered.memberships.remove(&index);
                    if let Payload::Membership(membership) = entry.payload {
                        recovered.memberships.insert(index, membership);
                    }
                }
                RecordKind::Vote => self.vote = Some(codec::decode("vote", payload).map_err(damaged)?),
                RecordKind::Committed => {
                    self.committed = codec::decode("committed", payload).map_err(damaged)?;
                }
                RecordKind::TruncateFrom => {
                    let from: u64 = codec::decode("truncate", payload).map_err(damaged)?;
                    recovered.entries.split_off(&from);
                    recovered.memberships.split_off(&from);
                }
                RecordKind::PurgeTo => self.purged = Some(codec::decode("purge", payload).map_err(damaged)?),
            }
        }
        self.next_batch = self.next_batch.max(scanned.records.last().map_or(1, |record| record.batch + 1));
        self.segments.push(segment);
        Ok(())
    }

    /// Decodes a segment's header, and checks that the segment is ours and follows the previous one.
    fn read_head(&self, name: &str, payload: &[u8], first: bool) -> Result<Head, WalError> {
        let head: Head = codec::decode("segment head", payload).map_err(|_| WalError::Newer(name.to_owned()))?;
        if head.format > FORMAT {
            return Err(WalError::Newer(name.to_owned()));
        }
        if head.identity != self.identity {
            return Err(WalError::Foreign {
                segment: name.to_owned(),
                found_node: head.identity.node,
                found_cluster: head.identity.cluster,
            });
        }

        if segment_name(head.sequence) != name {
            return Err(WalError::Hole(format!("the header of {name} has the wrong segment number {}", head.sequence)));
        }
        successor(head.sequence)?;
        let expected = self.segments.last().map(|segment| segment.sequence + 1);
        if !first && expected != Some(head.sequence) {
            return Err(WalError::Hole(format!("the segment before {name} is missing")));
        }
        Ok(head)
    }

    /// Writes one batch and makes it durable. Returns the location of each record's payload.
    ///
    /// # Errors
    /// A record is too large, or an I/O operation failed. The log must not be used afterwards, because what is durable
    /// is unknown.
    pub fn commit(&mut self, records: &[Record]) -> io::Result<Vec<EntryLocation>> {
        let size: u64 = records.iter().map(|record| record.len() as u64).sum();
        if let Some(record) = records.iter().find(|record| record.payload.len() > RECORD_BYTES_MAX) {
            return Err(io::Error::other(format!("a record of {} bytes is too large", record.payload.len())));
        }

        // A batch never spans segments, so one write and one sync make all of it durable.
        let current = self.segments.last().expect("a log has a segment");
        if current.end + size > self.segment_bytes.max(size) && current.end > 0 {
            self.start_segment(size)?;
        }

        // Recovery uses the batch number to distinguish a torn write from corruption.
        let batch = self.next_batch;
        self.next_batch += 1;
        let mut bytes = Vec::with_capacity(size as usize);
        let locations = write_batch(&mut bytes, batch, records);

        let segment = self.segments.last_mut().expect("a log has a segment");
        segment.file.write_at(&bytes, segment.end)?;
        segment.file.sync()?;

        // Update the bookkeeping only after the sync, so that it never describes records that may be lost.
        let locations = locations
            .into_iter()
            .map(|payload| EntryLocation {
                segment: segment.sequence,
                offset: segment.end + payload.start as u64,
                length: payload.len() as u32,
            })
            .collect();
        segment.end += bytes.len() as u64;
        self.track_records(records);
        Ok(locations)
    }

    /// Tracks the values for the next segment's header, and the last index in the current segment.
    fn track_records(&mut self, records: &[Record]) {
        let decodes = "a record encoded by this process decodes";
        for record in records {
            match record.kind {
                RecordKind::Head | RecordKind::TruncateFrom => {}
                RecordKind::Entry => {
                    // An encoded entry starts with its position: three 8-byte numbers.
                    let position: LogPosition = codec::decode("position", &record.payload[..24]).expect(decodes);
                    let segment = self.segments.last_mut().expect("a log has a segment");
                    segment.last_index = segment.last_index.max(position.index);
                }
                RecordKind::Vote => self.vote = Some(codec::decode("vote", &record.payload).expect(decodes)),
                RecordKind::Committed => self.committed = codec::decode("committed", &record.payload).expect(decodes),
                RecordKind::PurgeTo => self.purged = Some(codec::decode("purge", &record.payload).expect(decodes)),
            }
        }
    }

    fn start_segment(&mut self, batch_bytes: u64) -> io::Result<()> {
        let sequence = self.segments.last().map_or(1, |segment| segment.sequence + 1);
        let name = segment_name(sequence);
        let size = self.segment_bytes.max(batch_bytes + 4096);
        // A file created here has its own temporary name, so that a concurrent preallocation cannot replace it.
        let prepared = self.disk.open(PREPARED).ok().filter(|file| file.size().is_ok_and(|actual| actual >= size));
        let (file, from) = match prepared {
            Some(file) => (file, PREPARED),
            None => (self.disk.create_zeroed(UNPREPARED, size)?, UNPREPARED),
        };
        let file: Arc<dyn DiskFile> = Arc::from(file);

        // Make the name durable before any record: syncing the file does not sync its directory entry.
        self.disk.rename(from, &name)?;
        self.disk.sync_dir()?;

        // Sync the header on its own. Older segments can be deleted only once it holds their vote and markers.
        let head = Head {
            format: FORMAT,
            identity: self.identity,
            sequence,
            vote: self.vote,
            committed: self.committed,
            purged: self.purged,
        };
        let batch = self.next_batch;
        self.next_batch += 1;
        let mut bytes = Vec::new();
        write_batch(&mut bytes, batch, &[Record::new(RecordKind::Head, codec::encode(&head))]);
        file.write_at(&bytes, 0)?;
        file.sync()?;
        self.segments.push(Segment { name, sequence, file, end: bytes.len() as u64, last_index: 0 });
        Ok(())
    }

    /// Preallocates the next segment, so that switching to it delays no write. Safe to call from another thread.
    pub fn prepare_segment(disk: &dyn Disk, segment_bytes: u64) {
        let exists = disk.open(PREPARED).is_ok_and(|file| file.size().is_ok_and(|size| size >= segment_bytes));
        if !exists {
            // Use a temporary name first, so that a partly written file is never used.
            let half = "wal-half.tmp";
            if disk.create_zeroed(half, segment_bytes).is_ok() {
                disk.rename(half, PREPARED).ok();
            }
        }
    }

    /// Returns whether the current segment is full enough that the next one should be preallocated.
    #[must_use]
    pub fn wants_preparation(&self) -> bool {
        self.segments.last().is_some_and(|segment| segment.end > self.segment_bytes / 2)
    }

    /// Removes the oldest segments that hold only purged entries. Call it after the purge is durable. A segment that
    /// cannot be removed now is left for the next call.
    ///
    /// # Errors
    /// Syncing the directory failed. The log must not be used afterwards: any directory entry may have been lost, not
    /// only those of the removed segments, and a later sync does not restore it.
    pub fn remove_purged(&mut self) -> io::Result<Vec<u64>> {
        let Some(purged) = self.purged else { return Ok(Vec::new()) };
        let mut removed = Vec::new();
        while self.segments.len() > 1 && self.segments[0].last_index <= purged.index {
            // The next segment's header already has this segment's vote and markers.
            if let Err(error) = self.disk.remove(&self.segments[0].name) {
                error!(%error, segment = self.segments[0].name, "cannot remove an old segment of the log");
                break;
            }
            removed.push(self.segments.remove(0).sequence);
        }
        if !removed.is_empty() {
            self.disk.sync_dir()?;
        }
        Ok(removed)
    }

    /// Returns the files of the segments, for readers.
    #[must_use]
    pub fn files(&self) -> BTreeMap<u64, Arc<dyn DiskFile>> {
        self.segments.iter().map(|segment| (segment.sequence, Arc::clone(&segment.file))).collect()
    }

    /// Returns how many segments there are.
    #[must_use]
    pub fn segment_count(&self) -> usize {
        self.segments.len()
    }

    /// Returns the bytes that the log takes on disk.
    #[must_use]
    pub fn disk_bytes(&self) -> u64 {
        self.segments.len() as u64 * self.segment_bytes
    }
}

fn check_continuous(recovered: &Recovered) -> Result<(), WalError> {
    let mut expected = recovered.purged.map(|purged| successor(purged.index)).transpose()?;
    for index in recovered.entries.keys() {
        if expected.is_some_and(|expected| expected != *index) {
            return Err(WalError::Hole(format!("entry {} is missing", expected.unwrap_or_default())));
        }
        expected = Some(successor(*index)?);
    }
    Ok(())
}

/// Returns the number after a stored index or segment number.
fn successor(number: u64) -> Result<u64, WalError> {
    number.checked_add(1).ok_or_else(|| WalError::Hole(format!("entry or segment number {number} is out of range")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn index_that_would_overflow_is_refused() {
        let position = LogPosition { term: 1, node: 1, index: u64::MAX };
        let entries = BTreeMap::from([(u64::MAX, (position, EntryLocation { segment: 1, offset: 0, length: 0 }))]);
        assert!(check_continuous(&Recovered { entries, ..Recovered::default() }).is_err());
        assert!(check_continuous(&Recovered { purged: Some(position), ..Recovered::default() }).is_err());
    }
}
