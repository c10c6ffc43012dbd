//! The receiver of notifications. Each must first arrive right after its predecessor, and be the same when repeated.
//! The start and the end of a problem must alternate.

use std::collections::BTreeSet;
use std::sync::Arc;

use leaseward_state::notify::{Delivery, EventKind, Notification};

use super::Checker;
use crate::clocks::WorldTime;

#[derive(Default)]
pub(super) struct Inbox {
    is_down: bool,
    received: Vec<Arc<Notification>>,
    /// The problems that were announced, and have not ended.
    open: BTreeSet<String>,
}

impl Checker {
    pub(crate) fn set_receiver_down(&self, is_down: bool) {
        self.lock().inbox.is_down = is_down;
    }

    /// Returns whether the receiver accepts a delivery.
    pub(crate) fn receive(&self, now: WorldTime, delivery: &Delivery) -> bool {
        let (mut inner, Delivery { number, notification, .. }) = (self.lock(), delivery);
        let Inbox { is_down: false, received, open } = &mut inner.inbox else { return false };
        let is_new = received.iter().all(|earlier| earlier.id(0) != notification.id(0));
        let mut alternates = true;
        if is_new {
            received.push(Arc::clone(notification));
            alternates = match (notification.since, notification.first) {
                (None, _) => true,
                (_, None) => open.insert(notification.problem_id()),
                _ if notification.is_end() => open.remove(&notification.problem_id()),
                _ => open.contains(&notification.problem_id()),
            };
        }
        let is_in_place = received.get(*number as usize - 1) == Some(notification);
        drop(inner);
        self.count(if is_new { "notifications received" } else { "notifications repeated" });
        if !alternates {
            self.violated(now, &format!("the start or the end of {} was announced twice", notification.problem_id()));
        }
        if !is_in_place {
            self.violated(now, &format!("notification {number} has changed, or an earlier one never arrived"));
        }
        true
    }

    pub(crate) fn is_problem_open(&self, id: &str) -> bool {
        self.lock().inbox.open.contains(id)
    }

    pub(crate) fn received_quorum_losses(&self) -> usize {
        self.lock().inbox.received.iter().filter(|it| it.problem == "no_leader" && it.is_critical).count()
    }

    pub(crate) fn received(&self, kind: EventKind) -> usize {
        self.lock().inbox.received.iter().filter(|it| it.kind == kind).count()
    }
}
