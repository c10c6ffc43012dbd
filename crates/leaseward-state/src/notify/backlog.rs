//! Queues notifications.
//!
//! Invariants:
//! - A full backlog drops the oldest notification of its most frequent kind, so a failing timer cannot displace a
//!   failover. The newest is never dropped, so a later delivery reports every drop.
//! - Queueing never scans a backlog, because it is part of a failover.

use std::sync::Arc;

use super::Receivers;
use super::notification::{EventKind, Notification};
use crate::limits::BACKLOG_MAX;
use crate::name::ReceiverName;
use crate::state::State;

/// Queues a notification for each receiver that wants it.
pub(crate) fn notify(state: &mut State, notification: Notification) {
    if !state.receivers.all.is_empty() {
        let notification = stamp(state, notification);
        enqueue(state, &notification);
    }
}

/// Gives a notification its time and its ID.
pub(super) fn stamp(state: &mut State, notification: Notification) -> Arc<Notification> {
    state.receivers.serial.edit().last += 1;
    let (at, revision, serial) = (state.now(), state.revision(), state.receivers.serial.last);
    Arc::new(Notification { at, revision, serial, ..notification })
}

pub(super) fn enqueue(state: &mut State, notification: &Arc<Notification>) {
    let subscribers = state.receivers.specs.iter().filter(|(name, spec)| spec.receives(name, notification));
    let names: Vec<_> = subscribers.map(|(name, _)| name.clone()).collect();
    names.iter().for_each(|name| state.receivers.push(name, Arc::clone(notification)));
}

impl Receivers {
    pub(super) fn oldest(&self, name: &ReceiverName, kind: EventKind, after: u64) -> Option<(u64, &Arc<Notification>)> {
        let mut entries = self.backlog.range((name.clone(), kind, after + 1)..(name.clone(), kind, u64::MAX));
        entries.next().map(|((_, _, number), notification)| (*number, notification))
    }

    pub(super) fn push(&mut self, name: &ReceiverName, notification: Arc<Notification>) {
        let Some(receiver) = self.all.get_mut(name).map(Arc::make_mut) else { return };
        receiver.queued += 1;
        *receiver.waiting.entry(notification.kind).or_default() += 1;
        self.backlog.insert((name.clone(), notification.kind, receiver.queued), notification);
        if receiver.pending() > BACKLOG_MAX
            && let Some((&kind, _)) = receiver.waiting.iter().max_by_key(|(_, count)| **count)
        {
            self.pop(name, kind);
        }
    }

    /// Removes the oldest notification of a kind.
    pub(super) fn pop(&mut self, name: &ReceiverName, kind: EventKind) {
        let Some((number, _)) = self.oldest(name, kind, 0) else { return };
        let Some(receiver) = self.all.get_mut(name).map(Arc::make_mut) else { return };
        self.backlog.remove(&(name.clone(), kind, number));
        receiver.waiting.entry(kind).and_modify(|count| *count -= 1);
        receiver.waiting.retain(|_, count| *count > 0);
    }
}
