//! Takes a drained machine out of its load balancers before its servers stop.
//!
//! Invariant: only an ordered, graceful stop waits, and for a bounded time. The wait never delays a kill, or a stop
//! ahead of the deadline.

use std::sync::Arc;

use leaseward_os::internal::TaskSet;
use leaseward_state::order::Order;

use super::{LocalServers, Reconciler, Step};

impl Reconciler<'_> {
    /// Returns whether a server may stop now. If not, [`Step::Drained`] follows when it may.
    pub(super) fn may_stop(&self, order: &Order, local: &mut LocalServers, steps: &mut TaskSet<Step>) -> bool {
        let LocalServers { running, leaving, .. } = local;
        let runs = |server: &_, token: &_| running.get(server).is_some_and(|(running, _)| running == token);
        leaving.retain(|(server, token), _| runs(server, token));
        if !self.config.readiness.is_probed() || !runs(&order.server, &order.token) {
            return true;
        }

        // Every pass repeats the order, but only the first begins the wait.
        *leaving.entry((order.server.clone(), order.token)).or_insert_with(|| {
            let (readiness, machine) = (Arc::clone(&self.config.readiness), self.config.machine.clone());
            let (client, server, token) = (self.client.another(), order.server.clone(), order.token);
            steps.spawn(async move {
                readiness.wait_if_drained(&client, &machine).await;
                Step::Drained { server, token }
            });
            false
        })
    }
}
