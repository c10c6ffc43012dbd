//! Heartbeats to a follower whose round trip is longer than openraft's timeout, which is the heartbeat interval.
//!
//! openraft would never see a response, so the leader would seem to have no quorum. Instead, each heartbeat continues
//! in the background, and a later one returns its response.
//!
//! Invariant: a response stands only for a heartbeat with the same vote and previous entry, and only while it is fresh.

use std::time::Duration;

use leaseward_os::TaskSet;
use tokio::time::Instant;

use crate::net::connection::CallError;
use crate::net::wire::RpcResponse;
use crate::stored::{LogPosition, Vote};

/// The vote and the previous entry of a heartbeat.
type Claim = (Vote, Option<LogPosition>);

/// The heartbeats in flight to one follower.
#[derive(Default)]
pub(super) struct Heartbeats(TaskSet<(Claim, Result<RpcResponse, CallError>, Instant)>);

impl Heartbeats {
    /// Starts `call`, and returns the newest response to any heartbeat with this claim. Cancel safe.
    pub(super) async fn send(
        &mut self,
        claim: Claim,
        fresh_for: Duration,
        call: impl Future<Output = Result<RpcResponse, CallError>> + Send + 'static,
    ) -> Result<RpcResponse, CallError> {
        self.0.spawn(async move { (claim, call.await, Instant::now()) });
        let mut newest = None;
        loop {
            let finished = if newest.is_some() { self.0.try_join_next() } else { self.0.join_next().await };
            match finished {
                Some(Ok((sent, response, at))) if sent == claim && at.elapsed() <= fresh_for => newest = Some(response),
                Some(_) => {}
                None => return newest.unwrap_or(Err(CallError::Timeout)),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{sleep, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn late_response_counts_only_for_the_same_claim() {
        let (mut heartbeats, interval) = (Heartbeats::default(), Duration::from_millis(100));
        let mut responds = async |term| {
            let call = async move {
                sleep(interval * 5 / 2).await;
                Ok(RpcResponse::Done)
            };
            let claim = (openraft::Vote::new_committed(term, 1).into(), None);
            let (response, ()) =
                tokio::join!(timeout(interval, heartbeats.send(claim, interval, call)), sleep(interval));
            response.is_ok()
        };
        let mut seen = Vec::new();
        for term in [1, 1, 1, 1, 2, 2, 2] {
            seen.push(responds(term).await);
        }
        assert_eq!(seen, [false, false, true, true, false, false, true]);
    }
}
