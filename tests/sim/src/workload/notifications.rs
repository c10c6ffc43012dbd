//! Runs the leader's loops for problems and deliveries against simulated receivers.

use std::sync::Arc;

use leaseward_core::internal::{Sender, run_notifications, watch_quorum};
use leaseward_raft::Replica;

use super::pause;
use crate::checker::Checker;
use crate::host::Host;

/// The receiver that the checker checks. No other ever responds.
pub(crate) const RECEIVER: &str = "ops";

pub(crate) fn start(host: Arc<Host>, checker: Checker, replica: &Replica) {
    tokio::spawn(watch_quorum(replica.clone(), host.data().to_owned()));
    let send: Sender = Arc::new(move |delivery| {
        let (host, checker) = (Arc::clone(&host), checker.clone());
        Box::pin(async move {
            if delivery.receiver.as_str() != RECEIVER {
                std::future::pending::<()>().await;
            }
            pause(1, 100).await;
            let is_accepted = checker.receive(host.now(), &delivery);
            pause(50, 150).await;
            if is_accepted { Ok(()) } else { Err("the receiver is down".to_owned().into()) }
        })
    });
    if let Some(leadership) = replica.leadership() {
        tokio::spawn(run_notifications(replica.clone(), leadership, send, Arc::new(Vec::new)));
    }
}
