//! Registers the capabilities with the voter and the agent.
//!
//! A capability is a module with up to three parts: the library handle in `NAME.rs`, the leader's loop in
//! `NAME/leader.rs`, and a machine's work in `NAME/agent.rs`. The last two need one line each in this file.
//!
//! The agent parts of servers and config are the exception. They outlive a session, so `agent.rs` drives them itself.

use leaseward_os::TaskSet;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::leader::LeaderContext;
use crate::machine::AgentContext;
use crate::{config, notify, server, service, timer};

/// Runs the leader loops. A loop may return only when the node stops, because that ends the others. Cancel safe.
pub(crate) async fn run_leaders(node: &LeaderContext) {
    tokio::select! {
        () = timer::leader::run(node) => {}
        () = notify::leader::run(node) => {}
        () = config::leader::run(node) => {}
        () = server::leader::run(node) => {}
    }
}

/// Starts the agent tasks of one session.
///
/// The returned tasks are aborted when the session ends. A task that must clean up runs in `graceful` instead: it
/// returns after `stop` is cancelled, and the agent waits for it before exiting.
pub(crate) fn start_agents(
    session: &AgentContext<'_>,
    graceful: &TaskTracker,
    stop: &CancellationToken,
) -> TaskSet<()> {
    let mut tasks = TaskSet::new();
    tasks.spawn(service::agent::run(session));
    graceful.spawn(timer::agent::run(session, stop.clone()));
    tasks
}
