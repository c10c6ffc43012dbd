//! Runs the failover planner, which places servers and services, and the fence hooks.

mod fence_hook;

use std::sync::Arc;
use std::time::Duration;

use leaseward_failover::manager::NodeManager;
use leaseward_failover::master::{self, LeaderClock};
use leaseward_os::internal::spawn;
use leaseward_raft::runtime::clock::{GrantClock, KernelClock, Reading};
use leaseward_state::order::Order;
use leaseward_state::server::{Placement, ServerStatus};
use leaseward_state::{Code, MachineName, State, UnixMillis};
use tokio::sync::watch;
use tracing::warn;

use crate::leader::LeaderContext;

/// The directory for the output of fence hooks, under the node's data directory.
pub(crate) const FENCE_DIR: &str = "fence";

/// Runs until the node stops. Cancel safe.
pub(crate) async fn run(node: &LeaderContext) {
    let LeaderContext { replica, states, leadership, data, .. } = node;
    let (managers, clock) = (Agents { states: states.clone() }, MasterClock { start: KernelClock.now() });
    tokio::select! {
        () = fence_hook::run(replica, states.clone(), leadership.clone(), data.join(FENCE_DIR)) => {}
        () = master::run(replica.internal(), states.clone(), leadership.clone(), managers, clock) => {}
    }
}

/// The planner's clock. Like the leader's, it never runs fast (rule R3), so no grace period is cut short.
struct MasterClock {
    start: Reading,
}

impl LeaderClock for MasterClock {
    fn now(&self) -> Duration {
        KernelClock.now().since(self.start)
    }

    fn wall(&self) -> UnixMillis {
        UnixMillis(leaseward_raft::runtime::clock::wall_millis())
    }
}

/// The agents as node managers. An agent receives its orders by polling any voter, so this only warns about an order
/// that is not carried out.
struct Agents {
    states: watch::Receiver<Arc<State>>,
}

impl NodeManager for Agents {
    fn order(&self, machine: &MachineName, order: &Order) {
        let (mut states, machine, order) = (self.states.clone(), machine.clone(), order.clone());
        spawn(async move {
            let taken = states.wait_for(|state| !is_waiting(state, &order));
            if tokio::time::timeout(leaseward_failover::limits::ORDER_TAKEN_WITHIN, taken).await.is_err() {
                warn!(
                    %machine, server = %order.server, token = %order.token,
                    "{}: timed out waiting for the agent to act on its order", Code::OrderNotTaken
                );
            }
        });
    }
}

fn is_waiting(state: &State, order: &Order) -> bool {
    state.server(&order.server).is_some_and(|server| match &server.placement {
        Placement::Assigned(assignment) => {
            assignment.token == order.token && assignment.status == ServerStatus::Ordered
        }
        _ => false,
    })
}
