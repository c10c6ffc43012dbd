//! A parallel map over a few threads, for work that delays a publish.
//!
//! Invariants:
//! - Results are in input order, regardless of thread timing.
//! - No new item starts after a failure.

use std::convert::Infallible;
use std::panic::resume_unwind;
use std::sync::{LazyLock, Mutex, PoisonError};

use crate::limits::{SCAN_THREADS_MAX, SHARED_BYTES_MAX, SHARED_BYTES_MIN};

/// The number of worker threads. Cached, because finding it reads several files.
pub(crate) static THREADS: LazyLock<usize> =
    LazyLock::new(|| std::thread::available_parallelism().map_or(1, usize::from).min(SCAN_THREADS_MAX));

/// Applies `work` to each item and returns the results, or the first error in input order. The calling thread works
/// too.
pub(crate) fn map<T, R: Send, E: Send>(
    items: impl ExactSizeIterator<Item = T> + Send,
    work: impl Fn(T) -> Result<R, E> + Sync,
) -> Result<Vec<R>, E> {
    let threads = THREADS.min(items.len());
    let queue = Mutex::new(Some(items.enumerate()));
    let queue = || queue.lock().unwrap_or_else(PoisonError::into_inner);
    let worker = || -> Vec<(usize, Result<R, E>)> {
        let items = std::iter::from_fn(|| queue().as_mut()?.next());
        items.map(|(at, item)| (at, work(item).inspect_err(|_| *queue() = None))).collect()
    };

    let mut done = std::thread::scope(|scope| {
        // A thread that cannot be started only makes the work slower.
        let others: Vec<_> =
            (1..threads).filter_map(|_| std::thread::Builder::new().spawn_scoped(scope, worker).ok()).collect();
        let mut done = worker();
        done.extend(others.into_iter().flat_map(|other| other.join().unwrap_or_else(|panic| resume_unwind(panic))));
        done
    });

    done.sort_unstable_by_key(|(at, _)| *at);
    done.into_iter().map(|(_, outcome)| outcome).collect()
}

/// Like [`map`], but holds only a few megabytes of items, as measured by `bytes`, in memory at a time. Small inputs
/// stay on the calling thread.
pub(crate) fn stream<T: Send, R: Send>(
    mut items: impl Iterator<Item = T>,
    bytes: impl Fn(&T) -> usize,
    work: impl Fn(T) -> R + Sync,
) -> impl Iterator<Item = R> {
    let groups = std::iter::from_fn(move || {
        let (mut group, mut group_bytes) = (Vec::new(), 0);
        while group_bytes < SHARED_BYTES_MAX
            && let Some(item) = items.next()
        {
            group_bytes += bytes(&item);
            group.push(item);
        }
        if group_bytes < SHARED_BYTES_MIN {
            return (!group.is_empty()).then(|| group.into_iter().map(&work).collect());
        }
        let Ok(done) = map(group.into_iter(), |item| Ok::<_, Infallible>(work(item)));
        Some(done)
    });
    groups.flatten()
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[test]
    fn results_are_in_order_and_the_first_failure_ends_the_work() {
        assert_eq!(map(0..100_000, Ok::<_, ()>), Ok((0..100_000).collect()));
        let started = AtomicUsize::new(0);
        let work = |at| {
            started.fetch_add(1, Ordering::Relaxed);
            if at < 50_000 { Ok(()) } else { Err(at) }
        };
        assert_eq!(map(0..100_000, work), Err(50_000));
        assert!(started.into_inner() <= 50_000 + *THREADS);
    }

    #[test]
    fn stream_is_ordered_with_bounded_read_ahead() {
        let started = AtomicUsize::new(0);
        let work = |at| {
            started.fetch_add(1, Ordering::Relaxed);
            at
        };
        let mut done = stream(0..25, |_| SHARED_BYTES_MAX.div_ceil(10), work);
        assert_eq!((done.next(), started.load(Ordering::Relaxed)), (Some(0), 10));
        assert!(done.eq(1..25));
        assert!(stream(0..3, |_| 0, work).eq(0..3));
    }
}
