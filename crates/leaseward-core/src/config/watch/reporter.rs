//! Reports a program's config status to the monitor, in the background and under its own session.
//!
//! Invariants:
//! - The monitor ends up showing the latest report, however long an outage lasts.
//! - A session that ends is replaced. A closed watch disappears from the monitor.

use leaseward_os::spawn;
use leaseward_state::config::program::ProgramReport;
use leaseward_state::{Code, Command, Refusal, Reply, SessionId};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};

use crate::client::Client;
use crate::client::clock::Moment;
use crate::client::keepalive::Keeper;
use crate::error::{Error, Result};
use crate::last_warning::LastWarning;
use crate::limits::{CONFIG_RETRY, PROGRAM_TTL, WRITE_WITHIN};

/// The report to send, with a sequence number that starts at 1.
#[derive(Debug, Clone)]
struct PendingReport {
    step: u64,
    report: ProgramReport,
}

/// The cluster's response to the latest report.
#[derive(Debug, Clone)]
struct ReportAck {
    step: u64,
    refused: Option<Refusal>,
}

/// Reports a program's config status until dropped.
pub(crate) struct Reporter {
    pending: watch::Sender<PendingReport>,
    acknowledged: watch::Receiver<ReportAck>,
    task: JoinHandle<()>,
}

impl Reporter {
    /// Starts with an initial report.
    pub(crate) fn start(client: Client, name: String, report: ProgramReport) -> Self {
        let (pending, reports) = watch::channel(PendingReport { step: 1, report });
        let (acks, acknowledged) = watch::channel(ReportAck { step: 0, refused: None });
        let task = spawn(keep_reporting(client, name, reports, acks));
        Self { pending, acknowledged, task }
    }

    /// Replaces the report. An unchanged report is resent only if `force` is set.
    pub(crate) fn submit(&self, report: ProgramReport, force: bool) {
        self.pending.send_if_modified(|pending| {
            let is_new = force || pending.report != report;
            if is_new {
                *pending = PendingReport { step: pending.step + 1, report };
            }
            is_new
        });
    }

    /// Waits until the cluster has recorded the latest report. Cancel safe: the report is sent regardless.
    ///
    /// # Errors
    /// [`Error::Refused`] if the report is refused; [`Error::Unavailable`] if it is not acknowledged in time.
    pub(crate) async fn acknowledged(&self) -> Result<()> {
        let (step, mut acknowledged) = (self.pending.borrow().step, self.acknowledged.clone());
        let timed_out =
            || Error::Unavailable("timed out reporting the config status; retrying in the background".into());
        match timeout(WRITE_WITHIN, acknowledged.wait_for(|acknowledged| acknowledged.step >= step)).await {
            Ok(Ok(acknowledged)) => acknowledged.refused.clone().map_or(Ok(()), |refusal| Err(refusal.into())),
            Ok(Err(_)) => Err(Error::shut_down()),
            Err(_) => Err(timed_out()),
        }
    }

    /// Stops reporting, and waits up to 10 s for the session to close. Cancel safe.
    pub(crate) async fn close(self) {
        drop(self.pending);
        self.task.await.ok();
    }
}

/// Sends one report for a watch that cannot start. The monitor shows it until its session expires.
pub(crate) async fn report_once(client: &Client, name: &str, report: ProgramReport) -> Result<()> {
    let session = open(client, name).await?;
    client.write(Command::ReportProgram { session, step: 1, report }).await.map(drop)
}

async fn open(client: &Client, name: &str) -> Result<SessionId> {
    let ttl_ms = PROGRAM_TTL.as_millis() as u64;
    match client.write(Command::OpenSession { name: name.to_owned(), ttl_ms }).await? {
        Reply::Session(session) => Ok(session),
        other => {
            Err(Error::Failed { code: Code::MalformedMessage.into(), why: format!("unexpected response: {other:?}") })
        }
    }
}

/// Why reporting under a session ended.
enum Ended {
    /// The reporter was dropped or closed.
    Closed,
    /// The session is over.
    SessionEnded,
}

async fn keep_reporting(
    client: Client,
    name: String,
    mut pending: watch::Receiver<PendingReport>,
    acks: watch::Sender<ReportAck>,
) {
    let closing = client.closing();
    let _reporting = client.work_guard();
    let mut last_warning = LastWarning::default();
    loop {
        // Rule R1: validity counts from before the request is sent.
        let sent = Moment::now();
        let opened = tokio::select! {
            opened = open(&client, &name) => opened,
            _ = closing.run_until_cancelled(closed(&mut pending)) => return,
        };

        match opened {
            Ok(session) => {
                last_warning = LastWarning::default();
                let keepalive = Keeper::start(client.clone(), session, PROGRAM_TTL, sent);
                let ended =
                    closing.run_until_cancelled(report_in_session(&client, &keepalive, &mut pending, &acks)).await;
                if matches!(ended, None | Some(Ended::Closed)) {
                    drop(keepalive);
                    client.write(Command::EndSession { session }).await.ok();
                    return;
                }
                debug!(%session, "config watch session ended; opening a new one");
            }
            Err(error) => {
                if error.is_retryable() || !last_warning.update(&error) {
                    debug!(%error, "failed to open a session for config status reports; retrying");
                } else {
                    warn!(%error, "failed to open a session for config status reports; retrying");
                }
                tokio::select! {
                    () = sleep(CONFIG_RETRY.1) => {}
                    _ = closing.run_until_cancelled(closed(&mut pending)) => return,
                }
            }
        }
    }
}

/// Waits until the reporter is dropped or closed.
async fn closed(pending: &mut watch::Receiver<PendingReport>) {
    while pending.changed().await.is_ok() {}
}

/// Sends reports for the duration of one session.
async fn report_in_session(
    client: &Client,
    keepalive: &Keeper,
    pending: &mut watch::Receiver<PendingReport>,
    acks: &watch::Sender<ReportAck>,
) -> Ended {
    let (session, mut status) = (keepalive.session(), keepalive.session_status());
    loop {
        let PendingReport { step, report } = pending.borrow_and_update().clone();
        match client.write(Command::ReportProgram { session, step, report }).await {
            Ok(_) => drop(acks.send_replace(ReportAck { step, refused: None })),
            Err(Error::Refused(Refusal::NoSession { .. })) => return Ended::SessionEnded,
            Err(Error::Refused(refusal)) => {
                // Waits for the next report. Each retry of this one would cost a log entry and be refused again.
                debug!(%session, %refusal, "config status report was rejected");
                acks.send_replace(ReportAck { step, refused: Some(refusal) });
            }
            Err(error) => {
                debug!(%session, %error, "failed to send a config status report");
                if pending.has_changed().is_err() {
                    return Ended::Closed;
                }
                sleep(CONFIG_RETRY.0).await;
                continue;
            }
        }

        tokio::select! {
            changed = pending.changed() => if changed.is_err() { return Ended::Closed },
            _ = status.wait_for(|status| status.over) => return Ended::SessionEnded,
        }
    }
}
