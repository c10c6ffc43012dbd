//! Detects that a healthy server or lease holder would begin to stop.

use std::sync::Arc;
use std::time::Duration;

use leaseward::client::keepalive::SessionStatus;
use leaseward_core::internal::{agent_stop_budget, default_stop_budget};
use leaseward_raft::runtime::simulation;
use tokio::sync::watch;

use super::Checker;
use crate::agent::has_control_script;
use crate::host::Host;

/// A session, and the host on whose clocks it runs out.
pub(super) type Session = (Arc<Host>, watch::Receiver<SessionStatus>);

impl Checker {
    /// Records an agent's session. It keeps running out while the agent restarts, as the deadlines of the shims do.
    pub(crate) fn agent_renews(&self, host: &Arc<Host>, status: watch::Receiver<SessionStatus>) {
        self.lock().agent_sessions.insert(host.id(), (Arc::clone(host), status));
    }

    /// Returns why something stops now, given how many servers and leases there should be, and their TTL.
    pub(crate) fn stop_reason(&self, servers: usize, leases: usize, ttl: Duration) -> Option<String> {
        let inner = self.lock();
        let holders = inner.holds.values().map(|hold| (Arc::clone(&hold.host), hold.lease.session_status()));
        for (host, status) in inner.agent_sessions.values().cloned().chain(holders) {
            let _entered = simulation::enter(Arc::clone(&host) as Arc<dyn simulation::Host>);
            let left = status.borrow().remaining();
            let is_agent = inner.agent_sessions.contains_key(&host.id());
            if left <= stop_budget(ttl, is_agent && has_control_script(&host)) {
                return Some(format!("{} begins to stop: its session has {left:.2?} left", host.name()));
            }
        }
        let (running, held) = (inner.executing, inner.holds.len());
        (running < servers || held < leases).then(|| format!("only {running} servers run and {held} leases are held"))
    }
}

/// Without a control script, the larger of an agent's and a library lease's budget applies to both.
fn stop_budget(ttl: Duration, has_control_script: bool) -> Duration {
    let agent = agent_stop_budget(ttl, has_control_script);
    if has_control_script { agent } else { agent.max(default_stop_budget(ttl)) }
}
