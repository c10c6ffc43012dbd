//! Queues notifications. Other capabilities call this where their events say too little.
//!
//! Invariants:
//! - A full backlog drops the oldest notification of its most frequent kind, so a failing timer cannot displace a
//!   failover. The newest is never dropped, so a later delivery reports every drop.
//! - Queueing never scans a backlog, because it is part of a failover.

use std::sync::Arc;

use super::Receivers;
use super::notification::{EventKind, Notification};
use crate::limits::BACKLOG_MAX;
use crate::name::{MachineName, ReceiverName, ServerName};
use crate::server::Cause;
use crate::state::State;

/// Queues a notification for each receiver that wants it. Returns it with its ID, unless there is no receiver at all.
pub(crate) fn notify(state: &mut State, notification: Notification) -> Option<Arc<Notification>> {
    if state.receivers.all.is_empty() {
        return None;
    }
    state.receivers.serial.edit().last += 1;
    let (at, revision, serial) = (state.now(), state.revision(), state.receivers.serial.last);
    let notification = Arc::new(Notification { at, revision, serial, ..notification });
    let wanting = state.receivers.specs.iter().filter(|(_, spec)| spec.wants(notification.kind));
    let names: Vec<_> = wanting.map(|(name, _)| name.clone()).collect();
    names.iter().for_each(|name| state.receivers.push(name, Arc::clone(&notification)));
    Some(notification)
}

/// Announces that a server was assigned to another machine than its last one.
pub(crate) fn notify_move(state: &mut State, server: &ServerName, from: &MachineName, to: &MachineName, cause: Cause) {
    let failure = match cause {
        Cause::MachineLost => "machine_lost",
        Cause::MachineRestarted => "machine_restarted",
        Cause::Crashed => "crashed",
        Cause::NetworkLost => "network_lost",
        Cause::RolledBack => "rolled_back",
        Cause::Started if is_shut_down(state, from) => "machine_stopped",
        Cause::Started
        | Cause::Moved
        | Cause::Restarted
        | Cause::Drained
        | Cause::FailedBack
        | Cause::Grouped
        | Cause::Dependency => "",
    };
    let kind = if failure.is_empty() { EventKind::ServerMoved } else { EventKind::Failover };
    notify(
        state,
        Notification::new(kind, "server", server.as_str()).moved(from.as_str(), to.as_str()).because(failure),
    );
}

/// Returns whether a machine's agent is gone, or is handing over its servers, for which it declares no capacity.
pub(crate) fn is_shut_down(state: &State, machine: &MachineName) -> bool {
    state.machine(machine).is_some_and(|it| it.session.is_none() || it.profile.capacity == Some(0))
}

impl Receivers {
    pub(super) fn oldest(&self, name: &ReceiverName, kind: EventKind) -> Option<(u64, &Arc<Notification>)> {
        let mut of_kind = self.backlog.range((name.clone(), kind, 0)..(name.clone(), kind, u64::MAX));
        of_kind.next().map(|((_, _, number), notification)| (*number, notification))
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
        let Some((number, _)) = self.oldest(name, kind) else { return };
        let Some(receiver) = self.all.get_mut(name).map(Arc::make_mut) else { return };
        self.backlog.remove(&(name.clone(), kind, number));
        receiver.waiting.entry(kind).and_modify(|count| *count -= 1);
        receiver.waiting.retain(|_, count| *count > 0);
    }
}
