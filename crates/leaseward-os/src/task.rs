//! Starts Tokio tasks from boxed work.
//!
//! Tokio compiles its task machinery, about 200 functions, for each type of future or closure that it is given. A box
//! gives all work with the same result one type. Everything here behaves as its namesake in `tokio::task`.

use std::any::Any;
use std::marker::PhantomData;
use std::ops::{Deref, DerefMut};
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::runtime::Handle;
use tokio::task::{AbortHandle, JoinError, JoinHandle, JoinSet};

type BoxedFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;
type AnyResult = Box<dyn Any + Send>;

/// Runs a future on the current runtime.
pub fn spawn<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(Box::pin(work) as BoxedFuture<T>)
}

/// Runs a future on the given runtime.
pub fn spawn_on<T: Send + 'static>(runtime: &Handle, work: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    runtime.spawn(Box::pin(work) as BoxedFuture<T>)
}

/// Runs `work` on a thread that may block. It runs even if the result is dropped.
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Blocking<T> {
    // Nearly every caller has its own type of result, so that is boxed too.
    fn start(work: Box<dyn FnOnce() -> AnyResult + Send>) -> JoinHandle<AnyResult> {
        tokio::task::spawn_blocking(work)
    }
    Blocking(start(Box::new(move || Box::new(work()))), PhantomData)
}

/// The result of [`spawn_blocking`]. Awaiting it is cancel safe.
#[derive(Debug)]
pub struct Blocking<T>(JoinHandle<AnyResult>, PhantomData<fn() -> T>);

impl<T> Blocking<T> {
    /// Returns whether the work has ended.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.0.is_finished()
    }
}

impl<T: 'static> Future for Blocking<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(context).map_ok(|result| *result.downcast().expect("the work returns this type"))
    }
}

/// A [`JoinSet`] of boxed futures. Dropping it aborts them.
#[derive(Debug)]
pub struct TaskSet<T>(JoinSet<T>);

impl<T> TaskSet<T> {
    /// Returns an empty set.
    #[must_use]
    pub fn new() -> Self {
        Self(JoinSet::new())
    }
}

impl<T: Send + 'static> TaskSet<T> {
    /// Runs a future on the current runtime, as a member of this set.
    pub fn spawn(&mut self, work: impl Future<Output = T> + Send + 'static) -> AbortHandle {
        self.0.spawn(Box::pin(work) as BoxedFuture<T>)
    }

    /// Returns every result, in the order in which the tasks end. Passes on a task's panic.
    pub async fn join_all(self) -> Vec<T> {
        self.0.join_all().await
    }
}

impl<T> Default for TaskSet<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T> Deref for TaskSet<T> {
    type Target = JoinSet<T>;

    fn deref(&self) -> &JoinSet<T> {
        &self.0
    }
}

impl<T> DerefMut for TaskSet<T> {
    fn deref_mut(&mut self) -> &mut JoinSet<T> {
        &mut self.0
    }
}

impl<T: Send + 'static, F: Future<Output = T> + Send + 'static> FromIterator<F> for TaskSet<T> {
    fn from_iter<I: IntoIterator<Item = F>>(futures: I) -> Self {
        let mut set = Self::new();
        for work in futures {
            set.spawn(work);
        }
        set
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn blocking_work_returns_its_result_or_its_panic() {
        assert_eq!(spawn_blocking(|| "done").await.unwrap(), "done");
        let nested = spawn_blocking(|| Box::new(7_u8) as AnyResult).await.unwrap();
        assert_eq!(nested.downcast_ref(), Some(&7_u8));

        let panic = spawn_blocking::<()>(|| panic!("failed")).await.unwrap_err().into_panic();
        assert_eq!(panic.downcast_ref(), Some(&"failed"));
    }

    #[tokio::test]
    async fn blocking_work_runs_without_being_awaited() {
        let (done, is_done) = oneshot::channel();
        drop(spawn_blocking(move || done.send(())));
        assert_eq!(is_done.await, Ok(()));
    }
}
