//! Renews sessions at the leader, and follows a change of leader within one timeout.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use leaseward_state::session::Owner;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::batches::{RenewalQueue, run};
use super::route::{ATTEMPT_TIMEOUT, CONFIRM_COMMITS, Route};
use crate::database::allowance;
use crate::limits::RENEWALS_WAITING_MAX;
use crate::net::wire::{Renewal, Renewed, RpcRequest, RpcResponse};

/// An election nearly always ends within this time. A renewal waits for it, having no time to try other nodes.
const ELECTION_WAIT: Duration = Duration::from_millis(100);

pub(crate) struct Renewer {
    /// Set before the consensus core becomes visible.
    queue: OnceLock<RenewalQueue>,
    route: Route,
}

impl Renewer {
    pub(super) fn new(route: Route) -> Self {
        Self { queue: OnceLock::new(), route }
    }

    pub(crate) fn start_batches(self: &Arc<Self>) {
        let ((sender, queue), renewer) = (mpsc::channel(RENEWALS_WAITING_MAX), Arc::downgrade(self));
        self.route.node.spawn(run(queue, move |renewals| {
            let renewer = renewer.upgrade();
            async move { renewer?.renew(renewals, true).await }
        }));
        self.queue.set(RenewalQueue(sender)).ok();
    }

    /// Handles a client's request, which the caller has authorized.
    pub(crate) async fn renew_for_client(&self, renewals: Vec<Renewal>) -> Option<Vec<Renewed>> {
        if let [renewal] = &renewals[..] {
            let unchanged = self
                .route
                .view
                .current()
                .state
                .session(renewal.session)
                .filter(|session| session.leases_revision == renewal.known)
                .map(|session| (matches!(session.owner, Owner::Machine(_)), Duration::from_millis(session.ttl_ms)));
            // On the leader, renewals that arrive together already share a round.
            if let Some((is_machine, ttl)) = unchanged
                && (is_machine || self.route.view.leading().is_none())
            {
                return Some(vec![self.queue.get()?.renew(renewal.clone(), is_machine.then_some(ttl)).await?]);
            }
        }
        self.renew(renewals, true).await
    }

    /// The timeout grows with the longest TTL among the sessions, so that this node waits as long as their holders do.
    fn renewal_timeout(&self, renewals: &[Renewal]) -> Duration {
        let state = self.route.view.state();
        let ttl_ms = renewals.iter().filter_map(|renewal| Some(state.session(renewal.session)?.ttl_ms)).max();
        let ttl = ttl_ms.map(Duration::from_millis);
        match self.route.node.database() {
            Some(database) => ATTEMPT_TIMEOUT + CONFIRM_COMMITS * allowance(database, ttl),
            None => (ATTEMPT_TIMEOUT + self.route.allowance(CONFIRM_COMMITS)).max(ttl.unwrap_or_default() / 4),
        }
    }

    pub(crate) async fn renew(&self, renewals: Vec<Renewal>, may_forward: bool) -> Option<Vec<Renewed>> {
        let core = self.route.view.core().filter(|_| self.route.health.divergence().is_none())?;
        let time_limit = self.renewal_timeout(&renewals);

        // Each change of leader starts the loop again, within the one timeout.
        let attempt = async {
            let mut waited = false;
            loop {
                match self.route.view.leader_id() {
                    Some(id) if id == self.route.node.id() => {
                        // A new leader first applies the entries of earlier terms.
                        let mut leadership = core.leadership.clone();
                        let ready = async { leadership.wait_for(Option::is_some).await.is_ok() };
                        tokio::select! {
                            biased;
                            ready = ready => {
                                return if ready { core.sessions.renew(&renewals).await } else { None };
                            }
                            () = self.route.view.leader_changed(core, Some(id)) => {}
                        }
                    }
                    Some(_) if may_forward => {
                        let Some((id, info)) = self.route.view.leader().filter(|(id, _)| *id != self.route.node.id())
                        else {
                            continue;
                        };
                        let rpc = RpcRequest::Renew(renewals.clone());
                        // Boxed, so that the leader's renewals do not carry its size.
                        let call = Box::pin(self.route.node.call(id, &info.peer_address, &rpc, time_limit));
                        let is_cut_off = async {
                            self.route.view.leader_contact().until_unreachable(id).await;
                            sleep(ELECTION_WAIT).await;
                        };
                        tokio::select! {
                            biased;
                            response = call => {
                                return match response {
                                    Ok(RpcResponse::Renewed(renewed)) => renewed,
                                    Ok(_) | Err(_) => None,
                                };
                            }
                            // A renewal has no time to wait for a dead leader.
                            () = self.route.view.leader_changed(core, Some(id)) => {}
                            // The leader may be alive, so that no election comes. Another node may still reach it.
                            () = is_cut_off => return None,
                        }
                    }
                    None if may_forward && !waited => {
                        waited = true;
                        timeout(ELECTION_WAIT, self.route.view.leader_changed(core, None)).await.ok();
                    }
                    _ => return None,
                }
            }
        };
        timeout(time_limit, attempt).await.ok().flatten()
    }
}
