//! The timeouts that scale with the TTL. Each grows by one allowance for every commit that it must cover.
//!
//! Invariant: no safety rule depends on them. They only decide when a node gives up and retries.

use std::sync::Mutex;
use std::time::Duration;

use leaseward_postgres::Database;
use leaseward_state::{Revision, State};
use tokio::time::Instant;

/// A commit may take the TTL divided by this. A renewal waits for two commits, and its holder for a quarter of the TTL.
const COMMITS_PER_TTL: u32 = 10;

/// The shortest interval between two scans of the sessions.
const SCAN_INTERVAL: Duration = Duration::from_millis(250);

/// Returns how long a commit may take. Without a TTL, it allows for the session that is opened next.
pub(crate) fn allowance(database: &Database, ttl: Option<Duration>) -> Duration {
    // A key lease may be far longer than the limit.
    ttl.unwrap_or(Database::DEFAULT_MAX_TTL).min(database.max_ttl) / COMMITS_PER_TTL
}

/// The shortest TTL of a machine or, in a cluster without machines, of a session. With a longer one, a dead connection
/// would be noticed too late for the others.
#[derive(Default)]
pub(super) struct ShortestTtl(Mutex<Option<(Revision, Instant, Option<Duration>)>>);

impl ShortestTtl {
    pub(super) fn get(&self, state: &State) -> Option<Duration> {
        let mut last = self.0.lock().expect("lock is not poisoned");
        last.take_if(|(revision, at, ttl)| {
            *revision != state.revision() && (ttl.is_none() || at.elapsed() >= SCAN_INTERVAL)
        });
        let (_, _, ttl) =
            last.get_or_insert_with(|| (state.revision(), Instant::now(), scan(state).map(Duration::from_millis)));
        *ttl
    }
}

fn scan(state: &State) -> Option<u64> {
    if state.machines().next().is_none() {
        let key_ttls = state.kv().leases().filter_map(|id| Some(state.kv().lease(id)?.ttl.cast_unsigned() * 1_000));
        return state.sessions().map(|(_, session)| session.ttl_ms).chain(key_ttls).min();
    }
    state.machines().filter_map(|(_, machine)| Some(state.session(machine.session?)?.ttl_ms)).min()
}
