//! Runs an HTTP/2 connection and all of its calls in one task.
//!
//! A call that has a response wakes its connection. That must not schedule the task again, which would cost another turn
//! and often wake a second thread. So the connection and the calls each have a waker that only sets a flag while the task
//! runs.
//!
//! Invariant: a poll ends by registering the task and then reading the flags, so no wake-up is lost.

use std::future::poll_fn;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use futures_util::task::AtomicWaker;
use leaseward_raft::BoxedFuture;
use tokio::task::coop::has_budget_remaining;

/// The passes over the connection and the calls in one poll: enough to read a request, handle it and write its response.
const PASSES: usize = 3;

/// The calls that an HTTP/2 connection has just accepted.
#[derive(Clone, Default)]
pub(crate) struct Calls(Arc<Mutex<Vec<BoxedFuture<'static, ()>>>>);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Calls {
    fn execute(&self, call: F) {
        self.0.lock().expect("lock is not poisoned").push(Box::pin(call));
    }
}

impl Calls {
    /// Runs a connection and its calls, until the connection ends.
    pub(crate) fn run_with<T: 'static>(self, mut connection: BoxedFuture<'_, T>) -> BoxedFuture<'_, T> {
        let mut running = FuturesUnordered::<BoxedFuture<'static, ()>>::new();
        let flags = [true, false].map(|is_set| Arc::new(Flag { is_set: is_set.into(), task: AtomicWaker::new() }));
        let [connection_waker, calls_waker] = flags.clone().map(Waker::from);

        Box::pin(poll_fn(move |cx| {
            let [connection_flag, calls_flag] = &flags;
            flags.iter().for_each(|flag| drop(flag.task.take()));

            for _ in (0..PASSES).take_while(|_| has_budget_remaining()) {
                if connection_flag.take() {
                    if let Poll::Ready(ended) = connection.as_mut().poll(&mut Context::from_waker(&connection_waker)) {
                        return Poll::Ready(ended);
                    }
                    for call in self.0.lock().expect("lock is not poisoned").drain(..) {
                        running.push(call);
                        calls_waker.wake_by_ref();
                    }
                }
                if calls_flag.take() {
                    poll_calls(&mut running, &calls_waker);
                }
            }

            flags.iter().for_each(|flag| flag.task.register(cx.waker()));
            if flags.iter().any(|flag| flag.is_set.load(SeqCst)) {
                cx.waker().wake_by_ref();
            }
            Poll::Pending
        }))
    }
}

/// Polls the calls that were woken, as far as the task's budget allows.
fn poll_calls(running: &mut FuturesUnordered<BoxedFuture<'static, ()>>, waker: &Waker) {
    while running.poll_next_unpin(&mut Context::from_waker(waker)) == Poll::Ready(Some(())) {
        if !has_budget_remaining() {
            return waker.wake_by_ref();
        }
    }
}

/// Records a wake-up, and passes it on if the task is waiting.
struct Flag {
    is_set: AtomicBool,
    task: AtomicWaker,
}

impl Flag {
    /// Clears the flag, and returns whether it was set.
    fn take(&self) -> bool {
        self.is_set.swap(false, SeqCst)
    }
}

impl Wake for Flag {
    fn wake(self: Arc<Self>) {
        self.is_set.store(true, SeqCst);
        self.task.wake();
    }
}

#[cfg(test)]
mod tests {
    use hyper::rt::Executor;
    use tokio::sync::oneshot;

    use super::*;

    #[test]
    fn a_call_wakes_the_task_once_and_its_response_leaves_in_that_poll() {
        let (calls, (commit, committed), (respond, response)) =
            (Calls::default(), oneshot::channel(), oneshot::channel());
        calls.execute(async move { respond.send(committed.await.unwrap()).unwrap() });
        let mut served = calls.run_with(Box::pin(response));
        let task = Arc::new(Flag { is_set: false.into(), task: AtomicWaker::new() });
        let mut poll = || served.as_mut().poll(&mut Context::from_waker(&Arc::clone(&task).into()));

        assert!(poll().is_pending() && !task.take());
        commit.send(7).unwrap();
        assert!(task.take());
        assert_eq!((poll(), task.take()), (Poll::Ready(Ok(7)), false));
    }
}
