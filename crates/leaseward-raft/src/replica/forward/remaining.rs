//! Reads the remaining time of sessions from the leader, which alone tracks deadlines.
//!
//! Invariant: a follower subtracts the whole round trip, so it never reports more time than the leader would.

use std::collections::BTreeMap;
use std::time::Duration;

use leaseward_state::SessionId;
use tokio::time::{Instant, timeout};

use super::route::ATTEMPT_TIMEOUT;
use crate::net::wire::{RpcRequest, RpcResponse};
use crate::replica::Replica;

impl Replica {
    /// Returns the time until each of these sessions expires, for display. Sessions that have ended are left out.
    ///
    /// On a follower, the result is empty if the leader does not respond within `time_limit` and a round trip.
    /// Cancel safe.
    pub async fn remaining(&self, sessions: Vec<SessionId>, time_limit: Duration) -> BTreeMap<SessionId, Duration> {
        let Some((leader, info)) = self.parts.view.leader().filter(|_| !sessions.is_empty()) else {
            return BTreeMap::new();
        };
        if leader == self.parts.node.id() {
            return self.sessions().map(|local| local.remaining_of(&sessions)).unwrap_or_default();
        }
        let (request, sent) = (RpcRequest::Remaining(sessions), Instant::now());
        let call = self.parts.node.call(leader, &info.peer_address, &request, ATTEMPT_TIMEOUT);
        let time_limit = time_limit.saturating_add(self.parts.node.links().round_trip(leader));
        let Ok(Ok(RpcResponse::Remaining(all))) = timeout(time_limit, call).await else { return BTreeMap::new() };
        let round_trip = sent.elapsed();
        all.into_iter().map(|(id, left)| (id, left.saturating_sub(round_trip))).collect()
    }
}
