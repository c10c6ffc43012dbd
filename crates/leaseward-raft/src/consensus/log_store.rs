//! openraft's log storage on the write-ahead log. The index and recent entries are in memory; older entries are
//! read from the segments.
//!
//! Invariants:
//! - An entry is reported as flushed after its sync. It can be replicated at once, but is applied only after its sync, so
//!   no stored state or snapshot is ahead of the log.
//! - [`PromisedVote`] is raised before a vote is written, so an older term is never confirmed after a newer vote may
//!   have been granted (rule R2).
//! - The acknowledgement time is recorded before an entry is written, and before a confirmation is granted (rule
//!   R4).

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures_util::{Stream, stream};
use leaseward_state::{Code, SessionId};
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{LogState, OptionalSend, RaftLogReader};
use tokio::sync::oneshot;

use crate::codec;
use crate::consensus::leader_contact::LastLeaderAck;
use crate::consensus::log_sync::LogSync;
use crate::consensus::state_machine::off_thread;
use crate::limits::{APPEND_BYTES_MAX, BATCH_BYTES_MAX, ENTRY_CACHE_BYTES};
use crate::rules::{Rule, broken};
use crate::storage::wal::{EntryLocation, Record, RecordKind, Recovered, Writer, read_entry};
use crate::stored::{Entry, LogPosition, Vote};
use crate::types::{RaftEntry, RaftLogId, RaftVote, TypeConfig};

/// The entries that are also kept decoded. A healthy follower is no further behind.
const DECODED_ENTRIES: u64 = 8;

/// The newest vote that this node has given or is about to give.
#[derive(Debug, Clone, Default)]
pub struct PromisedVote(Arc<Mutex<Option<Vote>>>);

impl PromisedVote {
    /// Returns whether this node has given no vote, and is giving none, in a later term than `vote`, or to another
    /// leader in the same term.
    #[must_use]
    pub fn allows(&self, vote: &Vote) -> bool {
        let promised = self.0.lock().expect("lock is not poisoned");
        is_allowed(*promised, vote)
    }

    /// Like [`PromisedVote::allows`]. If the vote is allowed, also records the acknowledgement for the renewed sessions
    /// ([`LastLeaderAck::give`]) before a newer vote can be promised.
    #[must_use]
    pub fn confirms(&self, vote: &Vote, last_ack: &LastLeaderAck, renewed: Option<&[SessionId]>) -> bool {
        let promised = self.0.lock().expect("lock is not poisoned");
        let allowed = is_allowed(*promised, vote);
        if allowed {
            last_ack.give(renewed);
        }
        allowed
    }

    pub(crate) fn raise(&self, vote: Vote) {
        let mut promised = self.0.lock().expect("lock is not poisoned");
        if promised.is_none_or(|promised_vote| (promised_vote.term, promised_vote.node) < (vote.term, vote.node)) {
            *promised = Some(vote);
        }
    }
}

fn is_allowed(promised: Option<Vote>, vote: &Vote) -> bool {
    promised.is_none_or(|promised_vote| (promised_vote.term, promised_vote.node) <= (vote.term, vote.node))
}

#[derive(Clone)]
struct Slot {
    position: LogPosition,
    /// Distinguishes this entry from an earlier one at the same index.
    stamp: u64,
    bytes: Option<Arc<Vec<u8>>>,
    /// Kept for the newest entries, which are about to be read for each follower and for the state machine.
    decoded: Option<Arc<Entry>>,
    location: Option<EntryLocation>,
}

impl Slot {
    /// Returns the length of its encoded entry, in bytes.
    fn size(&self) -> usize {
        self.bytes
            .as_ref()
            .map_or_else(|| self.location.map_or(0, |location| location.length as usize), |bytes| bytes.len())
    }
}

#[derive(Default)]
struct Index {
    slots: BTreeMap<u64, Slot>,
    purged: Option<LogPosition>,
    vote: Option<Vote>,
    committed: Option<LogPosition>,
    cached: usize,
    appended: u64,
    next_stamp: u64,
}

/// The log, shared by openraft's core and its readers.
#[derive(Clone)]
pub struct LogStore {
    writer: Arc<Writer>,
    index: Arc<Mutex<Index>>,
    promised_vote: PromisedVote,
    last_ack: LastLeaderAck,
    sync: LogSync,
}

impl LogStore {
    /// Returns the recovered log, to which `writer` appends.
    #[must_use]
    pub fn new(writer: Writer, recovered: Recovered) -> Self {
        let promised_vote = PromisedVote::default();
        if let Some(vote) = recovered.vote {
            promised_vote.raise(vote);
        }

        let slots = recovered
            .entries
            .into_iter()
            .map(|(index, (position, location))| {
                (index, Slot { position, stamp: 0, bytes: None, decoded: None, location: Some(location) })
            })
            .collect();
        let index = Index {
            slots,
            purged: recovered.purged,
            vote: recovered.vote,
            committed: recovered.committed,
            cached: 0,
            appended: 0,
            next_stamp: 1,
        };
        let (last_ack, sync) = Default::default();
        Self { writer: Arc::new(writer), index: Arc::new(Mutex::new(index)), promised_vote, last_ack, sync }
    }

    /// Returns the log, recording its acknowledgement times in the caller's tracker.
    #[must_use]
    pub fn with_word(self, last_ack: LastLeaderAck) -> Self {
        Self { last_ack, ..self }
    }

    /// Returns when this process last acknowledged a leader.
    #[must_use]
    pub fn last_ack(&self) -> &LastLeaderAck {
        &self.last_ack
    }

    /// Returns the newest vote that this node has given or is about to give.
    #[must_use]
    pub fn promised_vote(&self) -> PromisedVote {
        self.promised_vote.clone()
    }

    /// Returns the newest vote on the disk.
    pub(crate) fn vote(&self) -> Option<Vote> {
        self.lock().vote
    }

    /// Returns for how long the disk has had writes, and finished none.
    #[must_use]
    pub fn waits_for_disk(&self) -> Duration {
        self.sync.waited()
    }

    pub(crate) fn sync(&self) -> &LogSync {
        &self.sync
    }

    /// Returns the log's thread.
    #[must_use]
    pub fn writer(&self) -> &Writer {
        &self.writer
    }

    /// Returns the bytes of all entries appended since this process began.
    #[must_use]
    pub fn appended_bytes(&self) -> u64 {
        self.lock().appended
    }

    /// Returns the index up to which entries may be purged so that the rest has at most `bytes` bytes.
    #[must_use]
    pub fn index_before(&self, bytes: u64) -> Option<u64> {
        let index = self.lock();
        let mut retained = 0;
        for (at, slot) in index.slots.iter().rev() {
            retained += slot.size() as u64;
            if retained > bytes {
                return Some(*at);
            }
        }
        None
    }

    /// Returns the size of the entries after `position`, in bytes. Takes linear time.
    #[must_use]
    pub fn bytes_after(&self, position: u64) -> u64 {
        self.lock().slots.range(position + 1..).map(|(_, slot)| slot.size() as u64).sum()
    }

    /// Returns the position of the last entry, or of the last purged one.
    #[must_use]
    pub fn last(&self) -> Option<LogPosition> {
        let index = self.lock();
        index.slots.last_key_value().map(|(_, slot)| slot.position).or(index.purged)
    }

    /// Durably makes the log continue after a snapshot. If the log lacks the snapshot's last entry, it either conflicts
    /// with the committed entries or ends before them, so all of its entries are discarded.
    ///
    /// A received snapshot is stored before its sender's vote. So this also raises an older vote to the leader of that
    /// entry. Otherwise this node could follow a deposed leader, and append its entries to those of a later one.
    ///
    /// # Errors
    /// The log cannot be written.
    pub async fn begin_after(&self, position: LogPosition) -> io::Result<()> {
        let mut log = self.clone();
        let vote = Vote { term: position.term, node: position.node, committed: false };
        if self.lock().vote.is_some_and(|own| (own.term, own.node) < (vote.term, vote.node)) {
            log.save_vote(&vote.into()).await?;
        }

        let (has_entry, last) = {
            let index = self.lock();
            let has_entry = index.slots.get(&position.index).is_some_and(|slot| slot.position == position);
            let covered = index.purged.is_some_and(|purged| purged.index >= position.index);
            (has_entry || covered, index.slots.last_key_value().map(|(last, _)| *last))
        };
        if has_entry {
            return Ok(());
        }
        if last > Some(position.index) {
            log.truncate_after(Some(position.into())).await?;
        }
        log.purge(position.into()).await
    }

    /// Returns the first of a leader's log positions that contradicts an entry which is committed or `applied` here.
    pub(crate) fn contradiction(
        &self,
        applied: Option<LogPosition>,
        leader_positions: impl Iterator<Item = LogPosition>,
    ) -> Option<LogPosition> {
        let index = self.lock();
        let committed = index.committed.max(applied)?;
        leader_positions.take_while(|at| at.index <= committed.index).find(|at| match index.slots.get(&at.index) {
            Some(slot) => slot.position != *at,
            // Ours was purged, but terms never decrease along a log.
            None => *at > committed,
        })
    }

    /// Returns every entry from this index on, committed or not.
    pub(crate) fn entries_from(&self, first: u64) -> io::Result<Vec<Entry>> {
        self.load_all(self.find((Bound::Included(first), Bound::Unbounded), usize::MAX))
    }

    /// Returns some of the next entries from this index on that are known to be committed.
    pub(crate) async fn committed_from(&self, first: u64) -> io::Result<Vec<Entry>> {
        let committed = self.lock().committed;
        match committed.filter(|committed| committed.index >= first) {
            Some(last) => self.read((Bound::Included(first), Bound::Included(last.index)), 4 * BATCH_BYTES_MAX).await,
            None => Ok(Vec::new()),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Index> {
        self.index.lock().expect("lock is not poisoned")
    }

    async fn write_and_wait(&self, record: Record) -> io::Result<()> {
        let ((done, wait), sync) = (oneshot::channel(), self.sync.clone());
        sync.begin(None);
        self.writer.write(
            vec![record],
            Box::new(move |outcome| {
                sync.end(outcome.is_ok());
                done.send(outcome.map(drop)).ok();
            }),
        );
        wait.await.unwrap_or_else(|_| Err(io::Error::other("the log is closed")))
    }

    /// Reads entries. The consensus thread itself only decodes a few that are in memory.
    async fn read(&self, range: (Bound<u64>, Bound<u64>), max_bytes: usize) -> io::Result<Vec<Entry>> {
        let slots = self.find(range, max_bytes);
        if slots.iter().all(|slot| slot.bytes.is_some())
            && slots.iter().map(Slot::size).sum::<usize>() <= BATCH_BYTES_MAX
        {
            return self.load_all(slots);
        }
        let log = self.clone();
        off_thread(move || log.load_all(slots)).await
    }

    fn find(&self, range: (Bound<u64>, Bound<u64>), max_bytes: usize) -> Vec<Slot> {
        let (mut slots, mut total) = (Vec::new(), 0);
        for (_, slot) in self.lock().slots.range(range) {
            total += slot.size();
            if total > max_bytes && !slots.is_empty() {
                break;
            }
            slots.push(slot.clone());
        }
        slots
    }

    fn load_all(&self, slots: Vec<Slot>) -> io::Result<Vec<Entry>> {
        slots.into_iter().map(|slot| self.load(slot)).collect()
    }

    fn load(&self, Slot { bytes, decoded, location, .. }: Slot) -> io::Result<Entry> {
        if let Some(entry) = decoded {
            return Ok(Entry::clone(&entry));
        }

        let bytes = match (bytes, location) {
            (Some(bytes), _) => bytes,
            (None, Some(EntryLocation { segment, offset, length })) => {
                let file = self.writer.file(segment);
                let file = file.ok_or_else(|| io::Error::other(format!("log segment {segment} is missing")))?;
                let with_context =
                    |error: io::Error| io::Error::new(error.kind(), format!("{error}, in log segment {segment}"));
                Arc::new(read_entry(&*file, offset, length as usize).map_err(with_context)?)
            }
            (None, None) => return Err(io::Error::other("a log entry is neither in memory nor on disk")),
        };
        codec::decode("entry", &bytes).map_err(|error| io::Error::other(error.to_string()))
    }
}

impl Index {
    fn insert(&mut self, entry: Entry, bytes: Vec<u8>) -> (u64, u64) {
        let (position, stamp) = (entry.position, self.next_stamp);
        self.next_stamp += 1;
        self.cached += bytes.len();
        self.appended += bytes.len() as u64;
        let decoded = (bytes.len() <= BATCH_BYTES_MAX).then(|| Arc::new(entry));
        self.slots
            .insert(position.index, Slot { position, stamp, bytes: Some(Arc::new(bytes)), decoded, location: None });
        if let Some(older) = position.index.checked_sub(DECODED_ENTRIES).and_then(|index| self.slots.get_mut(&index)) {
            older.decoded = None;
        }
        (position.index, stamp)
    }

    fn set_location(&mut self, index: u64, stamp: u64, location: EntryLocation) {
        if let Some(slot) = self.slots.get_mut(&index)
            && slot.stamp == stamp
        {
            slot.location = Some(location);
        }
    }

    /// Evicts the bytes of the oldest entries that can be read back.
    fn shrink(&mut self) {
        if self.cached <= ENTRY_CACHE_BYTES {
            return;
        }
        for slot in self.slots.values_mut() {
            if self.cached <= ENTRY_CACHE_BYTES / 2 {
                break;
            }
            if slot.location.is_some()
                && let Some(bytes) = slot.bytes.take()
            {
                self.cached -= bytes.len();
            }
        }
    }

    fn removed(&mut self, removed: &BTreeMap<u64, Slot>) {
        let bytes: usize = removed.values().filter_map(|slot| slot.bytes.as_ref()).map(|bytes| bytes.len()).sum();
        self.cached -= bytes;
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<RaftEntry>> {
        let entries = self.read((range.start_bound().cloned(), range.end_bound().cloned()), usize::MAX).await?;
        Ok(entries.into_iter().map(Into::into).collect())
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<RaftEntry>> {
        let entries = self.read((Bound::Included(start), Bound::Excluded(end)), APPEND_BYTES_MAX).await?;
        Ok(entries.into_iter().map(Into::into).collect())
    }

    /// openraft reads the entries to apply through this stream, whether or not they are flushed.
    async fn entries_stream<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> impl Stream<Item = io::Result<RaftEntry>> + OptionalSend {
        let read = async {
            let entries = self.try_get_log_entries(range).await?;
            if let Some(last) = entries.last() {
                self.sync.synced(last.log_id.index).await?;
            }
            Ok(entries)
        };
        let (entries, error) = read.await.map_or_else(|error| (Vec::new(), Some(error)), |entries| (entries, None));
        stream::iter(entries.into_iter().map(Ok).chain(error.map(Err)))
    }

    async fn read_vote(&mut self) -> io::Result<Option<RaftVote>> {
        Ok(self.vote().map(Into::into))
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let purged = self.lock().purged;
        Ok(LogState { last_purged_log_id: purged.map(Into::into), last_log_id: self.last().map(Into::into) })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &RaftVote) -> io::Result<()> {
        let vote = Vote::from(*vote);
        // Rule R2: raise the promise first. Once the vote is on disk it may elect a new leader, and by then this node
        // must have stopped confirming the old one.
        self.promised_vote.raise(vote);
        self.write_and_wait(Record::new(RecordKind::Vote, codec::encode(&vote))).await?;
        self.lock().vote = Some(vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<RaftLogId>) -> io::Result<()> {
        let committed: Option<LogPosition> = committed.map(Into::into);
        self.lock().committed = committed;
        self.writer.write_lazily(Record::new(RecordKind::Committed, codec::encode(&committed)));
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<RaftLogId>> {
        Ok(self.lock().committed.map(Into::into))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = RaftEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().map(Entry::from).collect();

        // Rule R4: record the acknowledgement before it can count. The core promises a newer vote only after this call.
        self.last_ack.give_for(&entries);
        self.sync.begin(entries.first().map(|entry| entry.position.index));

        // openraft may read the entries as soon as this call returns.
        let mut records = Vec::new();
        let mut stamps = Vec::new();
        {
            let mut index = self.lock();
            for entry in entries {
                let bytes = codec::encode(&entry);
                stamps.push(index.insert(entry, bytes.clone()));
                records.push(Record::new(RecordKind::Entry, bytes));
            }
            index.shrink();
        }

        // The writer thread calls `on_written` after the sync. An entry can be evicted from memory once it has a
        // location.
        let (shared, sync) = (Arc::clone(&self.index), self.sync.clone());
        let on_written = move |outcome: io::Result<Vec<EntryLocation>>| {
            let mut index = shared.lock().expect("lock is not poisoned");
            let outcome = outcome.map(|locations| {
                for ((at, stamp), location) in stamps.into_iter().zip(locations) {
                    index.set_location(at, stamp, location);
                }
            });
            drop(index);
            sync.end(outcome.is_ok());
            callback.io_completed(outcome);
        };
        self.writer.write(records, Box::new(on_written));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<RaftLogId>) -> io::Result<()> {
        let first = last.map_or(0, |last| last.index + 1);
        {
            let mut index = self.lock();
            // `divergence.rs` stops the node before this. openraft itself checks only in debug builds.
            if index.committed.is_some_and(|committed| first <= committed.index) && !broken(Rule::Committed) {
                return Err(io::Error::other(format!(
                    "{}: refused to truncate committed entry {first}",
                    Code::Diverged
                )));
            }
            let removed = index.slots.split_off(&first);
            index.removed(&removed);
        }

        // Wait for the disk, so that a restart cannot bring the removed entries back.
        self.write_and_wait(Record::new(RecordKind::TruncateFrom, codec::encode(&first))).await
    }

    async fn purge(&mut self, log_id: RaftLogId) -> io::Result<()> {
        let position = LogPosition::from(log_id);
        {
            let mut index = self.lock();
            let retained = index.slots.split_off(&(position.index + 1));
            let removed = std::mem::replace(&mut index.slots, retained);
            index.removed(&removed);
            index.purged = Some(position);
        }

        // Delete segments only after the purge is durable. Otherwise a restart would find entries missing.
        self.write_and_wait(Record::new(RecordKind::PurgeTo, codec::encode(&position))).await?;
        self.writer.purged();
        Ok(())
    }
}
