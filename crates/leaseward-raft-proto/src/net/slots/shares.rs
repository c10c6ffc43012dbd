//! Divides a port's connections between renewals and the work that can wait.
//!
//! Invariants:
//! - Deferrable connections leave a quarter of the port free, so a new connection can always send its first request.
//! - A connection that starts to renew restores that reserve by closing a deferrable one.
//! - Deferrable connections may always use a sixteenth of the port, so a publish ends however many sessions there are.

use super::{CANDIDATES_MAX, Slot, Slots, Table, lock};
use crate::limits::RECENTLY_USED;

/// What a connection carries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Traffic {
    /// Renewals, which are never refused.
    Renewals,
    /// Watches, content and other work that a client can retry later.
    Deferrable,
}

impl Traffic {
    /// Assigns a connection to this traffic. Returns false if there is no capacity, and the request must be refused.
    pub fn claim(self, slot: &Slot) -> bool {
        if lock(&slot.activity.usage).traffic == Some(self) {
            return true;
        }
        let mut table = lock(&slot.slots.table);
        let capacity = slot.slots.capacity;
        // The connection is protected, or already closing.
        let Some(activity) = table.remove(slot.id) else { return true };

        let renewing = table.renewing.len() + usize::from(self == Self::Renewals);
        let share = (capacity - capacity / 4).saturating_sub(renewing).max(capacity.div_ceil(16));
        let mut has_capacity = table.deferrable.len() + usize::from(self == Self::Deferrable) <= share;
        if !has_capacity {
            let oldest = table.deferrable.keys().next().copied().filter(|_| self == Self::Renewals);
            has_capacity = table.unused_deferrable().or(oldest).is_some_and(|id| table.evict(id));
        }

        lock(&activity.usage).traffic = has_capacity.then_some(self);
        match self {
            _ if !has_capacity => {
                table.warn_of_limit(capacity);
                // While it waits to retry, it must not outrank a new connection.
                lock(&activity.usage).was_used = false;
                table.unassigned.insert(slot.id, activity)
            }
            Self::Renewals => table.renewing.insert(slot.id, activity),
            Self::Deferrable => table.deferrable.insert(slot.id, activity),
        };
        has_capacity
    }
}

impl Table {
    /// Checks the next few deferrable connections, and returns one that has not been used recently.
    fn unused_deferrable(&mut self) -> Option<u64> {
        let round_robin = self.deferrable.range(self.cursor..).chain(self.deferrable.range(..self.cursor));
        for (id, activity) in round_robin.take(CANDIDATES_MAX) {
            self.cursor = id + 1;
            let usage = *lock(&activity.usage);
            if usage.requests == 0 && usage.last.elapsed() >= RECENTLY_USED {
                return Some(*id);
            }
        }
        None
    }
}

/// Returns the slots of a local socket: a sixth of those of a port with capacity for `max_connections`.
#[must_use]
pub fn local_slots(max_connections: usize) -> Slots {
    Slots::new(Slots::new(max_connections).capacity.div_ceil(6))
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use futures_util::FutureExt;

    use super::*;

    async fn open(slots: &Slots, traffic: Traffic, count: usize) -> Vec<Slot> {
        let mut all = Vec::new();
        for _ in 0..count {
            all.extend(slots.admit().await.filter(|slot| traffic.claim(slot)));
        }
        all
    }

    fn evicted(all: &[Slot]) -> usize {
        all.iter().filter(|slot| slot.run(pending::<()>()).now_or_never().is_some()).count()
    }

    #[tokio::test(start_paused = true)]
    async fn watches_leave_a_reserve_and_yield_to_renewals() {
        let slots = Slots::new(16);
        let watches = open(&slots, Traffic::Deferrable, 16).await;
        let _busy: Vec<_> = watches.iter().map(Slot::request).collect();
        let holders = open(&slots, Traffic::Renewals, 4).await;
        assert_eq!((watches.len(), holders.len(), evicted(&watches)), (12, 4, 4));
    }

    #[tokio::test(start_paused = true)]
    async fn transfers_keep_a_share_and_replace_only_one_another() {
        let slots = Slots::new(16);
        let holders = open(&slots, Traffic::Renewals, 14).await;
        let first = open(&slots, Traffic::Deferrable, 2).await;
        tokio::time::sleep(RECENTLY_USED).await;
        let second = open(&slots, Traffic::Deferrable, 1).await;
        assert_eq!((first.len(), evicted(&first), second.len()), (1, 1, 1));
        assert!(slots.evict_idle());
        assert_eq!((evicted(&second), evicted(&holders)), (1, 0), "although the holders were idle for longer");
    }
}
