//! Reads the receivers and their backlogs.

use std::sync::Arc;

use super::notification::{EventKind, Notification};
use super::quorum::QuorumLoss;
use super::spec::ReceiverSpec;
use super::{Ongoing, Receiver};
use crate::feature::QUORUM_LOSSES;
use crate::name::ReceiverName;
use crate::rules::SafetyRule;
use crate::state::State;

/// A notification on its way to one receiver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Delivery {
    /// The receiver.
    pub receiver: ReceiverName,
    /// The receiver's configuration.
    pub spec: Arc<ReceiverSpec>,
    /// The position among this receiver's notifications, from 1. A sample and a resent alert have 0.
    pub number: u64,
    /// How many notifications were dropped between the last delivered one and this one.
    pub dropped: u64,
    /// What happened.
    pub notification: Arc<Notification>,
}

impl State {
    /// Returns the receivers, by name.
    pub fn receivers(&self) -> impl Iterator<Item = (&ReceiverName, &Receiver)> {
        self.receivers.all.iter().map(|(name, receiver)| (name, &**receiver))
    }

    /// Returns the status of a receiver.
    #[must_use]
    pub fn receiver(&self, name: &ReceiverName) -> Option<&Receiver> {
        self.receivers.all.get(name).map(|receiver| &**receiver)
    }

    /// Returns the spec of a receiver, which only an administrator may see.
    #[must_use]
    pub fn receiver_spec(&self, name: &ReceiverName) -> Option<&Arc<ReceiverSpec>> {
        self.receivers.specs.get(name)
    }

    /// Returns the oldest notification in a receiver's backlog.
    #[must_use]
    pub fn next_delivery(&self, name: &ReceiverName) -> Option<Delivery> {
        delivery_after(self, name, 0)
    }

    /// Returns the problems of one kind that were announced and have not ended.
    pub fn ongoing_problems(&self, kind: EventKind) -> impl Iterator<Item = &Notification> {
        announced_problems(self).filter(move |notification| notification.kind == kind)
    }
}

/// Returns the oldest notification in a receiver's backlog whose number is greater than `after`.
#[must_use]
pub fn delivery_after(state: &State, name: &ReceiverName, after: u64) -> Option<Delivery> {
    let (receiver, spec) = (state.receiver(name)?, Arc::clone(state.receiver_spec(name)?));
    let oldest = receiver.waiting.keys().filter_map(|kind| state.receivers.oldest(name, *kind, after));
    let (number, notification) = oldest.min_by_key(|(number, _)| *number)?;
    let dropped = number.saturating_sub(receiver.cursor + 1);
    Some(Delivery { receiver: name.clone(), spec, number, dropped, notification: Arc::clone(notification) })
}

/// Returns the problems that were recorded and have not ended.
pub fn recorded_problems(state: &State) -> impl Iterator<Item = &Ongoing> {
    state.receivers.ongoing.values().map(|problem| &**problem)
}

/// Returns the notifications of the recorded problems that were announced.
pub fn announced_problems(state: &State) -> impl Iterator<Item = &Notification> {
    recorded_problems(state).filter(|problem| !problem.is_pending).map(|problem| &problem.notification)
}

/// Returns the recorded losses of the quorum, oldest first.
pub fn quorum_losses(state: &State) -> impl Iterator<Item = &QuorumLoss> {
    state.receivers.quorum_losses.values().map(|loss| &**loss)
}

/// Returns whether the state can record this loss, and has recorded none since it began.
#[must_use]
pub fn is_new_loss(state: &State, loss: &QuorumLoss) -> bool {
    let is_recorded = state.receivers.quorum_losses.keys().any(|recorded| *recorded > loss.after);
    state.feature_level() >= QUORUM_LOSSES && (!is_recorded || SafetyRule::QuorumLossOnce.is_disabled())
}
