//! Tells the reconcile loop which servers an operator is killing.
//!
//! The log records a kill as an ordinary stop. The kill is announced before that entry, so that the stop order does not
//! start `pre_stop`, and confirmed after it, so that the server is not started again.
//!
//! Invariant: an announcement that is never confirmed only delays a graceful stop, for a bounded time.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use leaseward_state::order::{Action, Order};
use leaseward_state::{FencingToken, ServerName};
use tokio::time::Instant;

use crate::limits::KILL_CONFIRM_TIMEOUT;

/// How far a kill has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kill {
    /// Do not begin a graceful stop.
    Announced,
    /// Kill the server now.
    Confirmed,
}

type Pending = BTreeMap<(ServerName, FencingToken), (Kill, Instant)>;

/// The kills in progress. Clones share them.
#[derive(Clone, Default)]
pub struct Kills(Arc<Mutex<Pending>>);

impl Kills {
    fn pending(&self) -> MutexGuard<'_, Pending> {
        let mut pending = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        pending.retain(|_, (_, since)| since.elapsed() < KILL_CONFIRM_TIMEOUT);
        pending
    }

    pub(super) fn record(&self, server: ServerName, token: FencingToken, kill: Kill) {
        let mut pending = self.pending();
        let (stage, since) = pending.entry((server, token)).or_insert((kill, Instant::now()));
        // A late announcement must not undo a confirmation.
        if *stage == Kill::Announced {
            (*stage, *since) = (kill, Instant::now());
        }
    }

    /// Returns the kill that overrides an order. A confirmed kill is returned once.
    pub(super) fn overriding(&self, order: &Order) -> Option<Kill> {
        let mut pending = self.pending();
        let key = (order.server.clone(), order.token);
        match (pending.get(&key)?.0, &order.action) {
            (Kill::Announced, Action::Stop { .. }) => Some(Kill::Announced),
            (Kill::Announced, _) | (_, Action::Prepare { .. }) => None,
            (Kill::Confirmed, _) => pending.remove(&key).map(|(kill, _)| kill),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn announcement_delays_only_a_graceful_stop_of_its_token_and_expires() {
        let (kills, server) = (Kills::default(), ServerName::new("web").unwrap());
        let make_order =
            |token, action| kills.overriding(&Order { server: server.clone(), token: FencingToken(token), action });
        let stop = || Action::Stop { grace_ms: 1 };
        kills.record(server.clone(), FencingToken(7), Kill::Announced);
        assert_eq!(
            [make_order(7, stop()), make_order(8, stop()), make_order(7, Action::Kill)],
            [Some(Kill::Announced), None, None]
        );
        tokio::time::advance(KILL_CONFIRM_TIMEOUT).await;
        assert_eq!(make_order(7, stop()), None);
        kills.record(server.clone(), FencingToken(7), Kill::Confirmed);
        assert_eq!(
            [make_order(8, stop()), make_order(7, stop()), make_order(7, stop())],
            [None, Some(Kill::Confirmed), None]
        );
    }
}
