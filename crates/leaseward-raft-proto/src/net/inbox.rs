//! Bounds the bytes of incoming requests in progress, per connection and for all clients together.
//!
//! Invariants:
//! - A request that exceeds the budget stays unread in its socket. Admitted requests are processed, which frees
//!   budget.
//! - Nodes share no budget with clients, so clients never delay an election or replication.
//! - Small client requests have their own budget, so a renewal never waits for an upload.
//! - A client that holds budget and sends nothing is disconnected after [`REQUEST_STALL_TIMEOUT`].

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::limits::{
    CLIENT_READS_MAX, CLIENTS_LARGE_REQUESTS_BYTES_MAX, CLIENTS_MAX, CLIENTS_SMALL_REQUESTS_BYTES_MAX,
    REQUEST_STALL_TIMEOUT, REQUESTS_BYTES_MAX, SMALL_REQUEST_BYTES_MAX,
};
use crate::net::throttle::Throttle;

/// The budget shared by all clients of a node. Clones share it.
#[derive(Debug, Clone)]
pub(crate) struct ClientBudget {
    connections: Arc<Semaphore>,
    small: Arc<Semaphore>,
    large: Arc<Semaphore>,
    pub(crate) reads: Arc<Semaphore>,
    pub(crate) requests: Arc<Throttle>,
}

impl Default for ClientBudget {
    fn default() -> Self {
        Self::new(CLIENTS_MAX)
    }
}

impl ClientBudget {
    /// Returns a budget that admits this many clients.
    pub(crate) fn new(clients: usize) -> Self {
        Self {
            connections: Arc::new(Semaphore::new(clients)),
            small: Arc::new(Semaphore::new(CLIENTS_SMALL_REQUESTS_BYTES_MAX)),
            large: Arc::new(Semaphore::new(CLIENTS_LARGE_REQUESTS_BYTES_MAX)),
            reads: Arc::new(Semaphore::new(CLIENT_READS_MAX)),
            requests: Arc::default(),
        }
    }

    /// Returns a permit for one more client, or `None` if there are too many.
    pub(crate) fn try_client_permit(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.connections).try_acquire_owned().ok()
    }

    /// Waits for a permit for one more client.
    pub(crate) async fn acquire_client_permit(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.connections).acquire_owned().await.ok()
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
    pub(crate) fn for_client(common: ClientBudget) -> Self {
        Self { common: Some(common), ..Self::for_node() }
    }

    /// Returns the budget of a node's connection.
    pub(crate) fn for_node() -> Self {
        Self { own: Arc::new(Semaphore::new(REQUESTS_BYTES_MAX)), common: None }
    }

    /// Waits until the budget admits a request of this size. A request larger than the whole budget runs alone.
    pub(crate) async fn reserve(&self, bytes: usize) -> RequestPermit {
        let own = take(&self.own, bytes, REQUESTS_BYTES_MAX).await;
        // Take the shared budget last, so that no connection holds it while waiting for its own.
        let common = match &self.common {
            Some(common) if bytes <= SMALL_REQUEST_BYTES_MAX => {
                Some(take(&common.small, bytes, CLIENTS_SMALL_REQUESTS_BYTES_MAX).await)
            }
            Some(common) => Some(take(&common.large, bytes, CLIENTS_LARGE_REQUESTS_BYTES_MAX).await),
            None => None,
        };
        RequestPermit { _own: own, _common: common }
    }

    /// Returns for how long a sender may stall within a request before it is disconnected.
    pub(crate) fn stall_timeout(&self) -> Option<Duration> {
        self.common.is_some().then_some(REQUEST_STALL_TIMEOUT)
    }
}

async fn take(semaphore: &Arc<Semaphore>, bytes: usize, max: usize) -> OwnedSemaphorePermit {
    let permits = bytes.min(max) as u32;
    Arc::clone(semaphore).acquire_many_owned(permits).await.expect("the semaphore is never closed")
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    const LARGE: usize = 4 << 20;

    /// Takes the whole budget with requests of one size.
    fn fill(inbox: &Inbox, bytes: usize) -> Vec<RequestPermit> {
        std::iter::from_fn(|| inbox.reserve(bytes).now_or_never()).collect()
    }

    #[test]
    fn client_budgets_block_neither_nodes_nor_small_requests() {
        let common = ClientBudget::default();
        let first = Inbox::for_client(common.clone());
        let mut held = vec![fill(&first, LARGE)];
        assert_eq!(held[0].len(), REQUESTS_BYTES_MAX / LARGE);
        assert!(first.reserve(1).now_or_never().is_none(), "the connection's own budget is exhausted");
        // More clients than the shared budget admits.
        held.extend((0..4).map(|_| fill(&Inbox::for_client(common.clone()), LARGE)));
        assert_eq!(held.iter().map(Vec::len).sum::<usize>(), CLIENTS_LARGE_REQUESTS_BYTES_MAX / LARGE);
        let late = Inbox::for_client(common.clone());
        assert!(late.reserve(SMALL_REQUEST_BYTES_MAX).now_or_never().is_some(), "a renewal waits for uploads");
        assert_eq!(fill(&Inbox::for_node(), LARGE).len(), REQUESTS_BYTES_MAX / LARGE, "a node waits for clients");
        held.swap_remove(0);
        assert!(late.reserve(LARGE).now_or_never().is_some(), "the budget is released");
        // A request larger than the whole budget runs alone, and does not wait forever.
        drop(held);
        assert!(late.reserve(REQUESTS_BYTES_MAX + 1).now_or_never().is_some());
    }

    #[test]
    fn small_requests_of_all_clients_are_bounded_too() {
        let common = ClientBudget::default();
        // More clients than the shared budget admits.
        let fill_client = |_| fill(&Inbox::for_client(common.clone()), SMALL_REQUEST_BYTES_MAX);
        let held: Vec<_> = (0..4).flat_map(fill_client).collect();
        assert_eq!(held.len(), CLIENTS_SMALL_REQUESTS_BYTES_MAX / SMALL_REQUEST_BYTES_MAX);
    }
}
