//! Tells the consensus thread whether the node's general runtime makes progress.
//!
//! That runtime serves renewals and proposals. The consensus thread alone could keep a leadership that serves nothing.
//!
//! Invariants:
//! - A leader whose workers have been stuck for a heartbeat interval sends nothing, so that its followers replace it.
//! - A node does not campaign while its workers are stuck. It still votes and replicates.

use std::time::Duration;

use leaseward_os::spawn;
use leaseward_state::rules::SafetyRule;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::net::Executor;

/// Probes a runtime with an empty task. Clones share the probe.
#[derive(Clone, Default)]
pub(crate) struct Workers {
    general: Executor,
    probe: watch::Sender<Probe>,
}

#[derive(Default)]
struct Probe {
    sent: Option<Instant>,
    is_pending: bool,
}

impl Workers {
    pub(crate) fn new(general: Executor) -> Self {
        Self { general, probe: watch::Sender::default() }
    }

    /// Waits for the workers if a probe has already waited for longer than `limit`. Cancel safe.
    pub(crate) async fn unless_stuck(&self, limit: Duration) {
        if !SafetyRule::StuckSilence.is_disabled() {
            self.send_probe(limit / 2);
            self.until(|probe| !probe.is_pending || probe.sent.is_some_and(|at| at.elapsed() <= limit)).await;
        }
    }

    /// Waits until a worker has run a task. Cancel safe.
    pub(crate) async fn responsive(&self) {
        if !SafetyRule::StuckCampaign.is_disabled() {
            self.send_probe(Duration::ZERO);
            self.until(|probe| !probe.is_pending).await;
        }
    }

    /// Sends a probe, unless one is pending or was sent within `pause`.
    fn send_probe(&self, pause: Duration) {
        let is_due = self.probe.send_if_modified(|probe| {
            let is_due = !probe.is_pending && probe.sent.is_none_or(|at| at.elapsed() >= pause);
            if is_due {
                *probe = Probe { sent: Some(Instant::now()), is_pending: true };
            }
            is_due
        });
        if is_due {
            let probe = self.probe.clone();
            let respond = async move {
                Executor::scheduled().await;
                probe.send_modify(|probe| probe.is_pending = false);
            };
            self.general.enter(|| spawn(respond));
        }
    }

    async fn until(&self, is_met: impl FnMut(&Probe) -> bool) {
        self.probe.subscribe().wait_for(is_met).await.ok();
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{sleep, timeout};

    use super::*;
    use crate::net::Executors;

    #[tokio::test]
    async fn blocked_runtime_is_stuck_until_it_runs_again() {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
        let workers = Workers::new(Executors::new(runtime.handle().clone()).consensus);
        let (release, released) = std::sync::mpsc::channel::<()>();
        runtime.spawn(async move { released.recv() });
        let (limit, time_limit) = (Duration::from_millis(10), Duration::from_secs(60));

        timeout(limit, workers.responsive()).await.unwrap_err();
        sleep(limit).await;
        timeout(limit, workers.unless_stuck(limit)).await.unwrap_err();

        drop(release);
        timeout(time_limit, workers.unless_stuck(limit)).await.unwrap();
        timeout(time_limit, workers.responsive()).await.unwrap();
        runtime.shutdown_background();
    }
}
