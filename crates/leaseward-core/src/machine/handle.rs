//! Lets a service manager check that a running agent makes progress, and request a hand-over.
//!
//! Invariant: an agent that only waits for the cluster counts as responsive, because a restart would not help it.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use leaseward_machine::Supervisor;
use leaseward_state::{Code, Command};
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::error::{Error, Result};
use crate::machine::readiness::Readiness;

/// The reconcile loop runs several times a second, so a longer gap means that it is stalled.
const ITERATION_GAP_MAX: Duration = Duration::from_secs(1);

/// A handle to a running [`Agent`](crate::Agent). Cheap to clone.
#[derive(Debug, Clone)]
pub struct AgentHandle {
    shared: Arc<Shared>,
    outcome: watch::Receiver<Option<Result<(), String>>>,
}

#[derive(Debug)]
struct Shared {
    readiness: Arc<Readiness>,
    hand_over: CancellationToken,
    probed: Notify,
    responded: Notify,
}

impl AgentHandle {
    /// Returns once the agent's reconcile loop and its supervisor have shown progress. It never returns for an agent
    /// that hangs or has stopped, and does not depend on a quorum. Cancel safe.
    pub async fn responsive(&self) {
        let responded = self.shared.responded.notified();
        self.shared.probed.notify_one();
        responded.await;
    }

    /// Leaves the load balancers, moves primaries to their replicas, stops every server gracefully, releases it to the
    /// cluster and ends the machine's session. The agent then runs no servers until it is restarted. A repeated call
    /// returns the first call's result.
    ///
    /// # Errors
    /// `LW0323` if a server did not stop in time, the cluster could not be informed, or the agent stopped first.
    ///
    /// # Cancel safety
    /// Once servers have begun to stop, dropping the future does not cancel the hand-over.
    pub async fn hand_over(&self) -> Result<()> {
        if !self.shared.hand_over.is_cancelled() {
            self.shared.readiness.shut_down().await;
            self.shared.hand_over.cancel();
        }
        let outcome = self.outcome.clone().wait_for(Option::is_some).await.ok().and_then(|outcome| outcome.clone());
        outcome
            .unwrap_or_else(|| Err("the agent stopped first".into()))
            .map_err(|why| Error::Failed { code: Code::HandOverFailed.into(), why })
    }
}

/// The agent's side of its handles.
pub(crate) struct Requests {
    shared: Arc<Shared>,
    outcome: watch::Sender<Option<Result<(), String>>>,
    /// When the reconcile loop last began an iteration; `None` while the agent is outside that loop.
    iteration: watch::Sender<Option<Instant>>,
}

impl Requests {
    pub(crate) fn new(readiness: Arc<Readiness>) -> Self {
        let shared =
            Shared { readiness, hand_over: CancellationToken::new(), probed: Notify::new(), responded: Notify::new() };
        Self { shared: Arc::new(shared), outcome: watch::Sender::new(None), iteration: watch::Sender::new(None) }
    }

    pub(crate) fn handle(&self) -> AgentHandle {
        AgentHandle { shared: Arc::clone(&self.shared), outcome: self.outcome.subscribe() }
    }

    pub(crate) async fn hand_over_requested(&self) {
        self.shared.hand_over.cancelled().await;
    }

    pub(crate) fn finish_hand_over(&self, outcome: Result<(), String>) {
        self.outcome.send_replace(Some(outcome));
    }

    pub(crate) fn begin_iteration(&self) {
        self.iteration.send_replace(Some(Instant::now()));
    }

    pub(crate) fn leave_loop(&self) {
        self.iteration.send_replace(None);
    }

    /// Answers [`AgentHandle::responsive`]. Run it in the agent's own task, so that it stalls if that task blocks.
    pub(crate) async fn serve_probes(&self, supervisor: Supervisor, reports: &mpsc::Sender<Command>) -> Infallible {
        loop {
            self.shared.probed.notified().await;
            while self.is_stalled(reports) {
                sleep(ITERATION_GAP_MAX / 10).await;
            }
            if supervisor.status().await.is_ok() {
                self.shared.responded.notify_waiters();
            }
        }
    }

    fn is_stalled(&self, reports: &mpsc::Sender<Command>) -> bool {
        // With a full report queue, the loop is waiting for the cluster.
        reports.capacity() > 0 && self.iteration.borrow().is_some_and(|began| began.elapsed() > ITERATION_GAP_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn loop_is_stalled_unless_it_iterates_or_waits_for_the_cluster() {
        let data = tempfile::tempdir().unwrap();
        let requests = Requests::new(Readiness::new(Vec::new(), false, data.path()));
        let (reports, _queue) = mpsc::channel(1);
        requests.begin_iteration();
        assert!(!requests.is_stalled(&reports));
        sleep(ITERATION_GAP_MAX * 2).await;
        assert!(requests.is_stalled(&reports));
        let last_slot = reports.reserve().await.unwrap();
        assert!(!requests.is_stalled(&reports), "the report queue is full");
        drop(last_slot);
        requests.leave_loop();
        assert!(!requests.is_stalled(&reports), "the agent has no session");
    }
}
