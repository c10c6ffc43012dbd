//! Keeps the cluster informed of one kind of fact about this machine, such as its problems.
//!
//! Invariants:
//! - Only the newest report is sent, and only if the cluster may have a different one.
//! - A node never gets a report that it cannot decode.

use std::time::Duration;

use leaseward_machine::BootInstant;
use leaseward_state::{Code, Command, MachineName, Refusal, SessionId};
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::{debug, warn};

use crate::client::Client;
use crate::error::{Error, Result};
use crate::limits::REPORT_RESEND_AFTER;

/// The first pause before a report is retried while the cluster's upgrade is unfinished. It doubles.
const UPGRADE_POLL_FIRST: Duration = Duration::from_secs(1);

/// The longest such pause.
const UPGRADE_POLL_MAX: Duration = Duration::from_secs(5);

/// The content of a report. The default is what the cluster assumes without one.
pub(crate) trait Problems: Clone + Default + PartialEq {
    fn command(self, machine: MachineName, session: SessionId, sequence: u64) -> Command;
}

/// Sends the reports of one session.
#[derive(Clone)]
pub(crate) struct Reporter {
    pub(crate) client: Client,
    pub(crate) machine: MachineName,
    pub(crate) session: SessionId,
}

impl Reporter {
    /// Runs until cancelled. A resumed session may still have the previous agent's report.
    pub(crate) async fn run<P: Problems>(self, mut reports: watch::Receiver<Option<P>>, is_resumed: bool) {
        let mut delivered = (!is_resumed).then(P::default);
        loop {
            let newest = reports.borrow_and_update().clone();
            if let Some(report) = newest.filter(|report| delivered.as_ref() != Some(report)) {
                // An interrupted delivery may still be committed, so the cluster's report is unknown until one ends.
                delivered = None;
                tokio::select! {
                    () = self.deliver(&report) => delivered = Some(report),
                    Ok(()) = reports.changed() => {}
                }
            } else if reports.changed().await.is_err() {
                return;
            }
        }
    }

    async fn deliver<P: Problems>(&self, report: &P) {
        // Reports are rare, so the connection is not kept.
        let client = self.client.another_at_same_node();
        let mut pause = UPGRADE_POLL_FIRST;
        loop {
            match self.send(&client, report).await {
                Ok(()) | Err(Error::Refused(Refusal::NoSession { .. })) => return,
                Err(error) if error.code() == Code::FeatureLevelTooLow || error.code() == Code::Unsupported => {
                    // A cluster that cannot store such a report has none to clear.
                    if *report == P::default() {
                        return;
                    }
                    sleep(pause).await;
                    pause = UPGRADE_POLL_MAX.min(pause * 2);
                }
                Err(Error::Refused(refusal)) => return warn!(%refusal, "the cluster refused the machine's report"),
                Err(error) => {
                    debug!(%error, "failed to deliver the machine's report; retrying");
                    sleep(REPORT_RESEND_AFTER).await;
                }
            }
        }
    }

    async fn send(&self, client: &Client, report: &impl Problems) -> Result<()> {
        // A session can outlive an agent, but not a boot.
        let command = report.clone().command(self.machine.clone(), self.session, BootInstant::now().0);
        client.write_negotiated(command).await
    }
}
