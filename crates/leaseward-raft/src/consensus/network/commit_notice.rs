//! Lets the next entry carry the commit index during a burst of writes.
//!
//! After each commit, openraft sends every follower an append without entries: a commit notice. During a burst, that would
//! double the messages. So the notice lingers, and the next append replaces it.
//!
//! Invariant: a notice that nothing replaces is sent after [`LINGER`].

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use leaseward_state::rules::SafetyRule;
use tokio::time::Instant;

use crate::types::NodeId;

/// How long a notice waits for the next entry.
const LINGER: Duration = Duration::from_millis(1);

/// A burst is this many appends in a row that a notice could have waited for. Occasional writes never wait.
const BURST: u32 = 16;

/// For how long after a forwarded request a follower gets each notice at once.
const READER_TTL: Duration = Duration::from_millis(100);

/// The followers whose clients wait until a commit is applied there. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Readers(Arc<Mutex<BTreeMap<NodeId, Instant>>>);

impl Readers {
    /// Records that a follower has forwarded a read or a write.
    pub(crate) fn record(&self, node: NodeId) {
        self.0.lock().expect("lock is not poisoned").insert(node, Instant::now());
    }

    pub(super) fn contains(&self, node: NodeId) -> bool {
        self.0.lock().expect("lock is not poisoned").get(&node).is_some_and(|at| at.elapsed() < READER_TTL)
    }
}

/// The recent appends to one follower.
#[derive(Default)]
pub(super) struct Burst {
    length: u32,
    /// The time of the first notice since the last entries.
    noticed_at: Option<Instant>,
    is_lingering: bool,
}

impl Burst {
    pub(super) fn record_entries(&mut self) {
        let continues = self.noticed_at.is_none_or(|at| at.elapsed() <= LINGER);
        *self = Self { length: if continues { self.length.saturating_add(1) } else { 0 }, ..Self::default() };
    }

    /// `is_awaited` returns whether a client of the follower waits for the commit.
    pub(super) fn record_notice(&mut self, is_awaited: impl FnOnce() -> bool) {
        self.noticed_at.get_or_insert_with(Instant::now);
        self.is_lingering = self.length >= BURST && !is_awaited();
    }

    /// Returns until when the latest notice waits for an append that replaces it.
    pub(super) fn lingers_until(&self) -> Option<Instant> {
        let linger = if SafetyRule::CommitNotice.is_disabled() { Duration::from_secs(3_600) } else { LINGER };
        self.noticed_at.filter(|_| self.is_lingering).map(|at| at + linger)
    }

    /// Records that nothing has replaced the notice.
    pub(super) fn end(&mut self) {
        *self = Self::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn notice_lingers_only_in_a_burst_and_if_no_client_awaits_it() {
        for (appends, pause, is_awaited, lingers) in [
            (20, Duration::ZERO, false, true),
            (20, Duration::ZERO, true, false),
            (3, Duration::ZERO, false, false),
            (20, 2 * LINGER, false, false),
        ] {
            let mut burst = Burst::default();
            for _ in 0..appends {
                tokio::time::advance(pause).await;
                burst.record_entries();
                assert_eq!(burst.lingers_until(), None);
                burst.record_notice(|| is_awaited);
            }
            assert_eq!(burst.lingers_until(), lingers.then(|| Instant::now() + LINGER));
        }
    }
}
