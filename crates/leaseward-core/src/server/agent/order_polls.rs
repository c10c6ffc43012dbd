//! Repeats a poll after each change of the machine's orders, for what the released view of them cannot carry.
//!
//! Invariants:
//! - An idle agent sends nothing.
//! - A response is at least as new as the view, so a lagging voter cannot undo an order.

use std::collections::BTreeMap;

use leaseward_raft::net::wire::MachineView;
use leaseward_state::doc::Doc;
use leaseward_state::machine::SetOrder;
use leaseward_state::named_polls::NamedPoll;
use leaseward_state::poll::Respond;
use leaseward_state::{Code, Revision, SetName};
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::debug;

use super::RETRY_AFTER;
use crate::client::Client;
use crate::client::keepalive::SessionStatus;
use crate::client::negotiate::Negotiator;

pub(super) struct OrderPolls {
    client: Client,
    negotiator: Negotiator,
    views: watch::Receiver<MachineView>,
    status: watch::Receiver<SessionStatus>,
    /// The revision of the last response.
    fetched: Revision,
    /// Whether that response had any orders.
    has_orders: bool,
    sets: BTreeMap<SetName, SetOrder>,
}

impl OrderPolls {
    /// `level` is the feature level that introduced the poll.
    pub(super) fn new(
        client: &Client,
        level: u32,
        views: watch::Receiver<MachineView>,
        status: watch::Receiver<SessionStatus>,
    ) -> Self {
        let (client, negotiator) = (client.sharing(), Negotiator::requiring_level(level));
        Self { client, negotiator, views, status, fetched: Revision(0), has_orders: false, sets: BTreeMap::new() }
    }

    /// Waits until the orders may have changed, and returns the response to `poll`; `None` once the session is over.
    pub(super) async fn next<P, T>(&mut self, poll: P) -> Option<T>
    where
        P: Respond<Response = (Revision, T)> + Into<Doc<NamedPoll>> + Clone,
        T: Default + PartialEq,
    {
        loop {
            // A config publish changes the view of every member. If it hides a change of orders, a renewal shows that.
            let may_have_changed = tokio::select! {
                Ok(()) = self.views.changed() => {
                    let before = std::mem::replace(&mut self.sets, self.views.borrow().sets.clone());
                    before == self.sets || self.fetched == Revision(0)
                }
                Ok(()) = self.status.changed() => self.status.borrow().orders > self.fetched,
                else => return None,
            };

            let needed = self.views.borrow().revision;
            while may_have_changed && self.fetched < needed {
                let turn = self.client.turn();
                match self.client.poll_negotiated(self.negotiator, poll.clone()).await {
                    Ok((revision, response)) if revision >= needed => {
                        (self.fetched, self.has_orders) = (revision, response != T::default());
                        return Some(response);
                    }
                    // A cluster with a node that does not support this poll has no orders of this kind.
                    Err(error) if error.code() == Code::Unsupported && !self.has_orders => self.fetched = needed,
                    // The voter failed, or it lags behind the view and its response could undo an order.
                    outcome => {
                        debug!(error = ?outcome.err(), "failed to read the machine's current orders; retrying");
                        self.client.rotate(turn).await;
                        sleep(RETRY_AFTER).await;
                    }
                }
            }
        }
    }
}
