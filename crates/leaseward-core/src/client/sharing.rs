//! Lets an agent's long polls and reports use the connection of its renewals.
//!
//! Invariants:
//! - A sharing client never makes the owner leave an open connection. If the node fails only that client, as a node
//!   with a stalled disk does, the client takes a detour: it uses its own connection for a while.
//! - Overload causes no detour, because thousands of new connections would sustain it.
//! - When the owner leaves a node, the long polls on that connection end. Renewals thus detect a silent node for all.

use std::sync::Mutex;
use std::sync::atomic::Ordering;

use leaseward_raft_proto::net::IdlePoll;
use leaseward_raft_proto::net::connection::CallError;
use leaseward_raft_proto::net::wire::RpcRequest;
use leaseward_raft_proto::net::wire::timer::TimerQuery;
use leaseward_state::machine::MachinePoll;
use leaseward_state::named_polls::NamedPoll;
use tokio::time::Instant;

use crate::client::Client;
use crate::limits::DETOUR_FOR;

pub(super) struct Sharing {
    owner: Client,
    detour_until: Mutex<Option<Instant>>,
}

impl Client {
    /// Returns a client that uses this one's connection. It is for a few small requests at a time, which the node must
    /// be able to decode: otherwise the node closes the connection.
    pub(crate) fn sharing(&self) -> Self {
        let owner = self.shared.sharing.get().map_or(self, |sharing| &sharing.owner).clone();
        let client = self.another();
        client.shared.sharing.set(Sharing { owner, detour_until: Mutex::default() }).ok();
        client
    }

    /// As [`Client::another`], but starts with the node that this client uses.
    pub(crate) fn another_at_same_node(&self) -> Self {
        let client = self.another();
        client.shared.next.store(self.turn(), Ordering::Relaxed);
        client
    }

    /// Returns the client whose connection the next request uses, unless that is this client.
    pub(crate) fn owner(&self) -> Option<&Self> {
        let sharing = self.shared.sharing.get()?;
        let until = *sharing.detour_until.lock().expect("the lock is not poisoned");
        until.is_none_or(|until| until <= Instant::now()).then_some(&sharing.owner)
    }

    /// Starts or extends a detour. A new connection goes to the node of `turn`.
    pub(super) fn detour(&self, turn: usize) {
        if let Some(sharing) = self.shared.sharing.get() {
            self.shared.next.store(turn, Ordering::Relaxed);
            *sharing.detour_until.lock().expect("the lock is not poisoned") = Some(Instant::now() + DETOUR_FOR);
        }
    }

    /// Returns whether a failure shows only that the owner's node is busy. A node answers these requests on time even
    /// without a disk or a leader, and the owner's renewals detect a silent one.
    pub(super) fn is_overload(&self, request: &RpcRequest, error: &CallError) -> bool {
        let needs_only_cpu = match request {
            RpcRequest::Poll(poll) => {
                matches!(poll.get(), Ok(NamedPoll::Machine(MachinePoll(_, known))) if known.0 != 0)
            }
            RpcRequest::Status | RpcRequest::Questions { .. } | RpcRequest::Timers(TimerQuery::Needed(_)) => true,
            RpcRequest::Idle(IdlePoll::Machine(_, known)) => known.0 != 0,
            RpcRequest::Idle(_) => true,
            _ => false,
        };
        needs_only_cpu && matches!(error, CallError::Timeout) && self.owner().is_some()
    }

    /// Handles the failure of a request on the owner's connection.
    pub(super) async fn leave(&self, owner: &Self, turn: usize) {
        let connection = owner.shared.connection.lock().await;
        // A closed connection is replaced once for all who share it.
        if owner.turn() == turn && connection.as_ref().is_some_and(|connection| !connection.is_closed()) {
            self.detour(turn.wrapping_add(1));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use leaseward_raft_proto::net::listener::{
        Serve, {self},
    };
    use leaseward_raft_proto::net::transport::Transport;
    use leaseward_raft_proto::net::wire::{AgentQueryResult, Hello, RpcResponse, Welcome};
    use tokio::net::TcpListener;

    use super::*;
    use crate::limits::SHARED_BYTES_MAX;

    /// A node that accepts query results and responds to nothing else.
    struct Stalled(u64);

    impl Serve for Stalled {
        fn welcome(&self, _: &Hello) -> Welcome {
            Welcome::Welcome { cluster: 1, node: self.0, instance: self.0.into() }
        }

        async fn answer(self: Arc<Self>, _: Arc<Hello>, request: RpcRequest) -> RpcResponse {
            match request {
                RpcRequest::Answered { .. } => RpcResponse::Done,
                _ => std::future::pending().await,
            }
        }

        fn hears(&self, _: &Hello) -> bool {
            true
        }

        fn gone(&self, _: &Hello) {}
    }

    async fn clients() -> (Client, Client) {
        let mut addresses = Vec::new();
        for id in 0..2 {
            let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
            addresses.push(socket.local_addr().unwrap().to_string());
            tokio::spawn(listener::run(socket, Arc::new(Stalled(id))));
        }
        let owner = Client::new(addresses, Transport::PlainLoopback);
        (owner.clone(), owner.sharing())
    }

    async fn node(client: &Client) -> u64 {
        client.connection().await.unwrap().node()
    }

    /// A connection that is slow to open moves the client to the other node.
    mod timed {
        use std::assert_matches;

        use super::*;

        #[tokio::test]
        async fn a_failed_poll_takes_a_detour_without_moving_the_owner() {
            let (owner, polls) = clients().await;
            let first = node(&owner).await;
            polls.ask_once(&RpcRequest::Status, Duration::from_millis(10)).await.unwrap_err();
            let machine = leaseward_state::MachineName::new("m").unwrap();
            assert!(polls.poll_query(&machine, Duration::from_millis(10)).await.is_err());
            assert_eq!(node(&polls).await, first, "a busy node is no reason for another connection");
            polls.ask_once(&RpcRequest::Ping, Duration::from_millis(10)).await.unwrap_err();
            assert_eq!((node(&owner).await, node(&polls).await), (first, 1 - first));
            *polls.shared.sharing.get().unwrap().detour_until.lock().unwrap() = Some(Instant::now());
            assert_eq!(node(&polls).await, first);
            assert!(polls.shared.connection.lock().await.is_none());
        }

        #[tokio::test]
        async fn a_failed_renewal_ends_the_polls_at_that_node() {
            let (owner, polls) = clients().await;
            let first = node(&owner).await;
            let poll = polls.ask_once(&RpcRequest::Ping, Duration::from_secs(20));
            let (polled, _) = tokio::join!(poll, owner.renew(Vec::new(), Duration::from_millis(10)));
            assert_matches!(polled, Err(CallError::Broken(_)));
            assert_eq!((node(&polls).await, polls.owner().is_some()), (1 - first, true));
        }

        #[tokio::test]
        async fn only_small_query_results_use_the_shared_connection() {
            let (owner, polls) = clients().await;
            let shared = owner.connection().await.unwrap();
            for (bytes, is_shared) in [(SHARED_BYTES_MAX, false), (10, true)] {
                polls.send_query_result(&shared, 1, AgentQueryResult::Lines(vec!["x".repeat(bytes)])).await.unwrap();
                assert_eq!(shared.bytes_heard() > 0, is_shared);
            }
        }
    }
}
