//! Prepares this machine as a failover target for servers on unreachable machines.
//!
//! Invariant: preparation runs once per instance, and is cancelled when no longer needed.

use std::collections::BTreeMap;

use leaseward_os::internal::TaskSet;
use leaseward_raft::net::wire::MachineView;
use leaseward_state::order::{Action, Order};
use tracing::{info, warn};

use super::{LocalServers, Reconciler, Step};

impl Reconciler<'_> {
    /// Starts the preparations that are ordered, and cancels those that no longer are.
    pub(super) fn prepare(&self, view: &MachineView, local: &mut LocalServers, steps: &mut TaskSet<Step>) {
        let mut ordered = BTreeMap::new();
        for order in &view.orders {
            if let Action::Prepare { spec } = &order.action {
                ordered.insert(order.server.clone(), order.token);
                // Every pass repeats the order, but an instance is prepared for only once.
                if local.prepared.insert(order.server.clone(), order.token) == Some(order.token) {
                    continue;
                }

                let (supervisor, order, spec) = (self.supervisor.clone(), order.clone(), (**spec).clone());
                if !spec.addresses.is_empty() {
                    let (supervisor, spec) = (supervisor.clone(), spec.clone());
                    let watch = local.watched.entry(order.server.clone()).or_default();
                    watch.spawn(async move { supervisor.keep_an_eye_on(&spec).await });
                }

                info!(
                    server = %order.server, token = %order.token,
                    "the server's machine is unreachable; preparing for failover"
                );
                steps.spawn(async move {
                    let Order { server, token, .. } = order;
                    let failure = supervisor.prepare(&server, &spec, token).await.err();
                    Step::Prepared { server, token, failure }
                });
            }
        }

        let cancelled: Vec<_> =
            local.prepared.extract_if(.., |server, token| ordered.get(server) != Some(token)).collect();
        for (server, _) in cancelled {
            local.watched.remove(&server);
            let supervisor = self.supervisor.clone();
            steps.spawn(async move {
                if let Err(why) = supervisor.end_preparation(&server).await {
                    warn!(%server, why, "failed to cancel the failover preparation");
                }
                Step::Done
            });
        }
    }
}
