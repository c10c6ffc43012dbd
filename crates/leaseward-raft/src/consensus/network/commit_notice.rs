//! Lets the next entry carry the commit index during a burst of writes.
//!
//! After each commit, openraft sends every follower an append without entries: a commit notice. The next entry must
//! wait for its response.
//!
//! Invariants:
//! - A notice is dropped only if the log has the entry that replaces it. Otherwise it is sent after [`LINGER`].
//! - openraft counts a dropped notice as a response. So at most one is dropped for each real response, it claims no
//!   more of the follower's log than that did, and it overstates the last contact by less than
//!   [`CONTACT_INTERVAL_MAX`].

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use leaseward_state::rules::SafetyRule;
use tokio::time::{Instant, timeout};

use crate::consensus::log_sync::LogSync;
use crate::stored::LogPosition;
use crate::types::NodeId;

/// How long a notice waits for the next entry.
const LINGER: Duration = Duration::from_millis(1);

/// A burst is this many appends in a row that a notice could have waited for. Occasional writes never wait.
const BURST: u32 = 16;

const CONTACT_INTERVAL_MAX: Duration = Duration::from_millis(10);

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
    acknowledged_at: Option<Instant>,
    /// The last entry of the latest successful append, and when that was sent. Taken by the next notice.
    matched: Option<(LogPosition, Instant)>,
}

impl Burst {
    pub(super) fn sending(&mut self, log: &LogSync) {
        let continues = self.acknowledged_at.take().is_some_and(|at| log.appended_at() <= Some(at + LINGER));
        self.length = if continues { self.length.saturating_add(1) } else { 0 };
        self.matched = None;
    }

    pub(super) fn acknowledged(&mut self, last: LogPosition, sent: Instant) {
        (self.acknowledged_at, self.matched) = (Some(Instant::now()), Some((last, sent)));
    }

    /// Returns whether an entry makes the notice that follows `previous` needless, after a short wait for one.
    pub(super) async fn replaces_notice(&mut self, log: &LogSync, previous: Option<LogPosition>) -> bool {
        let Some((last, sent)) = self.matched.take() else { return false };
        self.length >= BURST
            && previous == Some(last)
            && sent.elapsed() < CONTACT_INTERVAL_MAX
            && (timeout(LINGER, log.appended_after(last.index)).await.is_ok() || SafetyRule::CommitNotice.is_disabled())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stored::{Entry, Payload};

    #[tokio::test(start_paused = true)]
    async fn a_notice_is_dropped_only_in_a_burst_for_an_entry_and_once() {
        let at = |index| LogPosition { term: 1, node: 1, index };
        for (appends, pause, last, is_dropped, waits) in [
            (20, Duration::ZERO, 8, true, Duration::ZERO),
            (20, Duration::ZERO, 7, false, LINGER),
            (3, Duration::ZERO, 7, false, Duration::ZERO),
            (20, CONTACT_INTERVAL_MAX, 8, false, Duration::ZERO),
        ] {
            let (log, mut burst) = (LogSync::default(), Burst::default());
            log.begin(&[Entry { position: at(last), payload: Payload::Blank }]).await.expect("a new log");
            for _ in 0..appends {
                burst.sending(&log);
                burst.acknowledged(at(7), Instant::now());
            }
            tokio::time::advance(pause).await;
            let began = Instant::now();
            assert_eq!((burst.replaces_notice(&log, Some(at(7))).await, began.elapsed()), (is_dropped, waits));
            assert!(!burst.replaces_notice(&log, Some(at(7))).await);
        }
    }
}
