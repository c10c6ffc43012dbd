//! Prepares the cluster for the absence of a node, and stops the node, on request or after a fatal error.
//!
//! Invariant: a stopped node has no connection to a peer and opens none. The peers would otherwise take its next start
//! for a copy.

use std::sync::{Arc, Weak};

use leaseward_os::spawn;
use tokio::sync::watch;

use crate::net::wire::{MemberChange, RpcRequest, RpcResponse};
use crate::replica::Replica;
use crate::replica::local::LocalNode;
use crate::replica::view::NodeView;
use crate::runtime::{BoxedFuture, background};
use crate::settings::Settings;

/// The first fatal error of a node.
pub(super) type Failure = watch::Receiver<Option<String>>;

/// Makes `settings.fatal` record the first error, and ignore those that follow from it.
pub(super) fn record_failure(settings: &mut Settings) -> Failure {
    let ((record, failure), report) = (watch::channel(None), Arc::clone(&settings.fatal));
    settings.fatal = Arc::new(move |reason| {
        if record.send_if_modified(|first| first.is_none() && first.replace(reason.to_owned()).is_none()) {
            report(reason);
        }
    });
    failure
}

/// Spawns a task that stops the node after a fatal error. The task ends with the node.
pub(super) fn stop_on_failure(node: Weak<LocalNode>, view: Weak<NodeView>, mut failure: Failure) {
    // A simulated host ends its process instead, as the daemon does.
    #[cfg(feature = "simulation")]
    if crate::runtime::simulation::host().is_some() {
        return;
    }
    spawn(async move {
        let has_failed = failure.wait_for(Option::is_some).await.is_ok();
        if has_failed && let Some((node, view)) = node.upgrade().zip(view.upgrade()) {
            stop(&node, &view).await;
        }
    });
}

impl Replica {
    /// Waits for a fatal error, and returns its description. The node then stops itself. Cancel safe.
    pub async fn failed(&self) -> String {
        let mut failure = self.parts.failure.clone();
        failure.wait_for(Option::is_some).await.ok().and_then(|reason| reason.clone()).unwrap_or_default()
    }

    /// Transfers leadership to a voter that responds, if this node leads. Returns whether it did. Cancel safe.
    pub fn step_down(&self) -> BoxedFuture<'_, bool> {
        Box::pin(self.parts.members.step_down())
    }

    /// Hands the cluster's only vote to a standby if this node has it, and takes no vote from now on. Call it before
    /// [`Replica::stop`], while the node's clients still work. It logs a failure, and takes at most 10 s. Cancel safe.
    pub fn prepare_stop(&self) -> BoxedFuture<'_, ()> {
        Box::pin(self.parts.members.prepare_stop())
    }

    /// Moves the cluster's only vote to a standby, if the node of this name has it. Does nothing in a cluster without
    /// a standby. Cancel safe.
    ///
    /// # Errors
    /// The code and the reason, if the vote is not known to have moved.
    pub fn release_vote<'a>(&'a self, name: &'a str) -> BoxedFuture<'a, Result<(), (String, String)>> {
        Box::pin(async move {
            let mut outcome = Ok(());
            for id in self.parts.members.successors_of(name).await.unwrap_or_default() {
                match self.ask_self(RpcRequest::Members(MemberChange::Transfer(Some(id)))).await {
                    RpcResponse::Failed { code, why } => outcome = Err((code, why)),
                    _ => return Ok(()),
                }
            }
            outcome
        })
    }

    /// Predicts [`Replica::release_vote`], and changes nothing. Cancel safe.
    ///
    /// # Errors
    /// The code and the reason, if no standby could take the vote now.
    pub fn check_vote_release<'a>(&'a self, name: &'a str) -> BoxedFuture<'a, Result<(), (String, String)>> {
        Box::pin(async move {
            let refusal = self.parts.members.predict_refusal(name).await;
            refusal.map_or(Ok(()), |why| Err((leaseward_state::Code::TransferFailed.into(), why)))
        })
    }

    /// Stops the node. Acknowledged writes are already durable. When this returns, the port is free and the data
    /// directory may be opened again.
    pub async fn stop(&self) {
        stop(&self.parts.node, &self.parts.view).await;
    }
}

async fn stop(node: &Arc<LocalNode>, view: &Arc<NodeView>) {
    let _one_at_a_time = node.begin_stop().await;
    if let Some(core) = view.core() {
        core.log.raft().map(|log| view.peer_acks().as_leader(&log.raft));
        core.log.shut_down().await;
    }
    node.links().shut_down();
    let (node, view) = (Arc::clone(node), Arc::clone(view));
    let close = move || {
        view.peer_acks().close();
        view.log_store().writer().close();
        view.log_store().writer().close_files();
        node.release_data();
    };
    background::blocking(close).await.ok();
}
