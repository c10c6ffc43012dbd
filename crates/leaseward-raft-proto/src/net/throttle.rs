//! Gives a class of tasks a bounded share of the runtime, which has no priorities of its own.
//!
//! Invariants:
//! - A throttled task is polled only while it holds a permit. Thousands of ready tasks therefore wait here, in order,
//!   and not in the run queue ahead of consensus and renewals.
//! - A task holds no permit while it waits for anything else.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;

use tokio::runtime::Handle;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

/// After this many microseconds of throttled work, all other ready tasks run first.
const SLICE_MICROS: u64 = 1_000;

/// The permits of one class of tasks: one for every two worker threads.
#[derive(Debug)]
pub struct Throttle {
    permits: Semaphore,
    spent_micros: AtomicU64,
}

impl Default for Throttle {
    fn default() -> Self {
        let workers = Handle::try_current().map_or(1, |runtime| runtime.metrics().num_workers());
        Self { permits: Semaphore::new((workers / 2).max(1)), spent_micros: AtomicU64::new(0) }
    }
}

impl Throttle {
    /// Runs `work` under the throttle. The caller must poll or drop the result whenever it is woken, because it may
    /// hold a permit.
    pub async fn run<T>(&self, work: Pin<&mut impl Future<Output = T>>) -> T {
        self.run_if(|| true, work).await
    }

    /// As [`Throttle::run`], but takes permits only while `applies`.
    pub async fn run_if<T>(&self, applies: impl Fn() -> bool, mut work: Pin<&mut impl Future<Output = T>>) -> T {
        loop {
            let permit = if applies() { Some((self.acquire().await, Instant::now())) } else { None };
            let polled = poll_fn(|cx| Poll::Ready(work.as_mut().poll(cx))).await;
            if let Some((_permit, began)) = permit {
                self.spent_micros.fetch_add(began.elapsed().as_micros() as u64, Ordering::Relaxed);
            }
            match polled {
                Poll::Ready(done) => return done,
                Poll::Pending => woken().await,
            }
        }
    }

    async fn acquire(&self) -> SemaphorePermit<'_> {
        let permit = match self.permits.try_acquire() {
            Ok(permit) => permit,
            Err(_) => self.permits.acquire().await.expect("the semaphore is never closed"),
        };
        if self.spent_micros.load(Ordering::Relaxed) >= SLICE_MICROS {
            // Unlike `yield_now`, this lets another worker take the task, should this one block.
            poll_fn(|cx| Poll::Ready(cx.waker().clone())).await.wake();
            woken().await;
            self.spent_micros.store(0, Ordering::Relaxed);
        }
        permit
    }
}

/// Completes at the task's next poll.
async fn woken() {
    let mut was_polled = false;
    poll_fn(|_| if std::mem::replace(&mut was_polled, true) { Poll::Ready(()) } else { Poll::Pending }).await;
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::Arc;
    use std::time::Duration;

    use tokio::task::JoinSet;

    use super::*;

    #[tokio::test]
    async fn unthrottled_task_overtakes_a_backlog() {
        let (throttle, done) = (Arc::new(Throttle::default()), Arc::new(AtomicU64::new(0)));
        let mut backlog = JoinSet::new();
        for _ in 0..100 {
            let (throttle, done) = (Arc::clone(&throttle), Arc::clone(&done));
            let work = async move {
                std::thread::sleep(Duration::from_micros(SLICE_MICROS));
                done.fetch_add(1, Ordering::Relaxed);
            };
            backlog.spawn(async move { throttle.run(pin!(work)).await });
        }
        assert_eq!(tokio::spawn(async move { done.load(Ordering::Relaxed) }).await.unwrap(), 1);
        backlog.join_all().await;
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_task_holds_no_permit() {
        let (throttle, began, wait) = (Throttle::default(), Instant::now(), Duration::from_secs(1));
        let work = async || throttle.run(pin!(async { tokio::time::sleep(wait).await })).await;
        tokio::join!(work(), work());
        assert_eq!(began.elapsed(), wait);
    }
}
