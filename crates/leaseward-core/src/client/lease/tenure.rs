//! The one place that decides whether a lease is still held.
//!
//! Invariant: the first observer of a loss records it, stops the renewals and cancels the token. Every later observer
//! gets the same reason, whatever the cluster or the clock says by then.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use leaseward_state::{FencingToken, LeaseName};
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio_util::sync::CancellationToken;

use crate::client::keepalive::{Keeper, SessionStatus};
use crate::client::recheck::until_recheck;
use crate::error::{LeaseLost, LostReason};

pub(super) struct Tenure {
    pub(super) lease: LeaseName,
    pub(super) token: FencingToken,
    pub(super) cancelled: CancellationToken,
    pub(super) stop_budget: Duration,
    standing: watch::Receiver<SessionStatus>,
    renewals: AbortHandle,
    lost: OnceLock<LostReason>,
}

/// Ends a tenure when its runtime drops the task that watches it: nothing renews the lease then.
struct Watcher(Arc<Tenure>);

impl Drop for Watcher {
    fn drop(&mut self) {
        self.0.end(LostReason::Expired);
    }
}

impl Tenure {
    pub(super) fn start(keeper: &Keeper, lease: LeaseName, token: FencingToken, stop_budget: Duration) -> Arc<Self> {
        let tenure = Arc::new(Self {
            lease,
            token,
            cancelled: CancellationToken::new(),
            stop_budget,
            standing: keeper.standing(),
            renewals: keeper.abort_handle(),
            lost: OnceLock::new(),
        });
        let watcher = Watcher(Arc::clone(&tenure));
        tokio::spawn(async move {
            watcher.0.until_lost().await;
            drop(watcher);
        });
        tenure
    }

    /// Returns the remaining validity, which is longer than the stop budget.
    pub(super) fn check(&self) -> Result<Duration, LeaseLost> {
        self.evaluate().map_err(|reason| self.end(reason))
    }

    fn evaluate(&self) -> Result<Duration, LostReason> {
        if let Some(reason) = self.lost.get() {
            return Err(*reason);
        }
        let is_renewed = self.standing.has_changed().is_ok();
        let standing = self.standing.borrow();
        // Until a renewal reports on the leases, the grant itself is the latest information.
        let is_reported = standing.renewals > 0 && standing.held_revision >= self.token.revision();
        if standing.over || is_reported && standing.held.get(&self.lease) != Some(&self.token) {
            return Err(LostReason::Revoked);
        }
        Some(standing.validity.remaining())
            .filter(|left| is_renewed && *left > self.stop_budget)
            .ok_or(LostReason::Expired)
    }

    /// Records the loss, unless one is recorded. The session is left to expire, so the holder keeps its stop budget.
    pub(super) fn end(&self, reason: LostReason) -> LeaseLost {
        let reason = *self.lost.get_or_init(|| reason);
        self.renewals.abort();
        self.cancelled.cancel();
        LeaseLost { lease: self.lease.clone(), token: self.token, reason }
    }

    pub(super) async fn until_lost(&self) -> LeaseLost {
        let mut standing = self.standing.clone();
        loop {
            standing.mark_unchanged();
            let left = match self.check() {
                Ok(left) => left.saturating_sub(self.stop_budget),
                Err(lost) => return lost,
            };
            tokio::select! {
                () = until_recheck(left, || self.evaluate().is_err()) => {}
                _ = standing.changed() => {}
            }
        }
    }
}
