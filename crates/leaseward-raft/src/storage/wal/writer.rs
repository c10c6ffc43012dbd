//! The log's writer thread, which does group commit: it writes the queued records, syncs once and notifies the
//! callers.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

use leaseward_state::Code;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tracing::{error, warn};

use super::format::{Record, RecordKind};
use super::segments::{EntryLocation, Wal};
use crate::limits::{DISK_WAIT_MIN, STALL_WARNING_INTERVAL};
use crate::runtime::disk::{Disk, DiskFile};
use crate::timings::SyncTimes;

/// The capacity of the thread's queue. Callers block while it is full.
const QUEUE_CAPACITY: usize = 4_096;

/// Called with the outcome of a write: the locations of its records.
pub(super) type WriteCallback = Box<dyn FnOnce(io::Result<Vec<EntryLocation>>) + Send>;

/// Called once if the log can no longer be trusted.
pub(super) type Fatal = Arc<dyn Fn(&str) + Send + Sync>;

enum Job {
    Write { records: Vec<Record>, lazy: Option<Record>, callback: WriteCallback },
    Purged,
    Ping(oneshot::Sender<()>),
    Stop { lazy: Option<Record> },
}

/// Counters of the thread's work.
#[derive(Debug, Default)]
pub struct WriterStats {
    /// Batches made durable.
    pub syncs: AtomicU64,
    /// The total time of those syncs, in microseconds.
    pub sync_us: AtomicU64,
    /// Records made durable.
    pub records: AtomicU64,
    /// Bytes that the log takes on disk.
    pub disk_bytes: AtomicU64,
}

/// The sending end of the thread's queue.
enum Jobs {
    Thread(SyncSender<Job>),
    /// A simulated host runs a task instead of a thread.
    #[cfg(feature = "simulation")]
    Task(tokio::sync::mpsc::UnboundedSender<Job>),
}

impl Jobs {
    /// Blocks while the queue is full. Returns the job if the thread has ended.
    fn send(&self, job: Job) -> Result<(), Job> {
        match self {
            Self::Thread(jobs) => jobs.send(job).map_err(|refused| refused.0),
            #[cfg(feature = "simulation")]
            Self::Task(jobs) => jobs.send(job).map_err(|refused| refused.0),
        }
    }
}

/// A handle to the thread. The thread ends when the handle is dropped.
pub struct Writer {
    jobs: Jobs,
    files: Arc<Mutex<BTreeMap<u64, Arc<dyn DiskFile>>>>,
    lazy: Mutex<Option<Record>>,
    stats: Arc<WriterStats>,
    pub(crate) sync_times: Arc<SyncTimes>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl Writer {
    /// Starts the thread.
    ///
    /// # Errors
    /// The thread cannot be spawned.
    pub fn start(
        wal: Wal,
        disk: Arc<dyn Disk>,
        segment_bytes: u64,
        fatal: Arc<dyn Fn(&str) + Send + Sync>,
    ) -> io::Result<Self> {
        let files = Arc::new(Mutex::new(wal.files()));
        let lazy = Mutex::default();
        let stats = Arc::new(WriterStats::default());
        let sync_times = Arc::<SyncTimes>::default();
        let thread = Thread {
            wal,
            disk,
            segment_bytes,
            fatal,
            files: Arc::clone(&files),
            stats: Arc::clone(&stats),
            sync_times: Arc::clone(&sync_times),
            failed: None,
            stall_warned: None,
            preparing: None,
            prepared_after: None,
        };

        #[cfg(feature = "simulation")]
        if let Some(host) = crate::runtime::simulation::host() {
            let (jobs, queue) = tokio::sync::mpsc::unbounded_channel();
            tokio::spawn(thread.run_simulated(queue, host));
            return Ok(Self { jobs: Jobs::Task(jobs), files, lazy, stats, sync_times, thread: Mutex::new(None) });
        }

        let (jobs, queue) = sync_channel(QUEUE_CAPACITY);
        let run = move || {
            let mut thread = thread;
            while let Ok(first) = queue.recv() {
                if !thread.run_jobs(first, || queue.try_recv().ok()) {
                    return;
                }
            }
        };
        let thread = std::thread::Builder::new().name("wal".into()).spawn(run)?;
        Ok(Self { jobs: Jobs::Thread(jobs), files, lazy, stats, sync_times, thread: Mutex::new(Some(thread)) })
    }

    /// Writes the records as one batch, possibly together with others, and calls `callback` once they are durable.
    /// Blocks while the queue is full.
    pub fn write(&self, records: Vec<Record>, callback: Box<dyn FnOnce(io::Result<Vec<EntryLocation>>) + Send>) {
        if let Err(refused) = self.jobs.send(Job::Write { records, lazy: self.take_lazy(), callback })
            && let Job::Write { callback, .. } = refused
        {
            callback(Err(io::Error::other("the log is closed")));
        }
    }

    /// Writes a record together with the next write, and so after all that are queued now. A crash may lose it, so use
    /// this only for a record that merely saves work after a restart. It replaces an earlier such record that is still
    /// unwritten.
    pub fn write_lazily(&self, record: Record) {
        *self.lazy.lock().expect("lock is not poisoned") = Some(record);
    }

    fn take_lazy(&self) -> Option<Record> {
        self.lazy.lock().expect("lock is not poisoned").take()
    }

    /// Returns a receiver that completes once the thread has reached this point of its queue, or has ended. Writes
    /// nothing. Blocks while the queue is full.
    pub(crate) fn ping(&self) -> oneshot::Receiver<()> {
        let (reached, receiver) = oneshot::channel();
        self.jobs.send(Job::Ping(reached)).ok();
        receiver
    }

    /// Removes segments that are not needed any more.
    pub fn purged(&self) {
        self.jobs.send(Job::Purged).ok();
    }

    /// Writes the queued records and ends the thread. Later writes fail.
    pub fn close(&self) {
        let thread = self.thread.lock().expect("lock is not poisoned").take();
        if let Some(thread) = thread {
            self.jobs.send(Job::Stop { lazy: self.take_lazy() }).ok();
            thread.join().ok();
        }
    }

    /// Closes the segment files of a closed log. Later reads fail.
    pub(crate) fn close_files(&self) {
        self.files.lock().expect("lock is not poisoned").clear();
    }

    /// Returns the file of a segment, if it still exists.
    #[must_use]
    pub fn file(&self, segment: u64) -> Option<Arc<dyn DiskFile>> {
        self.files.lock().expect("lock is not poisoned").get(&segment).cloned()
    }

    /// Returns the thread's counters.
    #[must_use]
    pub fn stats(&self) -> Arc<WriterStats> {
        Arc::clone(&self.stats)
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.close();
    }
}

struct Thread {
    wal: Wal,
    disk: Arc<dyn Disk>,
    segment_bytes: u64,
    fatal: Fatal,
    files: Arc<Mutex<BTreeMap<u64, Arc<dyn DiskFile>>>>,
    stats: Arc<WriterStats>,
    sync_times: Arc<SyncTimes>,
    stall_warned: Option<Instant>,
    failed: Option<String>,
    preparing: Option<JoinHandle<()>>,
    /// The last segment whose successor was prepared. If that failed, the log creates the file when it needs it.
    prepared_after: Option<u64>,
}

impl Thread {
    /// Runs a job and those queued behind it, with one sync for all their records. Returns false after [`Job::Stop`].
    fn run_jobs(&mut self, first: Job, mut more: impl FnMut() -> Option<Job>) -> bool {
        let (mut waiting, mut newest_lazy) = (Vec::new(), None);
        let (mut stop, mut purge) = (false, false);
        let mut bytes = 0;
        let mut next = Some(first);
        while let Some(job) = next {
            match job {
                Job::Write { records, lazy, callback } => {
                    newest_lazy = lazy.or(newest_lazy);
                    bytes += records.iter().map(|record| record.payload.len()).sum::<usize>();
                    waiting.push((records, callback));
                }
                Job::Purged => purge = true,
                Job::Ping(reached) => _ = reached.send(()),
                Job::Stop { lazy } => (stop, newest_lazy) = (true, lazy.or(newest_lazy)),
            }
            // Stop collecting after a quarter of a segment, so that a commit fits in one segment.
            let full = bytes as u64 > self.segment_bytes / 4;
            next = if stop || full { None } else { more() };
        }

        // Write before deleting segments, so that every record queued before the purge is durable.
        self.write(waiting, newest_lazy);
        if purge && self.failed.is_none() {
            if let Err(error) = self.wal.remove_purged() {
                self.fail(&error);
            }
            self.publish_files();
        }

        // Let no helper thread outlive the log.
        if let Some(preparing) = self.preparing.take_if(|_| stop) {
            preparing.join().ok();
        }
        !stop
    }

    /// Replaces the thread on a simulated host, which decides how long each write takes.
    #[cfg(feature = "simulation")]
    async fn run_simulated(
        mut self,
        mut queue: tokio::sync::mpsc::UnboundedReceiver<Job>,
        host: Arc<dyn crate::runtime::simulation::Host>,
    ) {
        while let Some(first) = queue.recv().await {
            host.log_written().await;
            if !self.run_jobs(first, || queue.try_recv().ok()) {
                return;
            }
        }
    }

    fn write(&mut self, jobs: Vec<(Vec<Record>, WriteCallback)>, lazy: Option<Record>) {
        let mut records = Vec::new();
        let mut counts = Vec::with_capacity(jobs.len());
        let mut callbacks = Vec::with_capacity(jobs.len());
        for (job, callback) in jobs {
            counts.push(job.len());
            records.extend(job);
            callbacks.push(callback);
        }
        // The lazy record goes last, so that the locations before it line up with the jobs.
        records.extend(lazy);
        if records.is_empty() {
            return;
        }

        // No caller is notified before the sync has ended. The jobs succeed or fail together.
        match self.commit(&records) {
            Ok(mut locations) => {
                debug_assert_eq!(locations.len(), records.len(), "each record has one location, in order");
                self.stats.syncs.fetch_add(1, Ordering::Relaxed);
                self.stats.records.fetch_add(records.len() as u64, Ordering::Relaxed);
                for (callback, count) in callbacks.into_iter().zip(counts) {
                    let rest = locations.split_off(count);
                    callback(Ok(std::mem::replace(&mut locations, rest)));
                }
            }
            Err(error) => {
                for callback in callbacks {
                    callback(Err(io::Error::new(error.kind(), error.to_string())));
                }
            }
        }
    }

    fn commit(&mut self, records: &[Record]) -> io::Result<Vec<EntryLocation>> {
        // A failure is permanent: see `fail`.
        if let Some(reason) = &self.failed {
            return Err(io::Error::other(reason.clone()));
        }
        debug_assert!(
            records.iter().all(|record| record.kind != RecordKind::Head),
            "only the log itself writes segment headers"
        );

        let began = Instant::now();
        let committed = self.wal.commit(records);
        let took = began.elapsed();
        self.stats.sync_us.fetch_add(took.as_micros() as u64, Ordering::Relaxed);
        self.sync_times.observe(took);
        if took > DISK_WAIT_MIN && self.stall_warned.is_none_or(|at| at.elapsed() > STALL_WARNING_INTERVAL) {
            self.stall_warned = Some(began);
            let took_ms = took.as_millis() as u64;
            warn!(
                took_ms,
                "the disk stalled during a log write; a leader with a stalled disk stops renewing sessions and may \
                 be replaced"
            );
        }

        // Publish a new segment's file before the callers learn of locations in it.
        match committed {
            Ok(locations) => {
                self.after_commit(locations.last().map(|location| location.segment));
                Ok(locations)
            }
            Err(error) => {
                self.fail(&error);
                Err(error)
            }
        }
    }

    /// Fails the log permanently. After a failed sync, the kernel may have discarded dirty pages and directory entries.
    /// What is durable is then unknown, and a later sync may still report success.
    fn fail(&mut self, error: &io::Error) {
        let code = if error.kind() == io::ErrorKind::StorageFull { Code::DiskFull } else { Code::Io };
        let reason = format!("{code}: the log cannot be written: {error}");
        error!(code = code.as_str(), %error, "the log cannot be written; no further entries will be acknowledged");
        self.failed = Some(reason.clone());
        (self.fatal)(&reason);
    }

    fn after_commit(&mut self, segment: Option<u64>) {
        let published_count = self.files.lock().expect("lock is not poisoned").len();
        if self.wal.segment_count() != published_count {
            self.publish_files();
        }
        if self.preparing.as_ref().is_some_and(JoinHandle::is_finished) {
            self.preparing = None;
        }
        if self.wal.wants_preparation() && self.preparing.is_none() && self.prepared_after != segment {
            self.prepared_after = segment;
            let (disk, size) = (Arc::clone(&self.disk), self.segment_bytes);
            let prepare = move || Wal::prepare_segment(disk.as_ref(), size);
            #[cfg(feature = "simulation")]
            if crate::runtime::simulation::host().is_some() {
                return prepare();
            }
            self.preparing = std::thread::Builder::new().name("wal-next".into()).spawn(prepare).ok();
        }
    }

    fn publish_files(&self) {
        *self.files.lock().expect("lock is not poisoned") = self.wal.files();
        self.stats.disk_bytes.store(self.wal.disk_bytes(), Ordering::Relaxed);
    }
}
