//! Gives a resumed session the TTL of the new settings, so that a change of the TTL stops no server.
//!
//! Invariants:
//! - The agent relies on the shorter of the two TTLs until the cluster has committed the longer one.
//! - A shorter TTL is saved before it is requested, and a longer one after it is committed.
//! - The cluster shortens the TTL only after every deadline that the old one gave has passed.

use std::time::Duration;

use leaseward_machine::BootInstant;
use leaseward_state::MachineName;
use leaseward_state::machine::MachineCommand;
use tokio::time::sleep;
use tracing::{debug, info, warn};

use super::resume::{SavedSession, SessionFile};
use crate::client::Client;
use crate::client::keepalive::Keeper;
use crate::client::negotiate::is_temporary;
use crate::limits::CLOCK_RATE_ERROR;

/// The pause after a failed attempt.
const RETRY_AFTER: Duration = Duration::from_secs(2);

/// A resumed session, with the TTL that it should have.
pub(crate) struct TtlChange<'a> {
    pub(crate) client: &'a Client,
    pub(crate) machine: &'a MachineName,
    /// Started with [`SavedSession::safe_ttl`], after the previous agent had exited.
    pub(crate) keepalive: &'a Keeper,
    pub(crate) file: &'a SessionFile,
    pub(crate) target: Duration,
}

impl TtlChange<'_> {
    /// Returns when the session has the wanted TTL, or when the cluster has refused it. Cancel safe.
    pub(crate) async fn run(self, saved: &SavedSession) {
        let (began, ttl_ms) = (BootInstant::now(), self.target.as_millis() as u64);
        if saved.ttl_ms == ttl_ms && saved.opened_ttl_ms.is_none() {
            return;
        }

        let mut is_logged = false;
        loop {
            let pause = match self.request(saved, began).await {
                Ok(current) if current == ttl_ms => break,
                Ok(current) => Duration::from_millis(current).saturating_sub(waited(began)) + RETRY_AFTER / 20,
                Err((why, is_final)) => {
                    if is_final || !std::mem::replace(&mut is_logged, true) {
                        warn!(why, "cannot change the session's TTL; this machine relies on the shorter one meanwhile");
                    }
                    if is_final {
                        return;
                    }
                    RETRY_AFTER
                }
            };
            sleep(pause).await;
        }

        self.keepalive.raise_ttl(self.target);
        if saved.ttl_ms != ttl_ms {
            info!(from_ms = saved.ttl_ms, to_ms = ttl_ms, "changed the session's TTL");
        }
        if let Err(error) = self.file.update(self.keepalive.session(), move |saved| saved.ttl_ms = ttl_ms).await {
            debug!(%error, "failed to persist the session's TTL");
        }
    }

    /// Returns the session's TTL in milliseconds, or else the reason and whether a retry is pointless.
    async fn request(&self, saved: &SavedSession, began: BootInstant) -> Result<u64, (String, bool)> {
        let (session, ttl_ms, opened) =
            (self.keepalive.session(), self.target.as_millis() as u64, saved.opened_ttl_ms());
        let record = move |saved: &mut SavedSession| {
            (saved.ttl_ms, saved.opened_ttl_ms) = (saved.ttl_ms.min(ttl_ms), Some(opened));
        };
        self.file.update(session, record).await.map_err(|error| (format!("cannot persist it: {error}"), false))?;

        let (machine, sequence, waited_ms) = (self.machine.clone(), began.0, waited(began).as_millis() as u64);
        let command = MachineCommand::SetTtl { machine, session, sequence, ttl_ms, waited_ms };
        match self.client.sharing().write(command.into()).await {
            Ok(reply) => reply.ttl_ms().ok_or_else(|| (format!("unexpected response: {reply:?}"), true)),
            Err(error) => Err((error.to_string(), !is_temporary(&error))),
        }
    }
}

/// Returns a lower bound for the time that has passed on any machine's clock.
fn waited(since: BootInstant) -> Duration {
    BootInstant::now().saturating_since(since).div_f64(1.0 + 2.0 * CLOCK_RATE_ERROR)
}
