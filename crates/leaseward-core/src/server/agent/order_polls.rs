//! Repeats a poll after each change of the machine's orders, for what the view of them cannot carry.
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
use leaseward_state::{Revision, SetName};
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::debug;

use super::RETRY_AFTER;
use crate::client::Client;
use crate::client::keepalive::SessionStatus;

pub(super) struct OrderPolls {
    client: Client,
    views: watch::Receiver<MachineView>,
    status: watch::Receiver<SessionStatus>,
    /// The revision of the last response.
    fetched: Revision,
    sets: BTreeMap<SetName, SetOrder>,
}

impl OrderPolls {
    pub(super) fn new(
        client: &Client,
        views: watch::Receiver<MachineView>,
        status: watch::Receiver<SessionStatus>,
    ) -> Self {
        Self { client: client.sharing(), views, status, fetched: Revision(0), sets: BTreeMap::new() }
    }

    /// Waits until the orders may have changed, and returns the response to `poll`; `None` once the session is over.
    pub(super) async fn next<P, T>(&mut self, poll: P) -> Option<T>
    where
        P: Respond<Response = (Revision, T)> + Into<Doc<NamedPoll>> + Clone,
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
                match self.client.poll_orders(poll.clone()).await {
                    Ok((revision, response)) if revision >= needed => {
                        self.fetched = revision;
                        return Some(response);
                    }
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
