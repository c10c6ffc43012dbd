//! A lease held by this program.
//!
//! Invariants:
//! - [`Lease::lost`] completes one stop budget before the lease can expire and be granted again, even if the network is
//!   down. A shutdown is a release by the holder, and shortens a default budget to 1 s.
//! - [`Lease::check`] reads the clock on every call, because timers can fire late.
//! - A loss is final, and every method reports it consistently.
//!
//! A machine can pause between a check and the action that it guards. No library can prevent that, so the protected
//! resource must check the fencing token.

mod hold;
mod mailbox;
pub(super) mod renewer;
mod schedule;
#[cfg(test)]
mod tests;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use leaseward_os::spawn_on;
use leaseward_state::{Command, FencingToken, LeaseName, SessionId};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use self::hold::LeaseHold;
pub(super) use self::hold::Timing;
use crate::client::Client;
use crate::client::keepalive::SessionStatus;
use crate::client::lifecycle::LeaseRegistration;
use crate::error::{LeaseLost, LostReason, Result};

/// An exclusive lease, renewed on the library's own thread. Acquire one through [`crate::Cluster::lease`].
///
/// Dropping it releases the lease in the background, on a best-effort basis. Call [`Lease::release`] before exiting, or
/// the next holder may have to wait for the TTL.
#[must_use = "a lease is released when it is dropped"]
#[derive(Debug)]
pub struct Lease {
    inner: Arc<Inner>,
    /// Whether another handle decides when to release the lease.
    is_lent: bool,
}

struct Inner {
    client: Client,
    hold: Arc<LeaseHold>,
    registration: LeaseRegistration,
    released: std::sync::atomic::AtomicBool,
}

impl std::fmt::Debug for Inner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Lease")
            .field("lease", &self.hold.lease)
            .field("token", &self.hold.token)
            .finish_non_exhaustive()
    }
}

impl Lease {
    pub(super) fn new(
        client: Client,
        lease: LeaseName,
        token: FencingToken,
        session: SessionId,
        status: SessionStatus,
        timing: Timing,
        chosen_budget: Option<Duration>,
    ) -> Self {
        let hold =
            LeaseHold::new(client.shared.renewers.current(timing.stall_limit), lease, token, session, status, timing);
        let ended = Arc::clone(&hold);
        let registration = client.register_lease(session, timing.ttl, chosen_budget, move || {
            ended.end(LostReason::ShutDown);
        });
        renewer::add(&client, &hold);
        let inner = Arc::new(Inner { client, hold, registration, released: false.into() });
        Self { inner, is_lent: false }
    }

    /// Returns a second handle, whose `release` only signals the loss. A drop releases only with the last handle.
    pub(crate) fn lend(&self) -> Self {
        Self { inner: Arc::clone(&self.inner), is_lent: true }
    }

    /// Signals the loss to every handle and stops the renewals, without informing the cluster.
    pub(crate) fn resign(&self) -> LeaseLost {
        self.inner.hold.loss(self.inner.hold.end(LostReason::Released))
    }

    pub(crate) fn stop_budget(&self) -> Duration {
        self.inner.hold.timing.stop_budget
    }

    /// Returns the fencing token. Send it with every write, so that the protected resource can reject earlier holders.
    #[must_use]
    pub fn token(&self) -> FencingToken {
        self.inner.hold.token
    }

    /// Returns the name of the lease.
    #[must_use]
    pub fn name(&self) -> &LeaseName {
        &self.inner.hold.lease
    }

    /// Returns the ID of the session that holds the lease.
    #[must_use]
    pub fn session(&self) -> SessionId {
        self.inner.hold.session
    }

    /// Subscribes to the session's status, for example to pass the deadline to another process.
    #[must_use]
    pub fn session_status(&self) -> watch::Receiver<SessionStatus> {
        self.inner.hold.subscribe()
    }

    /// Returns how long the lease stays valid without another renewal, including the stop budget. Returns zero once the
    /// lease is lost.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        self.inner.hold.check().unwrap_or_default()
    }

    /// Checks that the lease is still held. Reads the clock and sends no request, so it is cheap enough for a hot loop.
    ///
    /// # Errors
    /// [`LeaseLost`], from the moment at which [`Lease::lost`] would complete.
    pub fn check(&self) -> Result<(), LeaseLost> {
        self.inner.hold.check().map(drop)
    }

    /// Returns a token that is cancelled when [`Lease::lost`] would fire, or when the runtime that acquired the lease
    /// shuts down. Blocking code should call [`Lease::check`], which reads the clock. Cancelling the returned token
    /// affects neither the lease nor the tokens from other calls.
    #[must_use]
    pub fn cancelled(&self) -> CancellationToken {
        self.check().ok();
        self.inner.hold.cancelled.child_token()
    }

    /// Waits until the lease is lost, or only its stop budget remains. The lease is not renewed after that. Cancel
    /// safe.
    pub async fn lost(&self) -> LeaseLost {
        self.inner.hold.until_lost().await
    }

    /// Runs `work` while the lease is held, and drops it if the lease is lost. Does not release the lease afterwards.
    ///
    /// # Errors
    /// [`LeaseLost`] if the lease was lost before `work` finished, even if `work` blocked and ran to completion.
    ///
    /// # Cancel safety
    /// Dropping the future drops `work`. The lease stays held.
    pub async fn hold<F: Future>(&self, work: F) -> Result<F::Output, LeaseLost> {
        let _running = self.inner.registration.work_guard();
        tokio::select! {
            biased;
            lost = self.lost() => Err(lost),
            done = work => self.check().map(|()| done),
        }
    }

    /// Releases the lease, so that the next waiter gets it immediately. Stop the protected work first.
    ///
    /// In [`Singleton::run`](crate::Singleton::run) it ends the term, and the lease is released once `run` has ended.
    ///
    /// # Errors
    /// As [`Client::write`]. The release is then retried once in the background; at the latest, the lease expires with
    /// its session.
    ///
    /// # Cancel safety
    /// Cancel safe: dropping the future drops the lease, which releases it in the background.
    pub async fn release(self) -> Result<()> {
        let inner = &self.inner;
        inner.hold.end(LostReason::Released);
        if self.is_lent {
            return Ok(());
        }
        inner.client.write(Command::EndSession { session: inner.hold.session }).await?;
        inner.released.store(true, std::sync::atomic::Ordering::Relaxed);
        Ok(())
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.hold.end(LostReason::Released);
        if self.released.load(std::sync::atomic::Ordering::Relaxed) {
            return;
        }
        let (client, session) = (self.client.clone(), self.hold.session);
        let releasing = client.work_guard();
        spawn_on(&self.hold.renewer.host.handle, async move {
            client.write(Command::EndSession { session }).await.ok();
            drop(releasing);
        });
    }
}
