//! Linearizable reads: gets the leader's read index, and waits until this node has applied it.

use std::time::Duration;

use leaseward_state::propose::NotCommitted;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout, timeout_at};

use super::route::{ATTEMPT_TIMEOUT, CONFIRM_COMMITS, Route, retry_backoff};
use crate::consensus::state_machine::Published;
use crate::limits::FORWARDED_MAX;
use crate::net::wire::{RpcRequest, RpcResponse};
use crate::rules::{Rule, broken};

pub(crate) struct Reader {
    /// Limits the requests in flight to the leader.
    permits: Semaphore,
    route: Route,
}

impl Reader {
    pub(super) fn new(route: Route) -> Self {
        Self { permits: Semaphore::new(FORWARDED_MAX), route }
    }

    /// Returns the read index: a read that starts now must wait until that entry is applied.
    pub(crate) async fn read_point(&self, may_forward: bool) -> Option<u64> {
        let core = self.route.view.core()?;
        match self.route.view.leader()? {
            (id, _) if id == self.route.node.id() => {
                let attempt = async {
                    let term =
                        if broken(Rule::Read) { self.route.view.leading()? } else { core.confirmer.confirm().await? };
                    // A new leader does not know the commit index until it has applied its log. This check must come
                    // first: an index read earlier could be stale, even if the leader is ready by now.
                    if *core.leadership.borrow() != Some(term) {
                        return None;
                    }
                    core.log.read_point().await
                };
                // The core does not respond while its disk stalls, but the next leader will.
                tokio::select! {
                    biased;
                    index = timeout(ATTEMPT_TIMEOUT + self.route.allowance(CONFIRM_COMMITS), attempt) => index.ok().flatten(),
                    () = self.route.view.leader_changed(core, Some(id)) => None,
                }
            }
            (id, info) if may_forward => {
                let _permit = timeout(ATTEMPT_TIMEOUT, self.permits.acquire()).await.ok()?;
                match self
                    .route
                    .call_leader(id, &info, &RpcRequest::ReadPoint, self.route.allowance(CONFIRM_COMMITS), &mut false)
                    .await
                {
                    Ok(RpcResponse::ReadPoint(read_index)) => read_index,
                    Ok(_) | Err(_) => None,
                }
            }
            _ => None,
        }
    }

    /// Returns a state with every write that was acknowledged before this call.
    pub(crate) async fn read(&self) -> Result<Published, NotCommitted> {
        // Boxed, so that a long poll needs this memory only while it reads.
        Box::pin(
            self.read_with_retries(self.route.node.settings().propose_within, self.route.allowance(CONFIRM_COMMITS)),
        )
        .await
    }

    pub(crate) async fn read_within(&self, time_limit: Duration) -> Result<Published, NotCommitted> {
        Box::pin(self.read_with_retries(time_limit, Duration::ZERO)).await
    }

    /// The last attempt starts within `time_limit`, and may exceed it by `allowance`.
    async fn read_with_retries(&self, time_limit: Duration, allowance: Duration) -> Result<Published, NotCommitted> {
        let deadline = Instant::now() + time_limit;
        let mut backoff = retry_backoff();
        loop {
            self.route.check_not_quarantined()?;
            let tried = self.route.view.leader_id();
            if let Ok(Some(read_index)) = timeout_at(deadline + allowance, self.read_point(true)).await {
                let mut published = self.route.view.published();
                let reached = published.wait_for(|published| {
                    published.applied.position.map_or(0, |position| position.index) >= read_index
                        && !self.route.node.settings().awaits_raise(&published.state)
                });
                tokio::select! {
                    biased;
                    reached = timeout_at(deadline + allowance, reached) => {
                        if let Ok(Ok(published)) = reached {
                            return Ok(published.clone());
                        }
                    }
                    // The other nodes still apply entries, so the client should try one of them.
                    () = self.route.disk_stalled(), if tried != Some(self.route.node.id()) => return Err(NotCommitted::NoLeader),
                }
            }
            if !self.route.wait_before_retry(tried, &mut backoff, deadline).await {
                return Err(NotCommitted::NoLeader);
            }
        }
    }
}
