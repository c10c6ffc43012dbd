//! The one place that decides whether a lease is still held.
//!
//! Invariant: the first observer of a loss records it, stops the renewals and cancels the token. Every later observer
//! gets the same reason, whatever the cluster or the clock says by then.

use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use leaseward_raft_proto::net::wire::{Renewal, Renewed};
use leaseward_state::{Code, FencingToken, LeaseName, SessionId};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::mailbox::Mailbox;
use crate::client::clock::Moment;
use crate::client::keepalive::SessionStatus;
use crate::client::recheck::{CHECK_INTERVAL, sleep_unless};
use crate::error::{LeaseLost, LostReason};
use crate::limits::RENEWALS_PER_TTL;

/// The validated durations of a request.
#[derive(Debug, Clone, Copy)]
pub(in crate::client) struct Timing {
    pub(in crate::client) ttl: Duration,
    pub(in crate::client) stop_budget: Duration,
    pub(in crate::client) stall_limit: Duration,
}

pub(super) struct LeaseHold {
    /// Unique within the renewer. A session ID can repeat in a restored cluster.
    pub(super) id: u64,
    pub(super) lease: LeaseName,
    pub(super) token: FencingToken,
    pub(super) session: SessionId,
    pub(super) timing: Timing,
    pub(super) cancelled: CancellationToken,
    pub(super) renewer: Arc<Mailbox<Self>>,
    state: Mutex<State>,
    lost: OnceLock<LostReason>,
}

struct State {
    status: SessionStatus,
    /// What an expiry reports: the last refusal since the last renewal, if there was one.
    on_expiry: LostReason,
    /// Exists from the first subscription until the loss.
    publish: Option<watch::Sender<SessionStatus>>,
}

impl LeaseHold {
    pub(super) fn new(
        renewer: Arc<Mailbox<Self>>,
        lease: LeaseName,
        token: FencingToken,
        session: SessionId,
        status: SessionStatus,
        timing: Timing,
    ) -> Arc<Self> {
        Arc::new(Self {
            id: renewer.next_id(),
            lease,
            token,
            session,
            timing,
            cancelled: renewer.host.gone.child_token(),
            renewer,
            state: Mutex::new(State { status, on_expiry: LostReason::Expired, publish: None }),
            lost: OnceLock::new(),
        })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("the lock is not poisoned")
    }

    /// Returns the remaining validity, which is longer than the stop budget.
    pub(super) fn check(self: &Arc<Self>) -> Result<Duration, LeaseLost> {
        self.evaluate(Moment::now).map_err(|reason| self.loss(self.end(reason)))
    }

    /// Calls `now` under the lock, so that a wait for the lock counts as elapsed time.
    fn evaluate(&self, now: impl FnOnce() -> Moment) -> Result<Duration, LostReason> {
        if let Some(reason) = self.lost.get() {
            return Err(*reason);
        }
        // The runtime that acquired the lease has shut down.
        if self.cancelled.is_cancelled() {
            return Err(LostReason::Expired);
        }
        let mut state = self.state();
        let (status, now) = (&mut state.status, now());
        // Until a renewal reports on the leases, the grant itself is the latest information.
        let is_reported = status.renewals > 0 && status.held_revision >= self.token.revision();
        if status.over || is_reported && status.held.get(&self.lease) != Some(&self.token) {
            return Err(LostReason::Revoked);
        }
        if status.validity.has_stepped(&now) {
            status.validity.check_step(&self.renewer.clock_checked());
        }
        let left = status.validity.remaining_at(&now);
        if left > self.timing.stop_budget { Ok(left) } else { Err(state.on_expiry) }
    }

    /// Records the loss, unless one is recorded. The session is left to expire, so the holder keeps its stop budget.
    pub(super) fn end(self: &Arc<Self>, reason: LostReason) -> LostReason {
        if self.lost.set(reason).is_ok() {
            self.state().publish = None;
            self.renewer.changed(self);
        }
        self.cancelled.cancel();
        *self.lost.get_or_init(|| reason)
    }

    pub(super) fn loss(&self, reason: LostReason) -> LeaseLost {
        LeaseLost { lease: self.lease.clone(), token: self.token, reason }
    }

    /// The renewer signals a loss. The timer here keeps the deadline even if the program blocks the renewer's thread.
    pub(super) async fn until_lost(self: &Arc<Self>) -> LeaseLost {
        loop {
            let left = match self.check() {
                Ok(left) => left.saturating_sub(self.timing.stop_budget),
                Err(lost) => return lost,
            };
            let is_signalled = self.renewer.uses_renewal_thread() || self.renewer.is_of_current_runtime();
            let wait = if is_signalled { left } else { left.min(CHECK_INTERVAL) };
            self.cancelled.run_until_cancelled(sleep_unless(wait, || self.evaluate(Moment::now).is_err())).await;
        }
    }

    pub(super) fn subscribe(self: &Arc<Self>) -> watch::Receiver<SessionStatus> {
        let mut state = self.state();
        if let Some(publish) = &state.publish {
            return publish.subscribe();
        }
        if self.lost.get().is_some() {
            return watch::channel(state.status.clone()).1;
        }
        state.status.validity.check_step(&self.renewer.clock_checked());
        let (publish, status) = watch::channel(state.status.clone());
        state.publish = Some(publish);
        drop(state);
        self.renewer.changed(self);
        status
    }

    pub(super) fn was_renewed(&self) -> bool {
        self.state().status.renewals > 0
    }

    pub(super) fn is_subscribed(&self) -> bool {
        self.state().publish.is_some()
    }

    /// Defers a step of the wall clock that comes after `checked`, for subscribers too.
    pub(super) fn defer_step(&self, checked: &Moment) {
        self.modify(false, |status| {
            status.validity.check_step(checked);
        });
    }

    /// Returns the next renewal, or `None` if the lease is lost.
    pub(super) fn renewal(&self) -> Option<Renewal> {
        self.lost.get().is_none().then(|| Renewal { session: self.session, known: self.state().status.held_revision })
    }

    /// Applies the response to a renewal that was sent at `sent`.
    pub(super) fn record(&self, sent: Moment, renewed: Renewed) {
        if self.lost.get().is_none() {
            if renewed == Renewed::Over {
                warn!(session = %self.session, "the cluster reports that the session has ended");
            }
            self.state().on_expiry = LostReason::Expired;
            self.modify(true, |status| status.record(sent, renewed));
        }
    }

    /// Records that a renewal was refused.
    pub(super) fn record_refusal(&self, code: &str) {
        self.state().on_expiry = match Code::parse(code) {
            Some(Code::Unauthenticated) => LostReason::Unauthenticated,
            Some(code) => LostReason::Refused(code.as_str()),
            None => LostReason::Expired,
        };
    }

    /// Subscribers take a notification for a response.
    fn modify(&self, is_response: bool, change: impl FnOnce(&mut SessionStatus)) {
        let mut state = self.state();
        change(&mut state.status);
        let Some(publish) = state.publish.clone() else { return };
        let status = state.status.clone();
        // A subscriber may call `check` while it borrows the published status.
        drop(state);
        publish.send_if_modified(|published| {
            // A response on another thread may have overtaken this update.
            if (status.over, status.renewals) >= (published.over, published.renewals) {
                *published = status;
            }
            is_response
        });
    }

    pub(super) fn period(&self) -> Duration {
        self.timing.ttl / RENEWALS_PER_TTL
    }

    /// Returns the time from `now` until the next renewal is due.
    pub(super) fn renew_in(&self, now: &Moment) -> Duration {
        let validity = self.state().status.validity;
        if validity.has_stepped(now) {
            return Duration::ZERO;
        }
        validity.confirmed_at(now).saturating_sub(self.timing.ttl - self.period())
    }

    /// Returns the time from `now` until the lease can be lost, which is never zero. Records a loss and returns `None`.
    pub(super) fn check_in(self: &Arc<Self>, now: &Moment) -> Option<Duration> {
        let left = self.evaluate(|| *now).map_err(|reason| self.end(reason)).ok()?;
        let confirmed = self.state().status.validity.confirmed_at(now);
        let budget = self.timing.stop_budget;
        // Without confirmed time, the lease lasts only while a step is deferred.
        Some(if confirmed > budget { confirmed - budget } else { CHECK_INTERVAL.min(left - budget) })
    }
}
