//! A lease that this program holds.
//!
//! Must stay true: [`Lease::lost`] fires a stop budget before anybody else can get the lease, whether or not the
//! network answers; [`Lease::check`] reads the clock each time, because a timer that fires late is no check. What no
//! library can promise is that a machine is not paused between a check and the act it guards: the fencing token is
//! for that, and whoever is acted upon must look at it. A loss is final, and every method reports it alike.

mod tenure;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use leaseward_state::{Command, FencingToken, LeaseName, SessionId};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use self::tenure::Tenure;
use crate::client::Client;
use crate::error::{LeaseLost, LostReason, Result};
use crate::keeper::{Keeper, Standing};

/// A lease, renewed in the background while it lives. Dropping it gives it back as well as it can.
#[must_use = "a lease is given back when it is dropped"]
#[derive(Debug)]
pub struct Lease {
    inner: Arc<Inner>,
}

struct Inner {
    client: Client,
    keeper: Keeper,
    tenure: Arc<Tenure>,
    released: std::sync::atomic::AtomicBool,
    /// Where it is given back, wherever it is dropped.
    runtime: Handle,
}

impl std::fmt::Debug for Inner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Lease")
            .field("lease", &self.tenure.lease)
            .field("token", &self.tenure.token)
            .finish_non_exhaustive()
    }
}

impl Lease {
    pub(crate) fn new(
        client: Client,
        keeper: Keeper,
        lease: LeaseName,
        token: FencingToken,
        stop_budget: Duration,
    ) -> Self {
        let tenure = Tenure::start(&keeper, lease, token, stop_budget);
        Self { inner: Arc::new(Inner { client, keeper, tenure, released: false.into(), runtime: Handle::current() }) }
    }

    /// Returns the fencing token: send it along with every effect.
    #[must_use]
    pub fn token(&self) -> FencingToken {
        self.inner.tenure.token
    }

    /// Returns the name.
    #[must_use]
    pub fn name(&self) -> &LeaseName {
        &self.inner.tenure.lease
    }

    /// Returns the session that keeps it.
    #[must_use]
    pub fn session(&self) -> SessionId {
        self.inner.keeper.session()
    }

    /// Returns what is known of its session, as it goes on: for those who pass the deadline on.
    #[must_use]
    pub fn standing(&self) -> watch::Receiver<Standing> {
        self.inner.keeper.standing()
    }

    /// Returns how long it may still be believed if no further renewal is answered; zero once it is lost.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        self.inner.tenure.check().unwrap_or_default()
    }

    /// Returns whether the lease is held at this moment. Reads the clock; cheap enough for a hot loop.
    ///
    /// # Errors
    /// [`LeaseLost`], from the moment at which [`Lease::lost`] fires.
    pub fn check(&self) -> Result<(), LeaseLost> {
        self.inner.tenure.check().map(drop)
    }

    /// Returns a token that is cancelled when [`Lease::lost`] would fire, or when the runtime that acquired the lease
    /// shuts down. Code that blocks that runtime must call [`Lease::check`] instead.
    #[must_use]
    pub fn cancelled(&self) -> CancellationToken {
        self.check().ok();
        self.inner.tenure.cancelled.clone()
    }

    /// Waits until the lease is lost, or its stop budget is all that is left. It is not renewed after that.
    /// Cancel safe.
    pub async fn lost(&self) -> LeaseLost {
        self.inner.tenure.until_lost().await
    }

    /// Runs `work` for as long as the lease is held; drops it when the lease is lost.
    ///
    /// # Errors
    /// [`LeaseLost`] if the lease was lost before the work ended, also if the work blocked and could not be dropped.
    pub async fn hold<F: Future>(&self, work: F) -> Result<F::Output, LeaseLost> {
        tokio::select! {
            biased;
            lost = self.lost() => Err(lost),
            done = work => self.check().map(|()| done),
        }
    }

    /// Gives the lease back: the next one gets it at once.
    ///
    /// # Errors
    /// [`crate::Error`] if the cluster does not answer; it is tried once more then, and the lease ends with its session at the latest.
    pub async fn release(self) -> Result<()> {
        let inner = &self.inner;
        inner.tenure.end(LostReason::Released);
        inner.client.write(Command::EndSession { session: inner.keeper.session() }).await?;
        inner.released.store(true, std::sync::atomic::Ordering::Relaxed);
        Ok(())
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.tenure.end(LostReason::Released);
        if self.released.load(std::sync::atomic::Ordering::Relaxed) {
            return;
        }
        let (client, session) = (self.client.clone(), self.keeper.session());
        self.runtime.spawn(async move { client.write(Command::EndSession { session }).await });
    }
}
