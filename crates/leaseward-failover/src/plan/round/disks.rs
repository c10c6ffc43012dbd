//! Delays the start of a server with disks until the candidates have reported on them afresh.
//!
//! Invariant: one round never gives a disk to two servers. The state does not show the round's own assignments yet.

use leaseward_state::server::ServerCommand;
use leaseward_state::{ClusterMillis, Command, MachineName, ServerName};

use super::Round;

/// Returns whether a server may be assigned to a machine now. If not, the reports that it waits for begin a new round.
pub(super) fn are_checked(round: &mut Round<'_>, name: &ServerName, to: &MachineName) -> bool {
    let state = round.state;
    let takes_disk = |command: &Command| matches!(command, Command::Assign(other) if state.would_share_disk((name, to), (&other.server, &other.machine)));
    if state.has_disks(name) && round.plan.commands.iter().any(takes_disk) {
        return false;
    }

    let idle_ms = round.observed.wall.0.saturating_sub(state.now().0);
    if state.needs_disk_check(name, to, ClusterMillis(state.elapsed().0.saturating_add(idle_ms))) {
        let check = ServerCommand::CheckDisks { server: name.clone(), machine: to.clone(), term: round.term };
        round.plan.commands.push(check.into());
        return false;
    }
    state.awaited_disk_reports(name).is_empty()
}
