//! Works through one receiver's backlog, and keeps its alerts firing.
//!
//! Invariants:
//! - A delivery is committed before the next one begins, so a new leader repeats at most that delivery and a later
//!   notification that overtook it.
//! - A notification is dropped only if the receiver refuses it right before and right after accepting a later one. A
//!   receiver that refuses everything therefore loses nothing.
//! - No request follows another sooner than its `Retry-After` allows.

use std::sync::Arc;
use std::time::Duration;

use leaseward_os::Backoff;
use leaseward_state::Revision;
use leaseward_state::notify::{Delivery, Format, NotifyCommand, ReceiverName, announced_problems, delivery_after};
use tokio::time::{Instant, sleep, timeout_at};
use tracing::{debug, info, warn};

use super::term::Leader;
use crate::limits::{
    ALERT_RESEND_INTERVAL, DELIVERY_ERROR_INTERVAL, DELIVERY_RETRY_MAX, DELIVERY_RETRY_MIN, REFUSALS_BEFORE_OVERTAKING,
};
use crate::webhook::DeliveryError;

const FIRST_RETRY: Backoff = Backoff::new(DELIVERY_RETRY_MIN, DELIVERY_RETRY_MAX);

/// The deliveries to one receiver, under one spec and in one term. The methods return `None` if the node stops.
pub(super) struct DeliveryWorker {
    leader: Leader,
    name: ReceiverName,
    /// The entry that defined the spec.
    modified: Revision,
    /// When a failure was last committed.
    recorded: Option<Instant>,
    /// The last later notification that was tried ahead of its turn, and whether it was accepted.
    overtaker: (u64, bool),
    /// How many alerts the current round of resending has covered.
    resent: usize,
}

impl DeliveryWorker {
    pub(super) fn new(leader: Leader, name: ReceiverName, modified: Revision) -> Self {
        Self { leader, name, modified, recorded: None, overtaker: (0, false), resent: 0 }
    }

    pub(super) async fn run(mut self) -> Option<()> {
        let (mut backoff, mut refusals, mut resend_at) = (FIRST_RETRY, 0, Instant::now() + ALERT_RESEND_INTERVAL);
        loop {
            let waiting = timeout_at(resend_at, self.leader.until(|state| state.next_delivery(&self.name))).await;
            // A successor may already have sent later notifications.
            if self.leader.replica.is_leaderless() {
                sleep(DELIVERY_RETRY_MIN).await;
                continue;
            }
            let Ok(delivery) = waiting else {
                resend_at = Instant::now() + self.resend_alert().await;
                continue;
            };

            let delivery = delivery?;
            let was_accepted = self.overtaker == (delivery.number, true);
            let mut outcome = if was_accepted { Ok(()) } else { (self.leader.send)(delivery.clone()).await };
            refusals = if is_refusal(&outcome) { refusals + 1 } else { 0 };
            if refusals >= REFUSALS_BEFORE_OVERTAKING && self.overtake(delivery.number, &mut outcome).await {
                // The receiver may have recovered just now. It then gets both again, in order.
                outcome = (self.leader.send)(delivery.clone()).await;
                if is_refusal(&outcome) {
                    self.drop_refused(&delivery).await?;
                    (backoff, refusals) = (FIRST_RETRY, 0);
                    continue;
                }
                self.overtaker = (0, false);
            }

            self.record(&delivery, outcome.as_ref().err()).await?;
            match outcome {
                Ok(()) => (backoff, refusals) = (FIRST_RETRY, 0),
                Err(failure) => {
                    sleep(backoff.fail().max(failure.retry_after)).await;
                }
            }
        }
    }

    /// Tries one of the notifications after `head`, each in turn, and returns whether the receiver accepted it.
    async fn overtake(&mut self, head: u64, outcome: &mut Result<(), DeliveryError>) -> bool {
        let later = {
            let state = self.leader.state();
            let after = |number| delivery_after(&state, &self.name, number);
            after(self.overtaker.0.max(head)).or_else(|| after(head))
        };
        let Some(later) = later else { return false };

        let number = later.number;
        let later_outcome = (self.leader.send)(later).await;
        if let (Err(head_failure), Err(later_failure)) = (outcome, &later_outcome) {
            head_failure.retry_after = later_failure.retry_after;
        }
        self.overtaker = (number, later_outcome.is_ok());
        later_outcome.is_ok()
    }

    async fn drop_refused(&self, delivery: &Delivery) -> Option<()> {
        let (event, object) = (delivery.notification.kind.as_str(), delivery.notification.object());
        warn!(receiver = %self.name, event, ?object, "dropped a notification that the receiver always refuses");
        let (name, modified, term) = (self.name.clone(), self.modified, self.leader.term);
        self.leader.commit(NotifyCommand::Refused { name, modified, number: delivery.number, term }).await
    }

    /// Commits an attempt's outcome: always for a success or a first failure, and at a limited rate for a new error.
    async fn record(&mut self, delivery: &Delivery, failure: Option<&DeliveryError>) -> Option<()> {
        let recorded = self.leader.state().receiver(&self.name).and_then(|receiver| receiver.failure.clone());
        let (name, error) = (self.name.clone(), failure.map(|failure| failure.why.clone()));
        let is_recent = self.recorded.is_some_and(|at| at.elapsed() < DELIVERY_ERROR_INTERVAL);
        match (&error, recorded) {
            (Some(error), Some(recorded)) if error.starts_with(&recorded.error) || is_recent => return Some(()),
            (Some(error), _) => warn!(receiver = %name, ?error, "cannot deliver a notification; retrying"),
            (None, _) if delivery.dropped > 0 => {
                warn!(receiver = %name, dropped = delivery.dropped, "earlier notifications were dropped");
            }
            (None, Some(_)) => info!(receiver = %name, "notifications are delivered again"),
            (None, None) => {}
        }

        let (modified, number, term) = (self.modified, delivery.number, self.leader.term);
        self.leader.commit(NotifyCommand::Attempted { name, modified, number, error, term }).await?;
        self.recorded = Some(Instant::now());
        Some(())
    }

    /// Resends one alert, because Alertmanager lets it expire, and forgets it in a restart. Returns the time until the
    /// next. The backlog is empty, so no alert follows its own end.
    async fn resend_alert(&mut self) -> Duration {
        let alert = {
            let (state, name) = (self.leader.state(), &self.name);
            let spec = state.receiver_spec(name).filter(|spec| spec.format == Format::Alertmanager);
            spec.and_then(|spec| {
                let alert = announced_problems(&state).filter(|alert| spec.receives(name, alert)).nth(self.resent)?;
                let (spec, notification) = (Arc::clone(spec), Arc::new(alert.clone()));
                Some(Delivery { receiver: name.clone(), spec, number: 0, dropped: 0, notification })
            })
        };
        let Some(alert) = alert else {
            self.resent = 0;
            return ALERT_RESEND_INTERVAL;
        };

        self.resent += 1;
        let Err(failure) = (self.leader.send)(alert).await else { return Duration::ZERO };
        debug!(receiver = %self.name, error = ?failure.why, "cannot resend an alert");
        sleep(failure.retry_after).await;
        if failure.is_refusal { Duration::ZERO } else { ALERT_RESEND_INTERVAL }
    }
}

fn is_refusal(outcome: &Result<(), DeliveryError>) -> bool {
    outcome.as_ref().is_err_and(|failure| failure.is_refusal)
}
