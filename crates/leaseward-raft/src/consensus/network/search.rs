//! Finds out in one round trip how much of a new leader's log a follower has.
//!
//! openraft bisects the whole log, and sends up to a thousand entries at each step. A new leader renews no session until
//! that search has reached the end, which would take a dozen round trips, and far longer with large entries. So the
//! leader probes several positions at once, without entries, and the later steps need no request.

use std::time::Duration;

use futures_util::future::join_all;

use crate::net::connection::CallError;
use crate::net::links::Links;
use crate::net::wire::{Appended, Purpose, RpcRequest, RpcResponse};
use crate::stored::{LogPosition, Vote};
use crate::types::NodeId;

/// openraft bisects a range only if it has at least this many entries.
pub(super) const BISECTED_ENTRIES_MIN: u64 = 16;

/// The route to a follower, for an append that runs in the background.
pub(super) struct FollowerRoute {
    pub(super) links: Links,
    pub(super) node: NodeId,
    pub(super) address: String,
    pub(super) time_limit: Duration,
}

impl FollowerRoute {
    pub(super) async fn call(&self, request: &RpcRequest) -> Result<RpcResponse, CallError> {
        self.links.call(self.node, &self.address, Purpose::Control, request, self.time_limit).await
    }

    /// Probes positions, which must be in descending order. Returns the first that the follower has, with its response.
    /// If it has none of them, returns a conflict.
    pub(super) async fn probe(
        &self,
        vote: Vote,
        positions: &[LogPosition],
    ) -> Result<(RpcResponse, Option<LogPosition>), CallError> {
        let probe = |at: LogPosition| async move {
            self.call(&RpcRequest::Append { vote, previous: Some(at), entries: Vec::new(), committed: None }).await
        };
        for (response, at) in join_all(positions.iter().copied().map(probe)).await.into_iter().zip(positions) {
            match response? {
                RpcResponse::Appended(Appended::Conflict) => {}
                response => return Ok((response, Some(*at))),
            }
        }
        Ok((RpcResponse::Appended(Appended::Conflict), positions.last().copied()))
    }
}

/// Returns the positions to probe before the entries from after `previous` up to `last` are sent, newest first.
/// `samples` are those of the leader's log. Returns none if the only entry is the newest, which is sent at once.
pub(super) fn probes(previous: LogPosition, last: LogPosition, samples: Vec<LogPosition>) -> Vec<LogPosition> {
    let mut positions: Vec<_> = samples.into_iter().filter(|at| at.index > previous.index).collect();
    if last.index == previous.index + 1 && positions.iter().all(|at| *at == last) {
        return Vec::new();
    }
    positions.extend([last, previous]);
    positions.sort_by_key(|at| std::cmp::Reverse(at.index));
    positions.dedup();
    positions
}
