//! Records the results of the leader's deliveries and tests.

use super::notification::shorten;
use super::receivers::edit_receiver;
use super::{DeliveryFailure, Receiver, TestResult};
use crate::name::ReceiverName;
use crate::rules::SafetyRule;
use crate::state::State;
use crate::token::Revision;

/// Records an attempt, or changes nothing and returns `None`.
pub(super) fn record_attempt(
    state: &mut State,
    name: &ReceiverName,
    modified: Revision,
    number: u64,
    error: Option<&str>,
) -> Option<()> {
    let next = state.next_delivery(name)?;
    let now = state.now();
    // A number below the next one was dropped during its attempt.
    state
        .receiver(name)
        .filter(|receiver| receiver.modified == modified && receiver.cursor < number && number <= next.number)?;

    let receiver = edit_receiver(state, name).ok()?;
    if let Some(error) = error.filter(|_| !SafetyRule::NotifyRetry.is_disabled()) {
        let since = receiver.failure.as_ref().map_or(now, |failure| failure.since);
        receiver.failure = Some(DeliveryFailure { since, error: shorten(error) });
        return Some(());
    }

    receiver.delivered += 1;
    (receiver.cursor, receiver.delivered_at, receiver.failure) = (number, Some(now), None);
    if number == next.number {
        state.receivers.pop(name, next.notification.kind);
    }
    Some(())
}

/// Drops the next notification, which the receiver has refused.
pub(super) fn record_refusal(state: &mut State, name: &ReceiverName, modified: Revision, number: u64) {
    let is_current = state.receiver(name).is_some_and(|receiver| receiver.modified == modified);
    if let Some(next) = state.next_delivery(name).filter(|next| is_current && next.number == number) {
        state.receivers.pop(name, next.notification.kind);
    }
}

pub(super) fn record_test(receiver: &mut Receiver, result: &TestResult) {
    receiver.test_requested.take_if(|requested| *requested <= result.requested);
    if receiver.test.as_ref().map_or(receiver.created, |last| last.requested) < result.requested {
        receiver.test = Some(TestResult { error: result.error.as_deref().map(shorten), ..result.clone() });
    }
}
