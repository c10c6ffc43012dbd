//! Announces the moves of servers, whose events lack the details.

use super::backlog::notify;
use super::notification::{EventKind, Notification};
use super::ongoing::notify_failover;
use crate::name::{MachineName, ServerName};
use crate::server::Cause;
use crate::state::State;

/// Announces that a server was assigned to another machine than its last one.
pub(crate) fn notify_move(state: &mut State, server: &ServerName, from: &MachineName, to: &MachineName, cause: Cause) {
    let failure = match cause {
        Cause::MachineLost => "machine_lost",
        Cause::MachineRestarted => "machine_restarted",
        Cause::Crashed => "crashed",
        Cause::NetworkLost => "network_lost",
        Cause::RolledBack => "rolled_back",
        Cause::Started if is_shut_down(state, from) => "machine_stopped",
        Cause::Started
        | Cause::Moved
        | Cause::Restarted
        | Cause::Drained
        | Cause::FailedBack
        | Cause::Grouped
        | Cause::Dependency => "",
    };
    let kind = if failure.is_empty() { EventKind::ServerMoved } else { EventKind::Failover };
    let moved =
        Notification::new(kind, "server", server.as_str()).moved(from.as_str(), to.as_str()).with_reason(failure);
    if matches!(cause, Cause::Crashed | Cause::RolledBack) {
        notify_failover(state, moved);
    } else {
        notify(state, moved);
    }
}

/// Returns whether a machine's agent is gone, or is handing over its servers, for which it declares no capacity.
pub(crate) fn is_shut_down(state: &State, machine: &MachineName) -> bool {
    state.machine(machine).is_some_and(|machine| machine.session.is_none() || machine.profile.capacity == Some(0))
}
