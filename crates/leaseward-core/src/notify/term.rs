//! What the notification loops of one term share.

use std::sync::Arc;

use leaseward_raft::{BoxedFuture, Replica};
use leaseward_state::notify::{Delivery, NotifyCommand};
use leaseward_state::propose::Propose;
use leaseward_state::{Command, State, Term};
use tokio::time::sleep;
use tracing::debug;

use crate::limits::REPORT_RESEND_AFTER;
use crate::webhook::DeliveryError;

/// Makes one attempt at a delivery, within the receiver's timeout.
pub type Sender = Arc<dyn Fn(Delivery) -> BoxedFuture<'static, Result<(), DeliveryError>> + Send + Sync>;

/// The leader's context for one term. The methods return `None` if the node stops.
#[derive(Clone)]
pub(super) struct Leader {
    pub(super) replica: Replica,
    pub(super) term: Term,
    pub(super) send: Sender,
}

impl Leader {
    pub(super) fn state(&self) -> Arc<State> {
        Arc::clone(&self.replica.published().borrow().state)
    }

    pub(super) async fn until<T>(&self, find: impl Fn(&State) -> Option<T>) -> Option<T> {
        let mut objects = self.replica.objects();
        loop {
            if let Some(found) = find(&objects.state()) {
                return Some(found);
            }
            objects.changed().await.then_some(())?;
        }
    }

    /// Proposes a command until this node has applied it. Each of these commands is safe to repeat.
    pub(super) async fn commit(&self, command: NotifyCommand) -> Option<()> {
        let (command, mut published) = (Command::from(command), self.replica.published());
        loop {
            match self.replica.internal().propose_internal(command.clone().into()).await {
                Ok(entry) => {
                    return published.wait_for(|now| now.state.revision() >= entry.revision).await.ok().map(drop);
                }
                Err(error) => debug!(%error, command = command.name(), "failed to commit; retrying"),
            }
            sleep(REPORT_RESEND_AFTER).await;
        }
    }
}
