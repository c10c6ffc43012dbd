//! Bounds the bytes of incoming requests in progress, per connection and for all clients together.
//!
//! Invariants:
//! - A request that exceeds the budget stays unread in its socket. Admitted requests are processed, which frees
//!   budget.
//! - Nodes share no budget with clients, so clients never delay an election or replication.
//! - Small client requests have their own budget, so a renewal never waits for an upload.
//! - A client that holds budget and sends nothing is disconnected after [`QUESTION_STALLED_MAX`].

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::limits::{
    CLIENT_READS_MAX, CLIENTS_LARGE_QUESTIONS_BYTES_MAX, CLIENTS_MAX, CLIENTS_SMALL_QUESTIONS_BYTES_MAX,
    QUESTION_STALLED_MAX, QUESTIONS_BYTES_MAX, SMALL_QUESTION_BYTES_MAX,
};
use crate::net::throttle::Throttle;

/// The budget shared by all clients of a node. Clones share it.
#[derive(Debug, Clone)]
pub(crate) struct ClientBudget {
    seats: Arc<Semaphore>,
    small: Arc<Semaphore>,
    large: Arc<Semaphore>,
    pub(crate) reads: Arc<Semaphore>,
    pub(crate) requests: Arc<Throttle>,
}

impl Default for ClientBudget {
    fn default() -> Self {
        Self::of(CLIENTS_MAX)
    }
}

impl ClientBudget {
    /// Returns a budget that admits this many clients.
    pub(crate) fn of(clients: usize) -> Self {
        Self {
            seats: Arc::new(Semaphore::new(clients)),
            small: Arc::new(Semaphore::new(CLIENTS_SMALL_QUESTIONS_BYTES_MAX)),
            large: Arc::new(Semaphore::new(CLIENTS_LARGE_QUESTIONS_BYTES_MAX)),
            reads: Arc::new(Semaphore::new(CLIENT_READS_MAX)),
            requests: Arc::default(),
        }
    }

    /// Returns a permit for one more client, or `None` if there are too many.
    pub(crate) fn seat(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.seats).try_acquire_owned().ok()
    }

    /// Waits for a permit for one more client.
    pub(crate) async fn next_seat(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.seats).acquire_owned().await.ok()
    }
}

/// The request budget of one connection.
#[derive(Debug)]
pub(crate) struct Inbox {
    own: Arc<Semaphore>,
    /// `None` for a node's connection.
    common: Option<ClientBudget>,
}

/// The budget reserved for one request, until dropped.
#[derive(Debug)]
pub(crate) struct RequestPermit {
    _own: OwnedSemaphorePermit,
    _common: Option<OwnedSemaphorePermit>,
}

impl Inbox {
    /// Returns the budget of a client's connection.
    pub(crate) fn of_client(common: ClientBudget) -> Self {
        Self { common: Some(common), ..Self::of_node() }
    }

    /// Returns the budget of a node's connection.
    pub(crate) fn of_node() -> Self {
        Self { own: Arc::new(Semaphore::new(QUESTIONS_BYTES_MAX)), common: None }
    }

    /// Waits until the budget admits a request of this size. A request larger than the whole budget runs alone.
    pub(crate) async fn room(&self, bytes: usize) -> RequestPermit {
        let own = take(&self.own, bytes, QUESTIONS_BYTES_MAX).await;
        // Take the shared budget last, so that no connection holds it while waiting for its own.
        let common = match &self.common {
            Some(common) if bytes <= SMALL_QUESTION_BYTES_MAX => {
                Some(take(&common.small, bytes, CLIENTS_SMALL_QUESTIONS_BYTES_MAX).await)
            }
            Some(common) => Some(take(&common.large, bytes, CLIENTS_LARGE_QUESTIONS_BYTES_MAX).await),
            None => None,
        };
        RequestPermit { _own: own, _common: common }
    }

    /// Returns for how long a sender may stall within a request before it is disconnected.
    pub(crate) fn stall_timeout(&self) -> Option<Duration> {
        self.common.is_some().then_some(QUESTION_STALLED_MAX)
    }
}

async fn take(room: &Arc<Semaphore>, bytes: usize, max: usize) -> OwnedSemaphorePermit {
    let wanted = bytes.min(max) as u32;
    Arc::clone(room).acquire_many_owned(wanted).await.expect("the semaphore is never closed")
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    const LARGE: usize = 4 << 20;

    /// Takes the whole budget with requests of one size.
    fn fill(inbox: &Inbox, bytes: usize) -> Vec<RequestPermit> {
        std::iter::from_fn(|| inbox.room(bytes).now_or_never()).collect()
    }

    #[test]
    fn one_connection_has_a_bound_and_all_clients_have_one_and_neither_holds_up_nodes_or_what_is_small() {
        let common = ClientBudget::default();
        let first = Inbox::of_client(common.clone());
        let mut held = vec![fill(&first, LARGE)];
        assert_eq!(held[0].len(), QUESTIONS_BYTES_MAX / LARGE);
        assert!(first.room(1).now_or_never().is_none(), "its own room is taken, whatever it asks");
        // More clients than the shared budget admits.
        held.extend((0..4).map(|_| fill(&Inbox::of_client(common.clone()), LARGE)));
        assert_eq!(held.iter().map(Vec::len).sum::<usize>(), CLIENTS_LARGE_QUESTIONS_BYTES_MAX / LARGE);
        let late = Inbox::of_client(common.clone());
        assert!(late.room(SMALL_QUESTION_BYTES_MAX).now_or_never().is_some(), "a renewal waits for uploads");
        assert_eq!(fill(&Inbox::of_node(), LARGE).len(), QUESTIONS_BYTES_MAX / LARGE, "a node waits for clients");
        held.swap_remove(0);
        assert!(late.room(LARGE).now_or_never().is_some(), "room comes back");
        // A request larger than the whole budget runs alone, and does not wait forever.
        drop(held);
        assert!(late.room(QUESTIONS_BYTES_MAX + 1).now_or_never().is_some());
    }

    #[test]
    fn small_requests_of_all_clients_are_bounded_too() {
        let common = ClientBudget::default();
        // More clients than the shared budget admits.
        let of_each = |_| fill(&Inbox::of_client(common.clone()), SMALL_QUESTION_BYTES_MAX);
        let held: Vec<_> = (0..4).flat_map(of_each).collect();
        assert_eq!(held.len(), CLIENTS_SMALL_QUESTIONS_BYTES_MAX / SMALL_QUESTION_BYTES_MAX);
    }
}
