//! Withdraws a request for a lease when its caller stops waiting, at whatever point that happens.
//!
//! If the opening write has no response yet, a command without effect is sent under the same idempotency key. Either it
//! returns the stored reply, which names the session to end, or it uses up the key, and the opening is never applied.

use std::time::Duration;

use leaseward_os::spawn_on;
use leaseward_state::command::Acquire;
use leaseward_state::{Command, FencingToken, LeaseName, Reply, RequestKey, SessionId};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::millis;
use crate::client::Client;
use crate::client::negotiate::unexpected;
use crate::error::{Error, Result};
use crate::limits::{QUEUE_RETRY, WITHDRAWAL_RETRIED_MAX, WITHDRAWAL_TIMEOUT, WRITE_WITHIN};

#[derive(Clone, Copy)]
enum Stage {
    Sent(RequestKey),
    Open(SessionId),
}

/// What one attempt may have left in the cluster. Dropping it removes that in the background.
pub(super) struct Claim {
    client: Client,
    lease: LeaseName,
    ttl: Duration,
    stage: Option<Stage>,
    runtime: Handle,
}

impl Claim {
    pub(super) fn new(client: Client, lease: LeaseName, ttl: Duration) -> Self {
        Self { client, lease, ttl, stage: None, runtime: Handle::current() }
    }

    /// Opens the session and requests the lease. Returns the token too if the lease was free. Cancel safe.
    pub(super) async fn open(
        &mut self,
        name: String,
        acquire: Acquire,
        timeout: Duration,
    ) -> Result<(SessionId, Option<FencingToken>)> {
        let (key, command) =
            (self.client.next_key(), Command::AcquireOpening { name, ttl_ms: millis(self.ttl), acquire });
        self.stage = Some(Stage::Sent(key));
        let written = self.client.write_keyed(key, command, timeout).await;
        if !matches!(written, Err(Error::Unknown)) {
            self.stage = None;
        }
        let reply = written?.reply;
        let (session, token) = opened(&reply).ok_or_else(|| unexpected(&reply))?;
        self.stage = Some(Stage::Open(session));
        Ok((session, token))
    }

    /// Leaves the session alone: it has ended, or a lease owns it now.
    pub(super) fn settle(mut self) {
        self.stage = None;
    }

    /// Withdraws the request and waits briefly for that, because the caller may be about to exit.
    pub(super) async fn withdraw(mut self) {
        if let Some(task) = self.spawn_withdrawal() {
            self.client.within(WITHDRAWAL_TIMEOUT, task).await;
        }
    }

    fn spawn_withdrawal(&mut self) -> Option<JoinHandle<()>> {
        let stage = self.stage.take()?;
        let (client, lease, time_limit) =
            (self.client.clone(), self.lease.clone(), self.ttl.clamp(WRITE_WITHIN, WITHDRAWAL_RETRIED_MAX));
        let (closing, guard) = (client.closing(), client.work_guard());
        Some(spawn_on(&self.runtime, async move {
            let retries = async {
                while end_session(&client, &lease, stage).await.is_err_and(|error| error.is_retryable()) {
                    sleep(QUEUE_RETRY).await;
                }
            };
            tokio::select! {
                biased;
                _ = timeout(time_limit, retries) => {}
                () = async { closing.cancelled().await; sleep(WITHDRAWAL_TIMEOUT + client.allowance()).await } => {}
            }
            drop(guard);
        }))
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.spawn_withdrawal();
    }
}

async fn end_session(client: &Client, lease: &LeaseName, stage: Stage) -> Result<()> {
    let session = match stage {
        Stage::Open(session) => session,
        Stage::Sent(key) => {
            let no_op = Command::Withdraw { lease: lease.clone(), session: SessionId(0), holder: String::new() };
            let reply = client.write_keyed(key, no_op, WRITE_WITHIN).await?.reply;
            let Some((session, _)) = opened(&reply) else { return Ok(()) };
            session
        }
    };
    client.write(Command::EndSession { session }).await.map(drop)
}

fn opened(reply: &Reply) -> Option<(SessionId, Option<FencingToken>)> {
    let Reply::Atomic(replies) = reply else { return None };
    match replies.as_slice() {
        [Reply::Session(session), Reply::Granted { grant, .. }] => Some((*session, Some(grant.token))),
        [Reply::Session(session), _] => Some((*session, None)),
        _ => None,
    }
}
