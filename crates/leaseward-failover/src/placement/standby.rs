//! Applies the results of standby checks to placement.
//!
//! Invariant: a machine that has not passed is not even a last resort. Only a server that has never run, or was sent
//! to a machine, waits for a first result. A failover takes any machine that has passed.

use leaseward_state::internal::{CheckKind, Standby, UnitObstacle, unit_obstacle};
use leaseward_state::server::Placement;
use leaseward_state::{MachineName, State};

use super::{Choice, Member, Unfit, members, preference, preferred};

/// Stands for an awaited first result, because the released enum cannot grow. Like a start slot, it comes soon.
pub(super) const PENDING: Unfit = Unfit::Busy(0);

/// Returns why a server should not start yet, if a first result decides where it starts.
pub(crate) fn awaited<'a>(state: &'a State, (name, server): Member<'a>, choice: &'a Choice) -> Option<String> {
    let is_pending = |machine: &&MachineName| choice.unfit.get(*machine) == Some(&PENDING);
    let machine = match &server.placement {
        Placement::Unplaced { next: Some(next) } => Some(&next.machine).filter(is_pending),
        _ if server.last_token.is_some() => None,
        _ => match preferred(state, &members(state, name, server)) {
            Some(listed) => listed.iter().take_while(|machine| !choice.fit.contains(machine)).find(is_pending),
            None => choice.unfit.keys().find(is_pending),
        },
    };
    let group = members(state, name, server);
    let Some(machine) = machine else {
        // Otherwise a new server would start at once, and move a moment later.
        let mut fit = choice.fit.iter().filter(|_| server.last_token.is_none());
        let machine = fit.find(|machine| preference::is_pending(state, &group, machine))?;
        return Some(format!("{machine}: {}", Standby::Pending.describe(CheckKind::Preference)));
    };
    let pending_unit =
        group.iter().find_map(|(member, _)| unit_obstacle(state, member, machine).filter(UnitObstacle::is_pending));
    Some(pending_unit.map_or_else(|| format!("{machine}: {}", Standby::Pending), |reason| reason.to_string()))
}
