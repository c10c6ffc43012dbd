//! The way from this node to the leader: one attempt, the pause before the next, and the signs that waiting is futile.

use std::sync::Arc;
use std::time::Duration;

use leaseward_os::Backoff;
use leaseward_state::Code;
use leaseward_state::Failure;
use leaseward_state::propose::NotCommitted;
use tokio::time::{Instant, sleep, timeout_at};

use crate::limits::REMOVED_AFTER;
use crate::net::connection::CallError;
use crate::net::wire::{RpcRequest, RpcResponse};
use crate::replica::health::Health;
use crate::replica::local::LocalNode;
use crate::replica::view::NodeView;
use crate::types::{NodeId, NodeInfo};

/// The timeout of one attempt on a LAN. The request is then retried with the current leader.
pub(super) const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(1_000);

/// A read or a renewal waits for the round or the database commit in progress, and for the next one.
pub(super) const CONFIRM_COMMITS: u32 = 2;

/// The first pause before a retry with the same leader. Each pause doubles, up to [`PAUSE_LAST`].
const PAUSE_FIRST: Duration = Duration::from_millis(10);
const PAUSE_LAST: Duration = Duration::from_millis(80);

pub(super) fn retry_backoff() -> Backoff {
    Backoff::new(PAUSE_FIRST, PAUSE_LAST)
}

/// What proposals, reads and renewals need to reach the leader.
#[derive(Clone)]
pub(super) struct Route {
    pub(super) health: Arc<Health>,
    pub(super) view: Arc<NodeView>,
    pub(super) node: Arc<LocalNode>,
}

impl Route {
    /// Fails at once on a quarantined node, where waiting for a leader is futile.
    pub(super) fn check_not_quarantined(&self) -> Result<(), NotCommitted> {
        match self.health.quarantined() {
            Some(reason) => Err(Failure::coded(Code::Quarantined, reason).into()),
            None => Ok(()),
        }
    }

    pub(super) fn allowance(&self, commits: u32) -> Duration {
        commits * self.view.commit_allowance()
    }

    /// Makes one attempt. The time for slow commits is granted only while that node still leads.
    pub(super) async fn call_leader(
        &self,
        id: NodeId,
        info: &NodeInfo,
        rpc: &RpcRequest,
        allowance: Duration,
        is_sent: &mut bool,
    ) -> Result<RpcResponse, CallError> {
        let replaced = async {
            sleep(ATTEMPT_TIMEOUT).await;
            if let Some(core) = self.view.core() {
                self.view.leader_changed(core, Some(id)).await;
            }
        };
        tokio::select! {
            biased;
            response = self.node.call_noting_send(id, &info.peer_address, rpc, ATTEMPT_TIMEOUT + allowance, is_sent) => response,
            () = replaced, if !allowance.is_zero() => Err(CallError::Timeout),
        }
    }

    /// Completes once no leader has contacted this node for longer than an election takes. A committed entry may then
    /// never arrive. Cancel safe.
    pub(super) async fn leader_lost(&self) {
        let leads = || self.view.leader_id() == Some(self.node.id());
        while leads() || self.view.leader_contact().ago().is_none_or(|ago| ago < REMOVED_AFTER + self.allowance(1)) {
            sleep(self.node.settings().timing.heartbeat).await;
        }
    }

    /// Completes once the disk has stalled for an election timeout. The node applies nothing meanwhile. Cancel safe.
    pub(super) async fn disk_stalled(&self) {
        let timing = self.node.settings().timing;
        let log = self.view.log_store();
        while self.view.core().is_none() || log.waits_for_disk() < timing.election_max {
            sleep(timing.heartbeat).await;
        }
    }

    /// Waits before a retry, until the leader is no longer `tried`. If there was one, waits at most the backoff.
    /// Otherwise it does not poll, because thousands of requests may wait while a node starts. Returns whether there is
    /// time for another attempt.
    pub(super) async fn wait_before_retry(
        &self,
        tried: Option<NodeId>,
        backoff: &mut Backoff,
        deadline: Instant,
    ) -> bool {
        let leader_change = async {
            self.health.started_or_quarantined().await;
            if let Some(core) = self.view.core() {
                self.view.leader_changed(core, tried).await;
            }
        };
        let until = match tried {
            Some(_) => deadline.min(Instant::now() + backoff.delay()),
            None => deadline,
        };
        timeout_at(until, leader_change).await.ok();
        backoff.fail();
        Instant::now() < deadline
    }
}
