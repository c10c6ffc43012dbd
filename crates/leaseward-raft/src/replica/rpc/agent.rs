//! Handles the long polls with which agents follow their machine's orders, config sets and drain state.

use std::collections::BTreeMap;

use leaseward_state::config::Version;
use leaseward_state::config::rollout::WantedSet;
use leaseward_state::{Code, MachineName, Revision, ServiceName, State};
use tokio::time::timeout;

use crate::consensus::wakeups::Topic;
use crate::net::wire::{MachineView, RpcResponse, SetOrder, VersionOrder};
use crate::replica::rpc::{PeerServer, VIEW_WITHIN, failed};
use crate::rules::{Rule, broken};

/// Returns what a machine should do and have, under the revision that changed it last.
#[must_use]
pub fn machine_view(state: &State, machine: &MachineName) -> MachineView {
    let version = |version: &Version| VersionOrder { number: version.number, manifest: version.manifest };
    let order = |wanted: WantedSet<'_>| SetOrder {
        live: wanted.live.map(version),
        staged: wanted.staged.map(version),
        attempt: wanted.attempt,
        spec: state.spec_for_member(machine, wanted.spec),
    };
    let sets: BTreeMap<_, _> = state.wanted_sets(machine).map(|(name, wanted)| (name.clone(), order(wanted))).collect();
    MachineView { revision: view_revision(state, machine), orders: state.orders(machine), sets }
}

fn view_revision(state: &State, machine: &MachineName) -> Revision {
    let orders = state.machine(machine).map_or(Revision(0), |machine| machine.orders_revision);
    state.sets().map(|(_, set)| set.modified).fold(orders, Revision::max)
}

impl PeerServer {
    pub(super) async fn poll_machine(&self, machine: &MachineName, known: Revision) -> RpcResponse {
        // A restarted agent may have seen a newer state than a lagging voter has, so its first view is linearizable.
        if known == Revision(0)
            && !broken(Rule::View)
            && let Err(error) = self.forwarder.read().await
        {
            return failed(Code::Unavailable, error.to_string());
        }
        let changes = self.view.subscribe([Topic::Machine(machine.clone()), Topic::Sets]);
        match timeout(VIEW_WITHIN, changes.until(|state| view_revision(state, machine) > known)).await {
            Ok(None) => failed(Code::Unavailable, "the node is shutting down"),
            _ => RpcResponse::View(Box::new(machine_view(&self.view.state(), machine))),
        }
    }

    pub(super) async fn service_order(&self, machine: &MachineName, service: &ServiceName) -> RpcResponse {
        match self.forwarder.read().await {
            Ok(now) => RpcResponse::ServiceOrder(now.state.service_order(machine, service).map(Box::new)),
            Err(error) => failed(Code::Unavailable, error.to_string()),
        }
    }

    pub(super) async fn drained(&self, machine: &MachineName, known: bool) -> RpcResponse {
        let is_drained = |state: &State| {
            let cordon = state.machine(machine).and_then(|machine| machine.cordoned.as_ref());
            cordon.is_some_and(|cordon| cordon.drains)
        };
        let changes = self.view.subscribe([Topic::Machine(machine.clone())]);
        timeout(VIEW_WITHIN, changes.until(|now| is_drained(now) != known)).await.ok();
        // The response must be linearizable. A lagging voter would send clients back to a drained machine, and a
        // partitioned one would never report the drain.
        match self.forwarder.read().await {
            Ok(now) => RpcResponse::Yes(is_drained(&now.state)),
            Err(error) => failed(Code::Unavailable, error.to_string()),
        }
    }
}
