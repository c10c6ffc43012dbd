//! Lends the file descriptors that a process's other ports do not use to the etcd port.
//!
//! Invariant: all ports together use at most seven eighths of the descriptors. A port below its own share always gets
//! one, if need be by closing a connection of a borrower.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};

use super::{Slots, Table, idle, lock, open_files_max};

/// The connections of all ports.
pub(super) static OPEN: AtomicUsize = AtomicUsize::new(0);

/// Each borrowing port, with its own share.
static BORROWERS: Mutex<Vec<(Weak<Mutex<Table>>, usize)>> = Mutex::new(Vec::new());

/// Returns the slots of a port that owns a sixteenth of the descriptors, and may borrow up to three quarters. Also
/// returns its capacity, which is at most `max_connections`.
#[must_use]
pub fn borrowing_slots(max_connections: usize) -> (Slots, usize) {
    let files = open_files_max();
    let slots = Slots { owned: files / 16, ..Slots::with_capacity(max_connections.min(files / 4 * 3)) };
    let mut borrowers = lock(&BORROWERS);
    borrowers.retain(|(table, _)| table.strong_count() > 0);
    borrowers.push((Arc::downgrade(&slots.table), slots.owned));
    let capacity = slots.capacity;
    (slots, capacity)
}

impl Slots {
    /// Returns whether the process has a descriptor for another connection of this port.
    pub(super) fn has_descriptor(&self) -> bool {
        if OPEN.load(Ordering::Relaxed) < self.open_max {
            return true;
        }
        let is_owed = self.capacity - self.free.available_permits() < self.owned;
        if is_owed {
            reclaim();
        }
        is_owed
    }
}

/// Closes a borrowed connection: an idle one, or else the newest.
fn reclaim() {
    for (table, owned) in lock(&BORROWERS).iter().filter_map(|(table, owned)| Some((table.upgrade()?, *owned))) {
        let mut table = lock(&table);
        let chosen = idle(&table.unassigned).min().map(|(_, id)| id).or(table.unassigned.keys().next_back().copied());
        if table.unassigned.len() > owned && chosen.is_some_and(|id| table.evict(id)) {
            return;
        }
    }
}
