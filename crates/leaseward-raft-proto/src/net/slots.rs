//! Bounds the connections of one port, in number and in idle time.
//!
//! Invariants: a port uses at most three eighths of the process's file descriptors, so two full ports leave a quarter
//! for disks and servers. At the limit a new connection replaces an idle one, and last of all one that renews. A
//! request in progress is cut off only to free a slot for renewals.

pub(super) mod lending;
pub(super) mod shares;

use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll};

use rustix::process::{Resource, getrlimit};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep_until};
use tracing::warn;

use self::lending::OPEN;
use self::shares::Traffic;
use crate::limits::{IDLE_TIMEOUT, RECENTLY_USED};

/// The connections among which one is chosen to be closed. Comparing all would slow a full port down further.
const CANDIDATES_MAX: usize = 64;

/// The connections of one port. Clones share them.
#[derive(Debug, Clone)]
pub struct Slots {
    capacity: usize,
    /// The connections for which it needs to borrow no descriptor.
    owned: usize,
    /// The connections of all ports from which on none can be borrowed.
    open_max: usize,
    free: Arc<Semaphore>,
    table: Arc<Mutex<Table>>,
}

#[derive(Debug, Default)]
struct Table {
    next_id: u64,
    unassigned: BTreeMap<u64, Activity>,
    deferrable: BTreeMap<u64, Activity>,
    renewing: BTreeMap<u64, Activity>,
    /// Where the search for an unused deferrable connection continues.
    cursor: u64,
    warned: Option<Instant>,
}

impl Table {
    fn remove(&mut self, id: u64) -> Option<Activity> {
        self.unassigned.remove(&id).or_else(|| self.deferrable.remove(&id)).or_else(|| self.renewing.remove(&id))
    }

    fn evict(&mut self, id: u64) -> bool {
        self.remove(id).inspect(|activity| activity.evicted.notify_one()).is_some()
    }

    fn warn_of_limit(&mut self, limit: usize) {
        if self.warned.is_none_or(|at| at.elapsed() > IDLE_TIMEOUT) {
            self.warned = Some(Instant::now());
            warn!(limit, "a port is at its connection limit; closing idle connections, or refusing new ones");
        }
    }
}

/// Returns the oldest idle connections, each with the time from which it counts as idle.
fn idle(activities: &BTreeMap<u64, Activity>) -> impl Iterator<Item = (Instant, u64)> {
    let activities = activities.iter().map(|(id, activity)| (*id, *lock(&activity.usage)));
    // A client between two requests outranks a flood of new connections that send nothing.
    activities
        .filter(|(_, usage)| usage.requests == 0)
        .map(|(id, usage)| (if usage.was_used { usage.last + RECENTLY_USED } else { usage.last }, id))
        .take(CANDIDATES_MAX)
}

/// The slot of one connection, held until it is dropped.
#[derive(Debug)]
pub struct Slot {
    id: u64,
    slots: Slots,
    activity: Activity,
    _permit: OwnedSemaphorePermit,
}

#[derive(Debug, Clone)]
struct Activity {
    usage: Arc<Mutex<Usage>>,
    evicted: Arc<Notify>,
}

#[derive(Debug, Clone, Copy)]
struct Usage {
    requests: usize,
    /// Whether it ever sent a request.
    was_used: bool,
    last: Instant,
    traffic: Option<Traffic>,
}

fn open_files_max() -> usize {
    getrlimit(Resource::Nofile).current.and_then(|files| usize::try_from(files).ok()).unwrap_or(usize::MAX)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("lock is not poisoned")
}

impl Slots {
    /// Returns slots for `max_connections` connections, or fewer if the limit on open files is low.
    #[must_use]
    pub fn new(max_connections: usize) -> Self {
        Self::with_capacity(max_connections.min(open_files_max() / 8 * 3))
    }

    fn with_capacity(capacity: usize) -> Self {
        let (open_max, free) = (open_files_max() / 8 * 7, Arc::new(Semaphore::new(capacity)));
        Self { capacity, owned: capacity, open_max, free, table: Arc::default() }
    }

    pub(crate) fn capacity(&self) -> usize {
        self.capacity
    }

    /// Returns a slot for a new connection, or `None` if every connection is in use.
    pub async fn admit(&self) -> Option<Slot> {
        if (self.free.available_permits() == 0 || !self.has_descriptor()) && !self.evict_idle() {
            return None;
        }
        let permit = Arc::clone(&self.free).acquire_owned().await.ok()?;
        let usage = Usage { requests: 0, was_used: false, last: Instant::now(), traffic: None };
        let activity = Activity { usage: Arc::new(Mutex::new(usage)), evicted: Arc::default() };
        let mut table = lock(&self.table);
        let id = table.next_id;
        table.next_id += 1;
        OPEN.fetch_add(1, Ordering::Relaxed);
        table.unassigned.insert(id, activity.clone());
        Some(Slot { id, slots: self.clone(), activity, _permit: permit })
    }

    /// Closes an idle connection. Returns whether there was one.
    fn evict_idle(&self) -> bool {
        let mut table = lock(&self.table);
        table.warn_of_limit(self.capacity);
        let oldest = idle(&table.unassigned).chain(idle(&table.deferrable)).min();
        let oldest = oldest.or_else(|| idle(&table.renewing).min());
        oldest.is_some_and(|(_, id)| table.evict(id))
    }
}

impl Slot {
    /// Marks a request as in progress, until the result is dropped.
    #[must_use]
    pub fn request(&self) -> InProgress {
        let mut usage = lock(&self.activity.usage);
        usage.requests += 1;
        usage.was_used = true;
        InProgress(Arc::clone(&self.activity.usage))
    }

    /// Returns the stream, with its writes counted as activity: a large response may take long on a slow link.
    pub fn track<S>(&self, stream: S) -> Tracked<S> {
        Tracked { stream, usage: Arc::clone(&self.activity.usage) }
    }

    /// Runs the work of the connection. Returns `None` if the connection timed out or was evicted first.
    pub async fn run<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.activity.evicted.notified() => None,
            done = work => Some(done),
            () = self.timed_out() => None,
        }
    }

    async fn timed_out(&self) {
        loop {
            let usage = *lock(&self.activity.usage);
            let deadline = if usage.requests == 0 { usage.last } else { Instant::now() } + IDLE_TIMEOUT;
            if deadline <= Instant::now() {
                return;
            }
            sleep_until(deadline).await;
        }
    }

    /// Exempts the connection from eviction, but not from the timeout.
    pub(crate) fn protect(&self) {
        lock(&self.slots.table).remove(self.id);
    }

    /// Closes another, idle connection. Returns whether there was one.
    pub(crate) fn evict_another(&self) -> bool {
        let _not_this_one = self.request();
        self.slots.evict_idle()
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        OPEN.fetch_sub(1, Ordering::Relaxed);
        lock(&self.slots.table).remove(self.id);
    }
}

/// A request in progress.
#[derive(Debug)]
pub struct InProgress(Arc<Mutex<Usage>>);

impl Drop for InProgress {
    fn drop(&mut self) {
        let mut usage = lock(&self.0);
        usage.requests -= 1;
        usage.last = Instant::now();
    }
}

/// A stream whose writes keep its connection from being idle.
#[derive(Debug)]
pub struct Tracked<S> {
    stream: S,
    usage: Arc<Mutex<Usage>>,
}

impl<S: AsyncRead + Unpin> AsyncRead for Tracked<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<S> Tracked<S> {
    fn record_write(&self, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if written.is_ready() {
            lock(&self.usage).last = Instant::now();
        }
        written
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Tracked<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.record_write(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, parts);
        self.record_write(written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use tokio::io::AsyncWriteExt;
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn timeout_counts_from_the_last_request_or_write() {
        let (slot, start) = (Slots::new(1).admit().await.unwrap(), Instant::now());
        let work = async {
            let request = slot.request();
            sleep(IDLE_TIMEOUT * 3).await;
            drop(request);
            sleep(IDLE_TIMEOUT / 2).await;
            slot.track(tokio::io::sink()).write_all(b"rest").await.unwrap();
            pending::<()>().await;
        };
        assert_eq!(slot.run(work).await, None);
        assert_eq!(start.elapsed(), IDLE_TIMEOUT * 9 / 2);
    }

    #[tokio::test(start_paused = true)]
    async fn only_idle_unprotected_connections_are_evicted() {
        let (slots, start) = (Slots::new(2), Instant::now());
        let (node, client) = (slots.admit().await.unwrap(), slots.admit().await.unwrap());
        node.protect();
        let request = client.request();
        tokio::spawn(async move { client.run(pending::<()>()).await });
        assert!(slots.admit().await.is_none());
        drop(request);
        assert!(slots.admit().await.is_some() && start.elapsed().is_zero());
    }
}
