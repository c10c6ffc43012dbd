//! Reports a program's config status to the monitor, in the background and under its own session.
//!
//! Invariants:
//! - The monitor ends up showing the latest report, however long an outage lasts.
//! - A session that ends is replaced. A closed watch disappears from the monitor.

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

/// Says how far a program is, until it is dropped.
pub(crate) struct Reporter {
    said: watch::Sender<PendingReport>,
    heard: watch::Receiver<ReportAck>,
    task: JoinHandle<()>,
}

impl Reporter {
    /// Starts to say it.
    pub(crate) fn start(client: Client, name: String, report: ProgramReport) -> Self {
        let (said, to_say) = watch::channel(PendingReport { step: 1, report });
        let (tell, heard) = watch::channel(ReportAck { step: 0, refused: None });
        let task = tokio::spawn(keep_saying(client, name, to_say, tell));
        Self { said, heard, task }
    }

    /// Says this from now on: if it is something else, or `again`.
    pub(crate) fn say(&self, report: ProgramReport, again: bool) {
        self.said.send_if_modified(|said| {
            let is_new = again || said.report != report;
            if is_new {
                *said = PendingReport { step: said.step + 1, report };
            }
            is_new
        });
    }

    /// Waits until the cluster has heard what was said last. Cancel safe: it is said whether or not somebody waits.
    ///
    /// # Errors
    /// [`Error::Refused`] if it is not heard; [`Error::Unavailable`] if it is not heard yet.
    pub(crate) async fn heard(&self) -> Result<()> {
        let (step, mut heard) = (self.said.borrow().step, self.heard.clone());
        let late = || Error::Unavailable("timed out reporting the config status; retrying in the background".into());
        match timeout(WRITE_WITHIN, heard.wait_for(|heard| heard.step >= step)).await {
            Ok(Ok(heard)) => heard.refused.clone().map_or(Ok(()), |refusal| Err(refusal.into())),
            Ok(Err(_)) => Err(Error::shut_down()),
            Err(_) => Err(late()),
        }
    }

    /// Says no more, and waits until the cluster knows, for ten seconds at most. Cancel safe.
    pub(crate) async fn close(self) {
        drop(self.said);
        self.task.await.ok();
    }
}

/// Says something once, for a program that cannot go on: it is shown until the session has run out.
pub(crate) async fn leave_word(client: &Client, name: &str, report: ProgramReport) -> Result<()> {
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

/// Why nothing more is said under a session.
enum Ended {
    /// Nobody is there any more who would say something.
    Gone,
    /// The session is over.
    Over,
}

async fn keep_saying(
    client: Client,
    name: String,
    mut said: watch::Receiver<PendingReport>,
    tell: watch::Sender<ReportAck>,
) {
    let (closing, _reporting) = (client.closing(), client.work_guard());
    loop {
        let sent = Moment::now();
        let opened = tokio::select! {
            opened = open(&client, &name) => opened,
            _ = closing.run_until_cancelled(gone(&mut said)) => return,
        };
        match opened {
            Ok(session) => {
                let keeper = Keeper::start(client.clone(), session, PROGRAM_TTL, sent);
                let ended = closing.run_until_cancelled(under(&client, &keeper, &mut said, &tell)).await;
                if matches!(ended, None | Some(Ended::Gone)) {
                    drop(keeper);
                    client.write(Command::EndSession { session }).await.ok();
                    return;
                }
                debug!(%session, "config watch session ended; opening a new one");
            }
            Err(error) => {
                warn!(%error, "failed to open a session for config status reports; retrying");
                tokio::select! {
                    () = sleep(CONFIG_RETRY.1) => {}
                    _ = closing.run_until_cancelled(gone(&mut said)) => return,
                }
            }
        }
    }
}

/// Waits until nobody is there any more who would say something.
async fn gone(said: &mut watch::Receiver<PendingReport>) {
    while said.changed().await.is_ok() {}
}

/// Says what is to be said under one session.
async fn under(
    client: &Client,
    keeper: &Keeper,
    said: &mut watch::Receiver<PendingReport>,
    tell: &watch::Sender<ReportAck>,
) -> Ended {
    let (session, mut standing) = (keeper.session(), keeper.standing());
    loop {
        let PendingReport { step, report } = said.borrow_and_update().clone();
        match client.write(Command::ReportProgram { session, step, report }).await {
            Ok(_) => drop(tell.send_replace(ReportAck { step, refused: None })),
            Err(Error::Refused(Refusal::NoSession { .. })) => return Ended::Over,
            Err(Error::Refused(refusal)) => {
                // Said again it would be refused again, each time with an entry of the log: the next word is awaited.
                debug!(%session, %refusal, "config status report was rejected");
                tell.send_replace(ReportAck { step, refused: Some(refusal) });
            }
            Err(error) => {
                debug!(%session, %error, "failed to send a config status report");
                if said.has_changed().is_err() {
                    return Ended::Gone;
                }
                sleep(CONFIG_RETRY.0).await;
                continue;
            }
        }
        tokio::select! {
            changed = said.changed() => if changed.is_err() { return Ended::Gone },
            _ = standing.wait_for(|standing| standing.over) => return Ended::Over,
        }
    }
}
