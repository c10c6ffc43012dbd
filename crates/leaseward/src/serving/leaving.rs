//! A machine that is drained leaves its load balancers before its servers stop.
//!
//! Must stay true: only an ordered, graceful stop waits, and within a bound. A server is not busy meanwhile: a kill, or a stop in time
//! before its deadline, comes as it would anyway.

use std::sync::Arc;

use leaseward_state::order::Order;
use tokio::task::JoinSet;

use super::{Here, Serving, Step};

impl Serving<'_> {
    /// Returns whether a server that is to stop may do so now. Otherwise [`Step::Left`] says when.
    pub(super) fn may_stop(&self, order: &Order, here: &mut Here, steps: &mut JoinSet<Step>) -> bool {
        let Here { running, leaving, .. } = here;
        let runs = |server: &_, token: &_| running.get(server).is_some_and(|(running, _)| running == token);
        leaving.retain(|(server, token), _| runs(server, token));
        if !self.config.readiness.is_asked() || !runs(&order.server, &order.token) {
            return true;
        }
        *leaving.entry((order.server.clone(), order.token)).or_insert_with(|| {
            let (readiness, machine) = (Arc::clone(&self.config.readiness), self.config.machine.clone());
            let (client, server, token) = (self.client.another(), order.server.clone(), order.token);
            steps.spawn(async move {
                readiness.is_left_if_drained(&client, &machine).await;
                Step::Left { server, token }
            });
            false
        })
    }
}
