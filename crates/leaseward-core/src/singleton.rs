//! Runs a task in one program of the cluster at a time.
//!
//! Invariants:
//! - The lease is released only after the task has ended, whatever the task does with its own handle.
//! - The task learns of a loss one stop budget before the deadline, and is not polled after the deadline.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use leaseward_os::spawn;
use leaseward_state::{Code, Refusal};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{debug, error, info, warn};

use crate::background::Background;
use crate::client::Client;
use crate::client::acquire::LeaseRequest;
use crate::client::lease::Lease;
use crate::client::negotiate::is_temporary;
use crate::error::{Error, LostReason, Result};
use crate::limits::{QUEUE_RETRY, RESTART_BACKOFF};

/// The longest stop budget during a shutdown, which waits 5 s for the hand-over.
const SHUTDOWN_BUDGET: Duration = Duration::from_secs(4);

/// Any error of the host program.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// A task that runs in one program at a time. Start it with [`Cluster::singleton`](crate::Cluster::singleton), or with
/// [`LeaseRequest::singleton`] to set the TTL.
///
/// ```no_run
/// use leaseward::{BoxError, Lease, Singleton};
/// # async fn dispatch(_: leaseward::FencingToken) -> Result<(), BoxError> { Ok(()) }
///
/// struct Dispatcher;
///
/// impl Singleton for Dispatcher {
///     async fn run(&self, term: Lease) -> Result<(), BoxError> {
///         loop {
///             tokio::select! {
///                 _ = term.lost() => return Ok(()),
///                 done = dispatch(term.token()) => done?,
///             }
///         }
///     }
/// }
/// ```
pub trait Singleton: Send + Sync + 'static {
    /// Does the work for one term. Each term has a higher fencing token than the one before.
    ///
    /// Return when [`Lease::lost`] completes; otherwise the future is dropped within the stop budget, or 4 s into a
    /// shutdown. Blocking code and spawned tasks cannot be stopped that way, so only the fencing token protects them.
    ///
    /// After a return, an error or a panic, the next waiter takes over, and this program queues again after a delay that
    /// doubles from 100 ms to 10 s. Errors and panics are logged.
    fn run(&self, term: Lease) -> impl Future<Output = Result<(), BoxError>> + Send;
}

/// A running or waiting [`Singleton`]. Dropping the handle stops it in the background.
#[must_use = "a singleton stops when its handle is dropped"]
#[derive(Debug)]
pub struct SingletonHandle(Background);

impl SingletonHandle {
    pub(crate) fn start(client: &Client, request: Result<LeaseRequest>, singleton: impl Singleton) -> Self {
        Self(Background::spawn(client, |stop| async move {
            let outcome = async { supervise(request?, Arc::new(singleton), stop).await };
            outcome.await.inspect_err(|error| error!(%error, code = error.code(), "singleton stopped with an error"))
        }))
    }

    /// Ends the term, waits for [`Singleton::run`] to end, and hands over at once. A waiting singleton leaves the
    /// queue. Cancel safe.
    ///
    /// # Errors
    /// As [`SingletonHandle::ended`].
    pub async fn stop(self) -> Result<()> {
        self.0.stop().await
    }

    /// Waits until the singleton has ended for good: after a shutdown, or an error that no retry can fix. An outage
    /// does not end it. Cancel safe.
    ///
    /// # Errors
    /// The reason why the lease cannot be requested, such as an invalid name or TTL, or a missing role. As
    /// [`Lease::release`] if the last release failed; the lease then expires.
    pub async fn ended(&self) -> Result<()> {
        self.0.ended().await
    }
}

impl LeaseRequest {
    /// Runs `singleton` whenever this request is granted. A token given to [`LeaseRequest::until_cancelled`] stops it.
    ///
    /// # Panics
    /// If called outside a Tokio runtime.
    pub fn singleton(self, singleton: impl Singleton) -> SingletonHandle {
        SingletonHandle::start(&self.client.clone(), Ok(self), singleton)
    }
}

/// The delay between terms, which doubles while they are short.
#[derive(Debug, Default)]
pub struct RestartBackoff(Duration);

impl RestartBackoff {
    /// Returns the delay after a term of this length.
    pub fn after(&mut self, term: Duration) -> Duration {
        let (min, max) = RESTART_BACKOFF;
        self.0 = if term >= max { min } else { (self.0 * 2).clamp(min, max) };
        self.0
    }
}

async fn supervise(request: LeaseRequest, singleton: Arc<impl Singleton>, stop: CancellationToken) -> Result<()> {
    let cancel = request.cancel.child_token();
    let mut terms = pin!(run_terms(request.until_cancelled(cancel.clone()), singleton));
    tokio::select! {
        outcome = &mut terms => return outcome,
        () = stop.cancelled() => cancel.cancel(),
    }
    terms.await
}

async fn run_terms(request: LeaseRequest, singleton: Arc<impl Singleton>) -> Result<()> {
    let (stop, mut backoff) = (&request.cancel, RestartBackoff::default());
    while !stop.is_cancelled() {
        let pause = match request.clone().acquire().await {
            Ok(lease) => {
                let began = Instant::now();
                run_term(Arc::clone(&singleton), &lease, stop, request.client.closing()).await;
                let pause = backoff.after(began.elapsed());
                match lease.release().await {
                    Ok(()) | Err(Error::Refused(Refusal::NoSession { .. })) => {}
                    Err(error) if stop.is_cancelled() => return Err(error),
                    Err(error) => debug!(lease = %request.lease, %error, "release failed; the lease will expire"),
                }
                pause
            }
            Err(error) if stop.is_cancelled() || error.code() == Code::ShutDown => break,
            Err(error) if is_temporary(&error) => {
                debug!(lease = %request.lease, %error, "singleton is not queued");
                QUEUE_RETRY
            }
            Err(error) => return Err(error),
        };
        stop.run_until_cancelled(sleep(pause)).await;
    }
    Ok(())
}

/// Returns only once the task has ended.
async fn run_term(singleton: Arc<impl Singleton>, lease: &Lease, stop: &CancellationToken, closing: CancellationToken) {
    let (name, token) = (lease.name(), lease.token());
    info!(lease = %name, %token, "singleton term began");
    let mut task = spawn(run_until_deadline(singleton, lease.lend()));

    let overdue = async {
        stop.run_until_cancelled(lease.lost()).await;
        lease.resign();
        // Timers fire late, so a tenth of the budget is kept back.
        let left = lease.session_status().borrow().remaining().min(lease.stop_budget());
        timeout(left - left / 10, async {
            closing.cancelled().await;
            sleep(SHUTDOWN_BUDGET).await;
        })
        .await
        .ok();
    };
    let ended = tokio::select! {
        ended = &mut task => ended,
        () = overdue => {
            task.abort();
            // The lease must not be released before the aborted task has ended.
            task.await
        }
    };

    let reason = lease.resign().reason;
    match ended {
        Ok(Ok(())) if reason == LostReason::Released => info!(lease = %name, %token, "singleton term ended"),
        Ok(Ok(())) => warn!(lease = %name, %token, %reason, "singleton lost its lease"),
        Ok(Err(error)) => warn!(lease = %name, %token, %error, "singleton failed; handing over"),
        Err(error) if error.is_panic() => error!(lease = %name, %token, %error, "singleton panicked; handing over"),
        Err(_) => warn!(lease = %name, %token, %reason, "singleton exceeded its stop budget and was aborted"),
    }
}

/// Holds `lease` until `run` is dropped, even if a runtime that shuts down drops the supervising task first.
async fn run_until_deadline(singleton: Arc<impl Singleton>, lease: Lease) -> Result<(), BoxError> {
    let status = lease.session_status();
    let mut work = pin!(singleton.run(lease.lend()));
    // After a pause of the process, this task can wake before the task that aborts it.
    poll_fn(|context| {
        let is_over = status.borrow().remaining().is_zero();
        if is_over { Poll::Ready(lease.check().map_err(Into::into)) } else { work.as_mut().poll(context) }
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_up_to_a_limit_and_a_long_term_resets_it() {
        let mut backoff = RestartBackoff::default();
        let delays = [0, 0, 0, 0, 0, 0, 0, 0, 9, 10].map(|term| backoff.after(Duration::from_secs(term)).as_millis());
        assert_eq!(delays, [100, 200, 400, 800, 1_600, 3_200, 6_400, 10_000, 10_000, 100]);
    }
}
