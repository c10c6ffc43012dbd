//! Delivers a machine's server and config reports to the cluster.
//!
//! Invariant: a report is retried until it gets a response. Reports of the same kind stay in order.

use leaseward_raft::runtime::random;
use leaseward_state::server::ServerCommand;
use leaseward_state::{Code, Command};
use tokio::sync::mpsc;
use tokio::time::sleep;
use tracing::{debug, warn};

use crate::client::Client;
use crate::client::connect::is_tls_error;
use crate::error::{Error, Result};
use crate::limits::{REPORT_RESEND_AFTER, REPORTS_WAITING_MAX};

/// Sends each report until it gets a response. Server reports and other reports use separate queues, each in order. A
/// server report can free a lease, so it must not wait behind a config report, and an overloaded leader gives it
/// priority.
pub async fn send_reports(client: Client, mut queue: mpsc::Receiver<Command>) {
    let (others, mut waiting) = mpsc::channel(REPORTS_WAITING_MAX);
    let other_client = client.sharing();
    let other_reports = async {
        while let Some(command) = waiting.recv().await {
            deliver(&other_client, &command).await;
        }
    };

    let server_reports = async move {
        while let Some(command) = queue.recv().await {
            match command {
                Command::ReportServer { .. } => deliver(&client, &command).await,
                // It must precede the status that it qualifies.
                _ if ServerCommand::of(&command).is_some() => deliver(&client, &command).await,
                // A full queue blocks this loop, and so in turn the senders.
                other => {
                    others.send(other).await.ok();
                }
            }
        }
    };

    tokio::join!(server_reports, other_reports);
}

/// Returns the delay before a report is sent again. Agents that an overloaded node refused must not return together.
fn retry_delay(error: &Error) -> std::time::Duration {
    if error.code() == Code::Overloaded {
        random::between(REPORT_RESEND_AFTER * 4, REPORT_RESEND_AFTER * 8)
    } else {
        REPORT_RESEND_AFTER
    }
}

async fn deliver(client: &Client, command: &Command) {
    let mut has_warned = false;
    loop {
        match write(client, command).await {
            Ok(()) => return,
            Err(Error::Refused(refusal)) => {
                debug!(command = command.name(), %refusal, "the cluster refused an outdated report");
                return;
            }
            // A lost exit report would block the failover, because the machine's session stays alive. So the report
            // is also retried after LW0603, which lasts until an operator replaces that node.
            Err(error) if error.is_retryable() || error.code() == Code::Quarantined || is_tls_error(error.code()) => {
                if error.is_retryable() || std::mem::replace(&mut has_warned, true) {
                    debug!(%error, "failed to deliver a report; retrying");
                } else {
                    warn!(%error, "failed to deliver a report; retrying");
                }
                sleep(retry_delay(&error)).await;
            }
            Err(error) => {
                warn!(%error, "report was rejected; dropping it");
                return;
            }
        }
    }
}

async fn write(client: &Client, command: &Command) -> Result<()> {
    if ServerCommand::of(command).is_none() {
        return client.write(command.clone()).await.map(drop);
    }
    // A cluster whose upgrade is unfinished does without the reports of the new level.
    let is_too_old = |error: &Error| error.code() == Code::Unsupported || error.code() == Code::FeatureLevelTooLow;
    client.write_negotiated(command.clone()).await.or_else(|error| is_too_old(&error).ok_or(error))
}
