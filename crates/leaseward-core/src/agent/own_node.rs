//! The agent's link to a voter in the same process, which may start later, fail and return.
//!
//! Invariant: the agent only saves work through this link. It never waits for the voter.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::sleep;

use crate::client::keepalive::SessionStatus;
use crate::content::Arrivals;
use crate::problems::quorum::{log_outage, outage_after};
use crate::voter::Voter;

/// A busy cluster must not wake the link for every entry.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// What an agent may use of its own voter. Clones share it.
#[derive(Clone, Default)]
pub struct OwnNode {
    blobs: Arc<Mutex<Option<Arrivals>>>,
    members_changed: Arc<Notify>,
}

impl OwnNode {
    /// Offers this voter until the future is dropped.
    pub async fn offer(&self, voter: &Voter) {
        *self.lock() = Some(voter.content().arrivals().clone());
        let _withdraw = Withdraw(self);
        let mut published = voter.replica().published();
        let mut last_change = published.borrow().applied.membership.at;
        while published.changed().await.is_ok() {
            let current = published.borrow_and_update().applied.membership.at;
            if std::mem::replace(&mut last_change, current) != current {
                self.members_changed.notify_one();
            }
            sleep(CHECK_INTERVAL).await;
        }
        std::future::pending::<()>().await;
    }

    pub(super) fn blobs(&self) -> Option<Arrivals> {
        self.lock().clone()
    }

    /// Waits for a renewal of the agent's session, and logs an outage unless the voter does.
    pub(super) async fn log_outage<T>(&self, ttl: Duration, renewal: impl Future<Output = T>) -> T {
        log_outage(renewal, || self.lock().is_none().then(|| outage_after(ttl))).await
    }

    /// Does the same for every renewal of a session.
    pub(super) async fn log_outages(self, ttl: Duration, mut session: watch::Receiver<SessionStatus>) {
        while self.log_outage(ttl, session.changed()).await.is_ok() && !session.borrow().over {}
    }

    pub(super) async fn members_changed(&self) {
        self.members_changed.notified().await;
    }

    fn lock(&self) -> MutexGuard<'_, Option<Arrivals>> {
        self.blobs.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

struct Withdraw<'a>(&'a OwnNode);

impl Drop for Withdraw<'_> {
    fn drop(&mut self) {
        *self.0.lock() = None;
    }
}
