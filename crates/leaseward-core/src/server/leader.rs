//! Runs the failover planner, which places servers and services, the fence hooks and the resets of stuck
//! machines.

pub(crate) mod fence_hook;
mod reset;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use leaseward_failover::limits::ORDER_TAKEN_WITHIN;
use leaseward_failover::manager::NodeManager;
use leaseward_failover::master::{
    LeaderClock, {self},
};
use leaseward_machine::hook::fence::{FenceTarget, kill_fence_leftovers, run_fence_until};
use leaseward_os::spawn;
use leaseward_raft::runtime::clock::{GrantClock, KernelClock, Reading};
use leaseward_state::order::Order;
use leaseward_state::server::{Placement, ServerStatus};
use leaseward_state::{Code, MachineName, State};
use tokio::sync::watch;
use tracing::warn;

use self::fence_hook::{HookRunner, LostInstance, run_fence_hooks};
use crate::leader::LeaderContext;

/// The directory for the output of fence hooks, under the node's data directory.
pub(crate) const FENCE_DIR: &str = "fence";

/// Runs until the node stops. Cancel safe.
pub(crate) async fn run(node: &LeaderContext) {
    let LeaderContext { replica, states, leadership, data, .. } = node;
    let (managers, clock) = (Agents { states: states.clone() }, MasterClock { start: KernelClock.now() });
    let fence = async {
        let dir = data.join(FENCE_DIR);
        kill_fence_leftovers(&dir).await;
        run_fence_hooks(replica, states.clone(), leadership.clone(), process_runner(dir)).await;
    };
    tokio::select! {
        () = fence => {}
        () = master::run(replica.internal(), states.clone(), leadership.clone(), managers, clock) => {}
    }
}

/// Runs fence hooks as processes, with their output in `dir`.
fn process_runner(dir: PathBuf) -> HookRunner {
    Arc::new(move |LostInstance { server, token, machine, address, hook }, cancel| {
        // The hook has its own task, which outlives the term in order to kill it.
        let dir = dir.clone();
        let task = spawn(async move {
            let target = FenceTarget { server: &server, machine: machine.as_str(), address: &address };
            run_fence_until(target, token, &hook, &dir, cancel.cancelled()).await
        });
        Box::pin(async move { task.await.map_err(|error| error.to_string())? })
    })
}

/// The planner's clock. Like the leader's, it never runs fast (rule R3), so no grace period is cut short.
struct MasterClock {
    start: Reading,
}

impl LeaderClock for MasterClock {
    fn now(&self) -> Duration {
        KernelClock.now().since(self.start)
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
            // A distant machine needs a long TTL, and a few round trips for an order.
            let ttl_ms = Some(Arc::clone(&states.borrow()))
                .and_then(|it| Some(it.session(it.machine(&machine)?.session?)?.ttl_ms));
            let time_limit = ORDER_TAKEN_WITHIN.max(Duration::from_millis(ttl_ms.unwrap_or(0) / 2));
            let taken = states.wait_for(|state| !is_waiting(state, &order));
            if tokio::time::timeout(time_limit, taken).await.is_err() {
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
